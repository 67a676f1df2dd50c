//! Commands that move no data: pause, deletion hold, automatic removal, and marking members down or up.

use std::iter;

use annulus_ring::{Availability, Incarnation, NodeId};

use super::Decision;
use crate::{
    model::{Event, MIN_AUTO_REMOVE_MS, MIN_REASSIGN_MS, Rejection, RingState, State},
    rules::{cache::recovers_by_itself, preflight::checked_reason},
};

/// Rejects a command that moves data or ownership while the ring is paused.
pub(super) fn moves(ring: &RingState) -> Result<(), Rejection> {
    match &ring.paused {
        None => Ok(()),
        Some(suspension) => Err(Rejection::Paused {
            reason: suspension.reason.clone(),
        }),
    }
}

/// As [`moves`], for a step of the running transition.
pub(super) fn continues(ring: &RingState) -> Result<(), Rejection> {
    match ring.is_transition_paused() {
        true => moves(ring),
        false => Ok(()),
    }
}

/// Rejects a command that deletes data while deletion is on hold.
pub(super) fn deletes(ring: &RingState) -> Result<(), Rejection> {
    match &ring.held {
        None => Ok(()),
        Some(suspension) => Err(Rejection::Held {
            reason: suspension.reason.clone(),
        }),
    }
}

pub(super) fn pause(ring: &RingState, reason: Option<&String>) -> Result<Decision, Rejection> {
    checked(reason)?;
    if reason.is_none() && ring.paused.is_none() {
        return Err(Rejection::NotPaused);
    }
    let reason = reason.cloned();
    Ok(vec![Event::PauseSet { reason }].into())
}

pub(super) fn hold(ring: &RingState, reason: Option<&String>) -> Result<Decision, Rejection> {
    checked(reason)?;
    if reason.is_none() && ring.held.is_none() {
        return Err(Rejection::NotHeld);
    }
    let reason = reason.cloned();
    Ok(vec![Event::HoldSet { reason }].into())
}

pub(super) fn auto_remove(
    state: &State,
    ring: &RingState,
    after_ms: Option<u64>,
) -> Result<Decision, Rejection> {
    let limit = match ring.capabilities().has_leases || recovers_by_itself(state, ring) {
        true => MIN_REASSIGN_MS,
        false => MIN_AUTO_REMOVE_MS,
    };
    if let Some(found) = after_ms.filter(|after| *after < limit) {
        return Err(Rejection::AutoRemoveTooSoon { found, limit });
    }
    if after_ms == ring.auto_remove_ms {
        return Ok(Decision::default());
    }
    Ok(vec![Event::AutoRemoveSet { after_ms }].into())
}

fn checked(reason: Option<&String>) -> Result<(), Rejection> {
    reason.map_or(Ok(()), |text| checked_reason(text))
}

pub(super) fn availability(
    state: &State,
    ring: &RingState,
    (node, incarnation): (&NodeId, Incarnation),
    others: &[(NodeId, Incarnation)],
    availability: Availability,
) -> Result<Decision, Rejection> {
    let others = others
        .iter()
        .map(|(node, incarnation)| (node, *incarnation));
    let mut events = Vec::new();
    for (node, incarnation) in iter::once((node, incarnation)).chain(others) {
        let member = ring
            .members
            .get(node)
            .filter(|member| member.incarnation == incarnation)
            .ok_or_else(|| Rejection::NotMember { node: node.clone() })?;
        // Another leader may already have committed this value, in which case no epoch is needed.
        if member.availability != availability {
            events.push(Event::AvailabilityChanged {
                node: node.clone(),
                availability,
            });
            if availability == Availability::Down && recovers_by_itself(state, ring) {
                events.push(Event::DownEpochRecorded { node: node.clone() });
            }
        }
    }
    Ok(events.into())
}
