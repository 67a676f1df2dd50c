//! Deletion permits, the only way to delete a retained replica. They ensure that a slot's last copy
//! survives.

use std::collections::BTreeSet;

use annulus_ring::{NodeId, Slot, Zone};

use super::Decision;
use crate::{
    model::{CopySet, Event, PermitFault, Rejection, RetainedCopies, RingState, SlotEvidence},
    rules::removal::drained,
};

/// The ring's record of these retained replicas.
fn kept<'a>(ring: &'a RingState, copies: &CopySet) -> Result<&'a RetainedCopies, Rejection> {
    let known = ring
        .retained
        .iter()
        .find(|retained| retained.is_named_by(copies));
    known.ok_or_else(|| no_such(copies, copies.slots.first().copied().unwrap_or_default()))
}

fn no_such(copies: &CopySet, slot: Slot) -> Rejection {
    Rejection::NoSuchCopy {
        node: copies.node.clone(),
        slot,
    }
}

/// Ends the grace period, and with it the cheap way to move slots back. All other permit checks remain.
pub(super) fn discard(ring: &RingState, node: Option<&NodeId>) -> Result<Decision, Rejection> {
    let node = node.cloned();
    let is_named = |copies: &RetainedCopies| node.as_ref().is_none_or(|node| copies.node == *node);
    if !ring.retained.iter().any(is_named) {
        return Err(Rejection::NothingRetained { node });
    }
    let suspended = ring.held.as_ref().or(ring.paused.as_ref());
    let notes = suspended.map(|suspension| format!("deletion is postponed: {}", suspension.reason));
    Ok(Decision {
        events: vec![Event::RetainedDiscarded { node }],
        notes: notes.into_iter().collect(),
    })
}

pub(super) fn permit(
    ring: &RingState,
    now_ms: u64,
    copies: &CopySet,
    evidence: &[SlotEvidence],
) -> Result<Decision, Rejection> {
    super::suspension::moves(ring)?;
    super::suspension::deletes(ring)?;
    let first = copies.slots.first().copied().unwrap_or_default();
    let known = kept(ring, copies)?;
    let not = |slot, reason| Err(Rejection::NotPermitted { slot, reason });
    let left_ms = known.grace_left_ms(ring.config.grace_ms, now_ms);
    if left_ms > 0 {
        return not(first, PermitFault::Grace(left_ms));
    }
    if !ring.capabilities().verifies_copies {
        // A deleted cache entry only causes a miss, so no evidence is needed.
        if let Some(slot) = copies.slots.iter().find(|slot| !known.kept.contains(slot)) {
            return Err(no_such(copies, *slot));
        }
        let copies = copies.clone();
        return Ok(vec![Event::Permitted { copies }].into());
    }
    if !evidence.iter().map(|proof| &proof.slot).eq(&copies.slots) {
        return not(first, PermitFault::Unverified);
    }
    let room = PossibleSpread::of(ring);
    for proof in evidence {
        if !known.kept.contains(&proof.slot) {
            return Err(no_such(copies, proof.slot));
        }
        if let Err(reason) = deletable(ring, &room, known, proof) {
            return not(proof.slot, reason);
        }
    }
    let copies = copies.clone();
    Ok(vec![Event::Permitted { copies }].into())
}

fn deletable(
    ring: &RingState,
    room: &PossibleSpread,
    known: &RetainedCopies,
    proof: &SlotEvidence,
) -> Result<(), PermitFault> {
    if ring.sets(proof.slot).step.is_some() {
        return Err(PermitFault::Moving);
    }
    let list = ring.slots.list(proof.slot);
    let members: Vec<_> = list
        .iter()
        .filter_map(|handle| ring.by_handle(*handle))
        .collect();
    // A node that regained the slot stores its live replica separately from the retained one, so it may
    // count as evidence for deleting the retained one.
    let listed: BTreeSet<&NodeId> = members.iter().map(|member| &member.node_id).collect();
    if !proof.members.iter().map(|member| &member.node).eq(listed) {
        return Err(PermitFault::Unverified);
    }
    // The first permit after a cutover records that the new replicas are verified, so its evidence must
    // not predate the cutover.
    let since = known
        .since_epoch
        .max(ring.unproven_since().unwrap_or_default());
    for reported in &proof.members {
        let is_recent = reported.acked_epoch >= since;
        if !ring.has_incarnation(&reported.node, reported.incarnation) || !is_recent {
            return Err(PermitFault::Unverified);
        }
    }
    if room.is_reached_by(ring, proof.slot) {
        Ok(())
    } else {
        Err(PermitFault::TooFew)
    }
}

/// The replica count and zone spread that a ring's members allow. Computing it is O(members), so callers
/// reuse it for all slots.
pub(crate) struct PossibleSpread {
    members: usize,
    zones: usize,
}

impl PossibleSpread {
    pub(crate) fn of(ring: &RingState) -> Self {
        let mut candidates = ring.candidates();
        candidates.retain(|candidate| candidate.weight.get() > 0);
        let zones: BTreeSet<&Zone> = candidates.iter().map(|candidate| &candidate.zone).collect();
        let rf = usize::from(ring.config.replication.rf);
        Self {
            members: rf.min(candidates.len()),
            zones: rf.min(zones.len()),
        }
    }

    /// Whether a slot's replica set reaches both the possible size and the possible zone spread. O(rf).
    pub(crate) fn is_reached_by(&self, ring: &RingState, slot: Slot) -> bool {
        let list = ring.slots.list(slot).iter();
        let members: Vec<_> = list.filter_map(|handle| ring.by_handle(*handle)).collect();
        let zones: BTreeSet<&Zone> = members.iter().map(|member| &member.zone).collect();
        members.len() >= self.members && zones.len() >= self.zones
    }
}

pub(super) fn released(ring: &RingState, copies: &CopySet) -> Result<Decision, Rejection> {
    let known = kept(ring, copies)?;
    let lacks_permit = |slot: &&Slot| !known.permitted.contains(*slot);
    if let Some(slot) = copies.slots.iter().find(lacks_permit) {
        return Err(no_such(copies, *slot));
    }
    let mut events = vec![Event::Released {
        copies: copies.clone(),
    }];
    let rest_here = known.kept.len() + known.permitted.len() - copies.slots.len();
    let elsewhere = ring
        .retained
        .iter()
        .any(|other| other.node == copies.node && other.session != copies.session);
    if rest_here == 0 && !elsewhere && drained(ring, &copies.node).is_some() {
        events.push(Event::MemberRemoved {
            node: copies.node.clone(),
        });
    }
    Ok(events.into())
}
