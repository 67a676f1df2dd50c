//! The leader's next command for an external ring. It offers and reissues work, and never completes any.

mod balance;
mod detours;
mod handovers;

use std::collections::BTreeMap;

use annulus_ring::{Handle, Slot};

use super::{Next, start, tidy};
use crate::{
    model::{
        ChangePhase, RingCommand, RingState, State, TransitionState,
        external::{ExternalCommand, MAX_MOVE_SLOTS, Move, Task, TaskResult},
    },
    reports::{Movers, Reports},
    rules::{chain, external::next_swap, levels::Feature},
};

/// A move holds at most one in this many of the ring's slots.
const RING_FRACTION: usize = 32;

pub(super) fn next(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<Next> {
    let is_replicated = Feature::ReplicatedStores.is_in(state.feature_level);
    let mut command = expiry(ring, &reports.movers, now_ms);
    if is_replicated && ring.founded {
        command = command
            .or_else(|| detours::next(ring, &mut reports.movers))
            .or_else(|| handovers::next(ring, reports));
    }
    let command = match (command, &ring.transition) {
        (Some(command), _) => command,
        (None, Some(transition)) => advance(ring, transition, reports, now_ms)?,
        (None, None) => {
            return begin(ring, &mut reports.movers, is_replicated)
                .or_else(|| balance::start_round(ring, reports, now_ms).map(Next::Propose));
        }
    };
    Some(Next::Propose(RingCommand::External(command)))
}

/// The most slots that the leader puts in one move.
fn slots_per_move(ring: &RingState) -> usize {
    (ring.slots.slot_count() / RING_FRACTION).clamp(1, MAX_MOVE_SLOTS)
}

/// A move that keeps failing or waits for a member gives up its turn, because the cause may concern only its own slots.
fn is_advancing(ring: &RingState, one: &Move) -> bool {
    let waits = one.claim.is_none() && one.task != Task::Activate && ring.absence(one).is_some();
    !waits && one.failure.as_ref().is_none_or(|it| it.count < 2)
}

fn expiry(ring: &RingState, movers: &Movers, now_ms: u64) -> Option<ExternalCommand> {
    let mut moves = ring.external.moves.iter();
    let (_, one) = moves.find(|(id, one)| movers.lease_left_ms(**id, one, now_ms) == Some(0))?;
    Some(ExternalCommand::Finish {
        token: one.claim.as_ref()?.token,
        result: TaskResult::Expired,
    })
}

fn begin(ring: &RingState, movers: &mut Movers, may_detour: bool) -> Option<Next> {
    if !ring.founded || ring.paused.is_some() {
        return None;
    }
    let waiting = start::waiting(ring);
    let realigns = ring.chain.is_some() && chain::blocker(ring).is_none();
    if realigns || !waiting.accepted.is_empty() || !waiting.refused.is_empty() {
        return Some(Next::Plan);
    }
    if movers.complete_at == ring.epoch {
        return None;
    }
    let repair = tidy::complete_replica_sets(ring)
        .or_else(|| detours::begin_repair(ring).filter(|_| may_detour));
    if repair.is_none() {
        movers.complete_at = ring.epoch;
    }
    repair.map(Next::Propose)
}

fn advance(
    ring: &RingState,
    running: &TransitionState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<ExternalCommand> {
    let (external, transition) = (&ring.external, running.id);
    let moves = external.in_transition().count();
    if external.stopping.is_some() {
        return (moves == 0).then_some(ExternalCommand::End { transition });
    }
    if is_in_the_way(ring, running) || balance::gives_way(ring, running, reports, now_ms) {
        return Some(ExternalCommand::Stop { transition });
    }
    let advancing = external
        .in_transition()
        .filter(|one| is_advancing(ring, one));
    if ring.paused.is_some()
        || moves >= external.max_running_moves()
        || advancing.count() >= external.concurrent_moves()
    {
        return None;
    }
    if moves > 0 || !running.target.is_empty() {
        // A few moves that wait for a member show the cause. More would take the room of those that can advance.
        let (waits, slots) = next_move(ring, running)?;
        return (!waits || moves < external.concurrent_moves())
            .then_some(ExternalCommand::Open { slots });
    }
    if !external.owners_planned {
        // The new weights and pins decide the owners.
        let mut settled = ring.clone();
        settled.settle(0);
        let owners = tidy::even_owners(&settled, &mut reports.preferred_owners);
        if !owners.is_empty() {
            return Some(ExternalCommand::PlanOwners { transition, owners });
        }
    }
    Some(ExternalCommand::End { transition })
}

/// A transition without changes cannot be aborted, so it yields to any that could start. Others yield to the
/// removal of a member that they wait for, which was accepted while they were being planned.
fn is_in_the_way(ring: &RingState, running: &TransitionState) -> bool {
    let mut queued = ring
        .changes
        .values()
        .filter(|one| one.phase == ChangePhase::Queued)
        .peekable();
    if running.changes.is_empty()
        && queued.peek().is_some()
        && !start::waiting(ring).accepted.is_empty()
    {
        return true;
    }
    let mut dead = queued.filter_map(|one| ring.handle(one.removal()?.0));
    dead.any(|handle| running.lists(handle))
}

/// Whether the next move would wait for a member, and its slots. Members with the fewest running moves go first.
fn next_move(ring: &RingState, running: &TransitionState) -> Option<(bool, Vec<Slot>)> {
    let (busy, limit) = (ring.external.busy_slots(), slots_per_move(ring));
    let mut groups: BTreeMap<(bool, [Option<Handle>; 3]), Vec<Slot>> = BTreeMap::new();
    for (slot, goal) in &running.target {
        let old_owner = ring.slots.list(*slot)[0];
        // A handover takes such a slot first.
        if busy.contains(slot) || ring.is_maintained(old_owner) {
            continue;
        }
        let swap = next_swap(ring, *slot, goal);
        let mut needed = [old_owner, swap.new[0]].into_iter().chain(swap.incoming);
        let waits = needed.any(|one| ring.is_away(one));
        // Slots that only change their owner are grouped by the new one.
        let owner = swap
            .outgoing
            .or(swap.incoming)
            .is_none()
            .then(|| swap.new[0]);
        let group = groups
            .entry((waits, [swap.outgoing, swap.incoming, owner]))
            .or_default();
        if group.len() < limit {
            group.push(*slot);
        }
    }
    let nodes =
        (ring.external.in_transition()).flat_map(|one| one.source.iter().chain(&one.target));
    let loaded: Vec<Option<Handle>> = nodes.map(|node| ring.handle(node)).collect();
    let load =
        |members: &[Option<Handle>; 3]| loaded.iter().filter(|one| members.contains(one)).count();
    let ((waits, _), slots) = groups
        .into_iter()
        .min_by_key(|((waits, members), _)| (*waits, load(members)))?;
    Some((waits, slots))
}
