//! Dividing the transition of an external ring into moves, and ending it.

use annulus_ring::{Handle, Slot, SlotChange, TransitionId};

use super::outdate;
use crate::{
    decide::{self, suspension},
    model::{
        ChangeId, ChangePhase, Decision, Event, Rejection, RingState, State,
        external::{ExternalEvent, MAX_MOVE_SLOTS, MOVE_LIMITS, Move, Origin, Task},
    },
    rules::external::{GoalRules, next_swap, unsupported},
};

pub(super) fn open(
    state: &State,
    ring: &RingState,
    slots: &[Slot],
) -> Result<Vec<Event>, Rejection> {
    let rules = state.rules();
    let target = &ring.running(ring.last_transition)?.target;
    let swap = |slot: &Slot| Some(next_swap(&rules, ring, *slot, target.get(slot)?));
    let swaps: Vec<_> = slots
        .iter()
        .map(swap)
        .collect::<Option<_>>()
        .unwrap_or_default();
    let pair = swaps.first().map(|swap| (swap.outgoing, swap.incoming));
    let (outgoing, incoming) = pair.ok_or(Rejection::StaleTarget)?;
    let external = &ring.external;
    let fits = external.stopping.is_none()
        && external.in_transition().count() < external.max_running_moves()
        && !external
            .running()
            .any(|(_, slot_move)| slot_move.overlaps(slots))
        && slots.len() <= MAX_MOVE_SLOTS
        && slots.is_sorted_by(|slot, next| slot < next)
        && swaps
            .iter()
            .all(|swap| (swap.outgoing, swap.incoming) == (outgoing, incoming));
    if !fits {
        return Err(Rejection::StaleTarget);
    }
    let task = incoming.map_or(Task::CatchUp, |_| Task::Copy);
    let opened = Move {
        source: outgoing.and_then(|handle| ring.node_of(handle)),
        target: incoming.and_then(|handle| ring.node_of(handle)),
        other_sets: swaps.into_iter().map(|swap| swap.new).collect(),
        ..Move::new(Origin::Transition, task, slots.to_vec())
    };
    Ok(vec![ExternalEvent::Opened(Box::new(opened)).into()])
}

pub(super) fn plan_owners(
    ring: &RingState,
    id: TransitionId,
    owners: &[(Slot, Handle)],
) -> Result<Vec<Event>, Rejection> {
    let is_follower = |(slot, owner): &(Slot, Handle)| {
        slot.index() < ring.slots.slot_count() && ring.slots.list(*slot)[1..].contains(owner)
    };
    let is_due = ring.running(id)?.target.is_empty() && !ring.external.owners_planned;
    if !is_due || !owners.iter().all(is_follower) {
        return Err(Rejection::StaleTarget);
    }
    Ok(vec![ExternalEvent::OwnersPlanned(owners.to_vec()).into()])
}

pub(super) fn detour(
    ring: &RingState,
    id: TransitionId,
    goals: &[SlotChange],
) -> Result<Vec<Event>, Rejection> {
    let (target, rules) = (&ring.running(id)?.target, GoalRules::of(ring));
    let is_valid = |SlotChange { slot, to }: &SlotChange| {
        target
            .get(slot)
            .is_some_and(|planned| rules.allow(*slot, planned, to))
    };
    if ring.external.stopping.is_some() || !goals.iter().all(is_valid) {
        return Err(Rejection::StaleTarget);
    }
    let slots: Vec<_> = goals.iter().map(|goal| goal.slot).collect();
    let mut events = outdate(ring, |slot_move| {
        slot_move.task.precedes_switch() && !slot_move.is_handover && slot_move.overlaps(&slots)
    });
    events.push(ExternalEvent::Detoured(goals.to_vec()).into());
    Ok(events)
}

pub(super) fn set_move_limit(moves: u32) -> Result<Vec<Event>, Rejection> {
    if !MOVE_LIMITS.contains(&moves) {
        let (least, most) = MOVE_LIMITS.into_inner();
        return unsupported(&format!(
            "{moves} concurrent moves; choose from {least} to {most}"
        ));
    }
    Ok(vec![ExternalEvent::MoveLimitSet(moves).into()])
}

pub(super) fn end(ring: &RingState, id: TransitionId) -> Result<Vec<Event>, Rejection> {
    let transition = ring.running(id)?;
    if ring.external.in_transition().next().is_some() {
        return Err(Rejection::StaleTarget);
    }
    if ring.external.stopping.is_some() {
        return Ok(vec![ExternalEvent::Stopped.into()]);
    }
    suspension::moves(ring)?;
    if !transition.target.is_empty() {
        return Err(Rejection::StaleTarget);
    }
    Ok(vec![ExternalEvent::Settled.into()])
}

/// Cancels the unswitched moves of the running transition, if there is one.
pub(super) fn stop(ring: &RingState, aborted: Option<ChangeId>) -> Vec<Event> {
    let mut events = outdate(ring, |slot_move| {
        slot_move.task.precedes_switch() && !slot_move.is_handover
    });
    events.extend(
        ring.transition
            .as_ref()
            .map(|_| ExternalEvent::Stopping(aborted).into()),
    );
    events
}

pub(crate) fn abort(ring: &RingState, id: ChangeId) -> Result<Decision, Rejection> {
    let phase = ring.changes.get(&id).map(|record| &record.phase);
    if ring.transition.is_none() || !matches!(phase, Some(ChangePhase::Running(_))) {
        return decide::abort::decide(ring, id);
    }
    let mut notes = Vec::new();
    if ring
        .external
        .in_transition()
        .any(|slot_move| slot_move.is_started)
    {
        notes.push("the abort completes when a mover has ended the running moves".to_owned());
    }
    if let count @ 1.. = ring.external.switched {
        notes.push(format!(
            "{count} slot(s) have switched; new moves will restore the balance"
        ));
    }
    Ok(Decision {
        events: stop(ring, Some(id)),
        notes,
    })
}
