//! Which replicas can take the slots of an owner that leaves.

use annulus_ring::{Handle, List, Slot};

use crate::{
    decide::may_succeed_while_moving,
    health::{Fault, Purpose},
    model::{RingState, TransitionState},
    reconcile::steps::balance,
    reports::{Reports, gaps::bars_handover},
    rules::transition::required_handovers,
};

fn is_staying(ring: &RingState, reports: &Reports, handle: Handle) -> bool {
    ring.by_handle(handle)
        .is_some_and(|member| reports.health(ring, member).allows(Purpose::Staying))
}

/// How the owner of a slot can give it up.
pub(crate) enum Exit {
    /// By a handover to one of these replicas, of which there is at least one.
    HandOver(Vec<Handle>),
    /// Only to an outgoing replica, once the transition has been undone.
    AfterRollback,
    /// Not known until a replica that may be reconnecting has done so.
    Undecided,
    /// No other replica can take the slot, or none without losing keys.
    None,
}

/// How the first replica in a slot's old set can give up the slot. O(rf x log members).
pub(crate) fn exit(ring: &RingState, reports: &Reports, slot: Slot) -> Exit {
    let sets = ring.sets(slot);
    let others = sets.old.iter().skip(1).copied();
    let staying: Vec<_> = others
        .filter(|handle| is_staying(ring, reports, *handle))
        .filter(|handle| !bars_handover(ring, reports, slot, *handle))
        .collect();
    // An outgoing replica is the last resort, because it must hand the slot back.
    let (kept, outgoing): (Vec<_>, Vec<_>) = staying
        .into_iter()
        .partition(|handle| sets.new.contains(handle));
    if !kept.is_empty() {
        Exit::HandOver(kept)
    } else if sets
        .old
        .iter()
        .any(|handle| reports.is_reconnecting(*handle))
    {
        Exit::Undecided
    } else if outgoing.is_empty() {
        Exit::None
    } else if may_succeed_while_moving(sets, outgoing[0]) {
        Exit::HandOver(outgoing)
    } else if ring.capabilities().switch_changes_owner {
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
    let has_room = |handle: &Handle| {
        ring.by_handle(*handle)
            .is_some_and(|member| !reports.health(ring, member).has(Fault::DiskFull))
    };
    let choices = required.map(|(slot, _)| {
        let sets = ring.sets(slot);
        let mut staying = List::from(sets.new);
        staying.retain(|handle| sets.old.contains(handle) && is_staying(ring, reports, *handle));
        if staying.iter().any(has_room) {
            staying.retain(|handle| has_room(handle));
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
