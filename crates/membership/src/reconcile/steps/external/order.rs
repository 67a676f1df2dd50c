//! Chooses the next move of a transition.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Slot};

use super::slots_per_move;
use crate::{
    model::{RingState, TransitionState},
    rules::{
        external::{Swap, next_swap},
        levels::Rules,
    },
};

/// The most urgent sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// The move replaces a replica that is down or missing.
    Repair {
        live_replicas: usize,
    },
    Routine,
    /// The move needs a member that is away, or would overwrite a copy while deletion is on hold.
    Blocked,
}

/// Whether the next move would have to wait, and its slots. Among equally urgent moves, those whose members have the
/// fewest running moves go first. O(moving slots x rf).
pub(super) fn next_move(
    rules: &Rules,
    ring: &RingState,
    running: &TransitionState,
) -> Option<(bool, Vec<Slot>)> {
    let (busy, limit) = (ring.external.busy_slots(), slots_per_move(ring));
    let (held, failing) = (held_copies(ring), failing_targets(ring));
    let mut groups: BTreeMap<(Urgency, [Option<Handle>; 3]), Vec<Slot>> = BTreeMap::new();
    for (slot, goal) in &running.target {
        let old = ring.slots.list(*slot);
        // A handover takes such a slot first.
        if busy.contains(slot) || ring.is_maintained(old[0]) {
            continue;
        }
        let swap = next_swap(rules, ring, *slot, goal);
        let urgency = match (urgency(ring, old, &swap), swap.incoming) {
            (_, Some(target)) if held.contains(&(target, *slot)) => Urgency::Blocked,
            (Urgency::Repair { .. }, Some(target)) if failing.contains(&target) => Urgency::Routine,
            (urgency, _) => urgency,
        };
        // Slots that only change their owner are grouped by the new one.
        let owner = swap
            .outgoing
            .or(swap.incoming)
            .is_none()
            .then(|| swap.new[0]);
        let group = groups
            .entry((urgency, [swap.outgoing, swap.incoming, owner]))
            .or_default();
        if group.len() < limit {
            group.push(*slot);
        }
    }
    let moves = ring.external.in_transition();
    let nodes = moves.flat_map(|running| running.source.iter().chain(&running.target));
    let loaded: Vec<Option<Handle>> = nodes.map(|node| ring.handle(node)).collect();
    let load =
        |members: &[Option<Handle>; 3]| loaded.iter().filter(|node| members.contains(node)).count();
    let ((urgency, _), slots) = groups
        .into_iter()
        .min_by_key(|((urgency, members), _)| (*urgency, load(members)))?;
    Some((urgency == Urgency::Blocked, slots))
}

fn urgency(ring: &RingState, old: &[Handle], swap: &Swap) -> Urgency {
    let mut needed = [old[0], swap.new[0]].into_iter().chain(swap.incoming);
    if needed.any(|member| ring.is_away(member)) {
        Urgency::Blocked
    } else if swap.incoming.is_some() && swap.outgoing.is_none_or(|member| !ring.is_up(member)) {
        let live_replicas = old.iter().filter(|member| ring.is_up(**member)).count();
        Urgency::Repair { live_replicas }
    } else {
        Urgency::Routine
    }
}

/// The targets of the moves that keep failing, once there are many of those. More repairs to these members could
/// use up the room of every other move.
fn failing_targets(ring: &RingState) -> Vec<Handle> {
    let moves = ring.external.in_transition();
    let failing = moves.filter(|running| running.keeps_failing());
    let targets: Vec<Handle> = failing
        .filter_map(|running| ring.handle(running.target.as_ref()?))
        .collect();
    if targets.len() < ring.external.concurrent_moves() {
        return Vec::new();
    }
    targets
}

/// The retained copies that a deletion hold protects, by member and slot.
fn held_copies(ring: &RingState) -> BTreeSet<(Handle, Slot)> {
    let retained = ring.retained.iter().filter(|_| ring.held.is_some());
    retained
        .filter_map(|copies| Some((ring.handle(&copies.node)?, &copies.kept)))
        .flat_map(|(member, slots)| slots.iter().map(move |slot| (member, *slot)))
        .collect()
}
