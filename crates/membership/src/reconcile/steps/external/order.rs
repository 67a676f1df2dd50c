//! Chooses the next move of a transition.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Slot};

use super::slots_per_move;
use crate::{
    model::{RingState, TransitionState, external::MAX_EXACT_TARGET},
    reports::{
        backlog::{Backlog, Group, Urgency},
        derived::Unexamined,
    },
    rules::{
        external::{Swap, next_swap},
        levels::Rules,
    },
};

/// Whether the next move would have to wait, and its slots. Among equally urgent moves, those whose members have the
/// fewest running moves go first. O(groups), once the backlog has the slots that changed since the last call.
pub(super) fn next_move(
    rules: &Rules,
    ring: &RingState,
    running: &TransitionState,
    backlog: &mut Backlog,
) -> Option<(bool, Vec<Slot>)> {
    update(rules, ring, running, backlog);
    let next = choose(ring, running, backlog);
    if cfg!(debug_assertions) && running.target.len() <= MAX_EXACT_TARGET {
        let mut rebuilt = Backlog::default();
        update(rules, ring, running, &mut rebuilt);
        assert_eq!(next, choose(ring, running, &rebuilt), "stale backlog");
    }
    next
}

fn update(rules: &Rules, ring: &RingState, running: &TransitionState, backlog: &mut Backlog) {
    let (held, failing) = (held_copies(ring), failing_targets(ring));
    if failing != backlog.failing {
        *backlog = Backlog::default();
    }
    for (_, slot) in held.symmetric_difference(&backlog.held) {
        backlog.unexamined.add(*slot);
    }
    (backlog.held, backlog.failing) = (held, failing);
    let slots: Vec<Slot> = match backlog.unexamined.take() {
        Unexamined::All => running.target.keys().copied().collect(),
        Unexamined::Only(slots) => slots.into_iter().collect(),
    };
    for slot in slots {
        let goal = running.target.get(&slot);
        let group = goal.and_then(|goal| group(rules, ring, backlog, slot, goal));
        backlog.file(slot, group);
    }
}

fn group(
    rules: &Rules,
    ring: &RingState,
    backlog: &Backlog,
    slot: Slot,
    goal: &[Handle],
) -> Option<Group> {
    let old = ring.slots.list(slot);
    // A handover takes such a slot first.
    if ring.is_maintained(old[0]) {
        return None;
    }
    let swap = next_swap(rules, ring, slot, goal);
    let urgency = match (urgency(ring, old, &swap), swap.incoming) {
        (_, Some(target)) if backlog.held.contains(&(target, slot)) => Urgency::Blocked,
        (Urgency::Repair { .. }, Some(target)) if backlog.failing.contains(&target) => {
            Urgency::Routine
        }
        (urgency, _) => urgency,
    };
    let owner = swap
        .outgoing
        .or(swap.incoming)
        .is_none()
        .then(|| swap.new[0]);
    let members = [swap.outgoing, swap.incoming, owner];
    Some(Group { urgency, members })
}

fn choose(
    ring: &RingState,
    running: &TransitionState,
    backlog: &Backlog,
) -> Option<(bool, Vec<Slot>)> {
    let busy = ring.external.busy_slots();
    // An election that confirms the owner can finish a slot without changing its replica set.
    let is_free = |slot: &&Slot| !busy.contains(slot) && running.target.contains_key(slot);
    let moves = ring.external.in_transition();
    let nodes = moves.flat_map(|running| running.source.iter().chain(&running.target));
    let loaded: Vec<Option<Handle>> = nodes.map(|node| ring.handle(node)).collect();
    let load = |group: &Group| {
        loaded
            .iter()
            .filter(|node| group.members.contains(node))
            .count()
    };
    let (group, slots) = backlog
        .groups()
        .filter(|(_, slots)| slots.iter().any(|slot| is_free(&slot)))
        .min_by_key(|(group, _)| (group.urgency, load(group)))?;
    let slots = slots.iter().filter(is_free).take(slots_per_move(ring));
    Some((group.urgency == Urgency::Blocked, slots.copied().collect()))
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
fn failing_targets(ring: &RingState) -> BTreeSet<Handle> {
    let moves = ring.external.in_transition();
    let failing = moves.filter(|running| running.keeps_failing());
    let targets: Vec<Handle> = failing
        .filter_map(|running| ring.handle(running.target.as_ref()?))
        .collect();
    if targets.len() < ring.external.concurrent_moves() {
        return BTreeSet::new();
    }
    targets.into_iter().collect()
}

/// The retained copies that a deletion hold protects, by member and slot.
fn held_copies(ring: &RingState) -> BTreeSet<(Handle, Slot)> {
    let retained = ring.retained.iter().filter(|_| ring.held.is_some());
    retained
        .filter_map(|copies| Some((ring.handle(&copies.node)?, &copies.kept)))
        .flat_map(|(member, slots)| slots.iter().map(move |slot| (member, *slot)))
        .collect()
}
