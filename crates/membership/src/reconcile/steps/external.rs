//! The leader's next command for an external ring. It offers and reissues work, and never completes any.

mod balance;
mod detours;
mod handovers;
mod heirs;
mod order;

use super::{Next, start, tidy};
use crate::{
    model::{
        ChangePhase, RingCommand, RingState, State, TransitionState,
        external::{ExternalCommand, MAX_MOVE_SLOTS, Move, Task, TaskResult},
    },
    reports::{Movers, Reports},
    rules::chain,
};

/// A move holds at most one in this many of the ring's slots.
const RING_FRACTION: usize = 32;

pub(super) fn next(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    now_ms: u64,
) -> Option<Next> {
    reports.movers.derived.see(state, ring);
    let mut command = expiry(ring, &reports.movers, now_ms);
    if ring.founded {
        command = command
            .or_else(|| detours::next(ring, &mut reports.movers))
            .or_else(|| handovers::unblock(ring))
            .or_else(|| heirs::give_up(ring))
            .or_else(|| handovers::next(ring, reports));
    }
    let command = match (command, &ring.transition) {
        (Some(command), _) => command,
        (None, Some(transition)) => advance(state, ring, transition, reports, now_ms)?,
        (None, None) => {
            return begin(ring, &mut reports.movers)
                .or_else(|| balance::start_round(ring, reports, now_ms).map(Next::Propose));
        }
    };
    Some(Next::Propose(RingCommand::External(command)))
}

/// The most slots that the leader puts in one move.
fn slots_per_move(ring: &RingState) -> usize {
    (ring.slots.slot_count() / RING_FRACTION).clamp(1, MAX_MOVE_SLOTS)
}

/// A move that keeps failing or has to wait gives up its turn, because the cause may concern only its own slots.
fn is_advancing(ring: &RingState, slot_move: &Move) -> bool {
    let is_held = || {
        slot_move.task == Task::Copy && ring.held.is_some() && ring.overwrites_retained(slot_move)
    };
    let waits = slot_move.claim.is_none()
        && slot_move.task != Task::Activate
        && (ring.absence(slot_move).is_some() || is_held());
    !waits && !slot_move.keeps_failing()
}

fn expiry(ring: &RingState, movers: &Movers, now_ms: u64) -> Option<ExternalCommand> {
    let mut moves = ring.external.moves.active();
    let (_, slot_move) =
        moves.find(|(id, slot_move)| movers.lease_left_ms(**id, slot_move, now_ms) == Some(0))?;
    Some(ExternalCommand::Finish {
        token: slot_move.claim.as_ref()?.token,
        result: TaskResult::Expired,
    })
}

fn begin(ring: &RingState, movers: &mut Movers) -> Option<Next> {
    if !ring.founded || ring.paused.is_some() {
        return None;
    }
    let realigns = ring.chain.is_some() && chain::blocker(ring).is_none();
    if realigns || start::has_waiting(ring) {
        return Some(Next::Plan);
    }
    if movers.derived.is_complete {
        return None;
    }
    let repair = tidy::complete_replica_sets(ring).or_else(|| detours::begin_repair(ring));
    movers.derived.is_complete = repair.is_none();
    repair.map(Next::Propose)
}

fn advance(
    state: &State,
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
        .filter(|slot_move| is_advancing(ring, slot_move));
    if ring.paused.is_some()
        || moves >= external.max_running_moves()
        || advancing.count() >= external.concurrent_moves()
    {
        return None;
    }
    if moves > 0 || !running.target.is_empty() {
        // A few moves that wait for a member show the cause. More would take the room of those that can advance.
        let backlog = &mut reports.movers.derived.backlog;
        let (waits, slots) = order::next_move(&state.rules(), ring, running, backlog)?;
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
        .filter(|record| record.phase == ChangePhase::Queued)
        .peekable();
    if running.changes.is_empty()
        && queued.peek().is_some()
        && !start::waiting(ring).accepted.is_empty()
    {
        return true;
    }
    let mut dead = queued.filter_map(|record| ring.handle(record.removal()?.0));
    dead.any(|handle| running.lists(handle))
}
