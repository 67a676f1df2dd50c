//! Which members should own no slots although they run, and which replicas can take their slots.

use annulus_ring::{Availability, Handle, List, Member, Slot};

use crate::{
    decide::may_succeed_while_moving,
    model::{RingState, TransitionState},
    reconcile::steps::balance,
    reports::{Reports, current},
    rules::transition::required_handovers,
};

/// Whether a member is about to be stopped: its process says so, or an operator's maintenance does.
pub(crate) fn is_leaving(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    let maintenance = ring.maintenance.get(&member.node_id);
    maintenance.is_some_and(|one| !one.by_node) || is_stopping(ring, reports, member)
}

/// Whether a member's process has reported that it is about to stop.
pub(crate) fn is_stopping(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    current(ring, reports, &member.node_id).is_some_and(|report| report.stopping_ms.is_some())
}

/// Whether a member has reported that its disk is too full to take writes.
pub(crate) fn is_full(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    current(ring, reports, &member.node_id).is_some_and(|report| report.full)
}

/// Whether rebalancing may give the member slots.
pub(crate) fn takes_slots(ring: &RingState, reports: &Reports, member: &Member) -> bool {
    member.availability == Availability::Up
        && !ring.maintenance.contains_key(&member.node_id)
        && !is_stopping(ring, reports, member)
        && !is_full(ring, reports, member)
}

/// Whether the member is connected, and takes slots now or will once it has caught up after a restart.
fn is_staying(ring: &RingState, reports: &Reports, handle: Handle) -> bool {
    ring.by_handle(handle).is_some_and(|member| {
        let is_linked = current(ring, reports, &member.node_id).is_some_and(|one| one.linked);
        is_linked && member.availability == Availability::Up && !is_leaving(ring, reports, member)
    })
}

/// How the owner of a slot can give it up.
pub(crate) enum Exit {
    /// By a handover to one of these replicas, of which there is at least one.
    HandOver(Vec<Handle>),
    /// Only to an outgoing replica, once the transition has been undone.
    AfterRollback,
    /// Not known until a replica that may be reconnecting has done so.
    Undecided,
    /// No other replica can take the slot.
    None,
}

/// How the first replica in a slot's old set can give up the slot. O(rf x log members).
pub(crate) fn exit(ring: &RingState, reports: &Reports, slot: Slot) -> Exit {
    let sets = ring.sets(slot);
    let others = sets.old.iter().skip(1).copied();
    let staying = Vec::from_iter(others.filter(|one| is_staying(ring, reports, *one)));
    if sets.step.is_some() && !reports.plans_restarts {
        return Exit::None;
    }
    // An outgoing replica is the last resort, because it must hand the slot back.
    let (kept, outgoing): (Vec<_>, Vec<_>) =
        staying.into_iter().partition(|one| sets.new.contains(one));
    if !kept.is_empty() {
        Exit::HandOver(kept)
    } else if sets.old.iter().any(|one| reports.is_reconnecting(*one)) {
        Exit::Undecided
    } else if outgoing.is_empty() {
        Exit::None
    } else if may_succeed_while_moving(sets, outgoing[0]) {
        Exit::HandOver(outgoing)
    } else if ring.config.is_cache() {
        // The switch changes the owner by itself.
        Exit::None
    } else {
        Exit::AfterRollback
    }
}

/// The handovers that give each slot of an outgoing owner to a replica that stays. A member that is about
/// to be stopped gets none, because it would hand them straight back.
pub(crate) fn from_outgoing_owners(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Vec<(Slot, Handle)> {
    let required = required_handovers(ring, transition);
    if !reports.plans_restarts {
        return required.collect();
    }
    let has_room = |one: &Handle| {
        ring.by_handle(*one)
            .is_some_and(|one| !is_full(ring, reports, one))
    };
    let choices = required.map(|(slot, _)| {
        let sets = ring.sets(slot);
        let mut staying = List::from_slice(sets.new);
        staying.retain(|one| sets.old.contains(one) && is_staying(ring, reports, *one));
        if staying.iter().any(has_room) {
            staying.retain(|one| has_room(one));
        }
        (slot, staying)
    });
    match reports.loads.replaces_counts(ring) {
        true => balance::spread(ring, reports, choices.collect()),
        false => choices
            .filter_map(|(slot, staying)| Some((slot, *staying.first()?)))
            .collect(),
    }
}
