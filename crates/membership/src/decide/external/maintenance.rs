//! What a member's maintenance means for the moves.

use annulus_ring::{NodeId, Slot};

use super::outdate;
use crate::{
    model::{
        Event, Rejection, RingState, State,
        external::{ExternalEvent, Move, MoveId, Task},
    },
    rules::external::maintenance::{blocks_maintenance, failed_heir},
};

/// The events that follow from the start or the end of a maintenance.
pub(super) fn set(state: &State, ring: &RingState, node: &NodeId, begins: bool) -> Vec<Event> {
    if !begins {
        return end(state, ring, node);
    }
    let (handle, interrupts) = (ring.handle(node), state.rules().interrupts_copies);
    let mut events = outdate(ring, |running| {
        running.task.precedes_switch()
            && !(interrupts && running.is_fencing())
            && ring.owners_of(running).any(|owner| Some(owner) == handle)
    });
    let is_receiving = |running: &Move| {
        matches!(running.task, Task::Copy | Task::CatchUp)
            && running.claim.is_some()
            && running.target.as_ref() == Some(node)
    };
    for (id, running) in ring.external.running() {
        if interrupts && is_receiving(running) {
            events.push(ExternalEvent::Interrupted(*id).into());
        }
    }
    events
}

/// Cancels the handovers that take slots from `node`, and gives it its share again.
fn end(state: &State, ring: &RingState, node: &NodeId) -> Vec<Event> {
    let (handle, cancels) = (ring.handle(node), state.rules().passes_over_heirs);
    let is_owner = |slot: &Slot| Some(ring.slots.list(*slot)[0]) == handle;
    let mut events = outdate(ring, |running| {
        cancels
            && running.is_handover
            && running.task.precedes_switch()
            && !running.is_fencing()
            && running.slots.iter().any(is_owner)
    });
    events.push(ExternalEvent::Evening(true).into());
    events
}

/// Cancels a move that keeps slots on an owner in maintenance, so that a handover can take them.
pub(super) fn unblock(
    state: &State,
    ring: &RingState,
    id: MoveId,
    blocker: &Move,
) -> Result<Vec<Event>, Rejection> {
    if !state.rules().unblocks_maintenance || !blocks_maintenance(ring, blocker) {
        return Err(Rejection::StaleTarget);
    }
    let mut events = vec![ExternalEvent::Outdated(id).into()];
    if let Some(heir) = failed_heir(blocker) {
        events.push(ExternalEvent::HeirFailed(heir, blocker.slots.clone()).into());
    }
    Ok(events)
}
