//! Claiming and finishing the tasks of moves.

use annulus_ring::Step;

use crate::{
    model::{
        Event, Rejection, RequestId, RingState, State,
        external::{
            Claim, ClaimKey, ExternalEvent, LEASE_MS, MAX_TASK_TEXT, Move, MoveId, Task,
            TaskResult, Token,
        },
    },
    rules::{
        external::{Gate, heirs::with_other_heirs},
        preflight::checked_reason,
        removal::drained,
    },
};

pub(super) fn claim(
    state: &State,
    ring: &RingState,
    (id, task): (MoveId, Task),
    mover: &str,
    lease_ms: u64,
    request: RequestId,
) -> Result<Vec<Event>, Rejection> {
    checked_reason(mover)
        .map_err(|_| invalid("the mover's name must be 1 to 256 printable bytes"))?;
    if !LEASE_MS.contains(&lease_ms) {
        return Err(invalid("the lease must be from 10 seconds to 7 days"));
    }
    let slot_move = ring
        .external
        .moves
        .get(&id)
        .ok_or(Rejection::UnknownMove { id })?;
    let key = ClaimKey::Request(request);
    let unavailable = |reason: String| Err(Rejection::TaskUnavailable { id, reason });
    if let Some((other, _)) = ring.external.claimed(|claim| claim.key == key) {
        return unavailable(format!("this request has already claimed move {other}"));
    }
    if slot_move.task != task {
        return unavailable(format!("its task is now {}", slot_move.task));
    }
    if let Some(wait) = Gate::new(state, ring).wait(id, slot_move) {
        return unavailable(wait.to_string());
    }
    let claim = Claim {
        token: next_token(ring),
        mover: mover.to_owned(),
        lease_ms,
        key,
    };
    let mut events = vec![ExternalEvent::Claimed(id, claim).into()];
    match task {
        _ if slot_move.is_handover => {}
        Task::Copy => events.extend(reach(ring, Step::Copying)),
        Task::CatchUp => events.extend(reach(ring, Step::CatchingUp)),
        _ => {}
    }
    Ok(events)
}

pub(super) fn finish(
    state: &State,
    ring: &RingState,
    token: Token,
    result: &TaskResult,
) -> Result<Vec<Event>, Rejection> {
    let claimed = ring.external.claimed(|claim| claim.token == token);
    let (id, slot_move) = claimed.ok_or(Rejection::StaleToken { token })?;
    let failed = |error, copy_again| {
        let failed = ExternalEvent::Failed {
            id,
            error,
            copy_again,
        };
        let mut events = vec![failed.into()];
        if slot_move.task == Task::CatchUp && slot_move.failure.is_some() {
            events.extend(change_heirs(state, ring, id, slot_move));
        }
        Ok(events)
    };
    let cursor = match result {
        TaskResult::Done { cursor: Some(text) } | TaskResult::Failed { error: text, .. }
            if text.len() > MAX_TASK_TEXT =>
        {
            return Err(invalid("a cursor or error must have at most 1,024 bytes"));
        }
        TaskResult::Expired => return failed(None, false),
        TaskResult::Failed { error, copy_again } => {
            return failed(
                Some(error.clone()),
                *copy_again && slot_move.target.is_some(),
            );
        }
        TaskResult::Done { cursor } => cursor.clone(),
    };
    let mut events = vec![ExternalEvent::Done(id, cursor).into()];
    match (slot_move.task, &slot_move.claim, &slot_move.source) {
        (Task::Copy, ..) => events.extend(reach(ring, Step::CatchingUp)),
        // Only now is no slot fenced for the former heir.
        (Task::Unfence, ..) if slot_move.keeps_failing() => {
            events.extend(change_heirs(state, ring, id, slot_move));
        }
        // The slots are unavailable until the activation, so it does not wait for another commit.
        (Task::Fence, Some(fence), _) => {
            let claim = Claim {
                token: next_token(ring),
                key: ClaimKey::Fence(token),
                ..fence.clone()
            };
            events.push(ExternalEvent::Switched(id).into());
            if let Some(target) = &slot_move.target
                && state.rules().publishes_received
            {
                events.push(ExternalEvent::Received(target.clone(), token).into());
            }
            events.push(ExternalEvent::Claimed(id, claim).into());
        }
        (Task::Activate, ..) if !slot_move.is_first_activation() => {
            // The activation has overruled any earlier election whose report is still on its way.
            if state.rules().orders_elections && ring.config.replication.rf > 1 {
                events.push(super::owners::confirm(ring, &slot_move.slots));
            }
            if state.rules().records_activations {
                let slots = slot_move.slots.clone();
                events.push(ExternalEvent::Activated(token.counter, slots).into());
            }
        }
        (Task::Delete, _, Some(node))
            if drained(ring, node).is_some() && ring.external.deletions(node).eq([id]) =>
        {
            events.push(Event::MemberRemoved { node: node.clone() });
        }
        _ => {}
    }
    Ok(events)
}

/// Gives the next attempt of a move that keeps failing other new owners. The move keeps its copy.
fn change_heirs(state: &State, ring: &RingState, id: MoveId, failing: &Move) -> Option<Event> {
    let sets = with_other_heirs(ring, failing).filter(|_| state.rules().passes_over_heirs)?;
    Some(ExternalEvent::HeirsChanged(id, sets).into())
}

fn next_token(ring: &RingState) -> Token {
    Token {
        generation: ring.generation,
        counter: ring.external.counter + 1,
    }
}

/// The event that takes the running transition to `step`, unless it is that far already.
fn reach(ring: &RingState, step: Step) -> Option<Event> {
    (ring.transition.as_ref()?.step < step).then_some(Event::StepEntered { step })
}

fn invalid(reason: &str) -> Rejection {
    Rejection::BadTask {
        reason: reason.to_owned(),
    }
}
