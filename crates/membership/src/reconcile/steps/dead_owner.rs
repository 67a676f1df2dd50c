//! The removal of a cache's dead member whose slots have no other live replica. Those slots take no writes until
//! the removal switches, so it runs alone and before other changes.

use annulus_ring::{Handle, Step};

use crate::{
    model::{ChangeId, ChangePhase, Requester, RingCommand, RingState, State},
    reports::Reports,
    rules::transition::soak_left_ms,
};

/// The queued removals of such members. O(slots) for each queued removal.
pub(super) fn queued(ring: &RingState) -> Vec<ChangeId> {
    if !ring.capabilities().recovers_lost_servers {
        return Vec::new();
    }
    let is_down = |handle: &Handle| {
        ring.by_handle(*handle)
            .is_none_or(|member| ring.is_down(&member.node_id))
    };
    let is_stranded = |dead: Handle| {
        let mut lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
        lists.any(|list| list.contains(&dead) && list.iter().all(is_down))
    };
    let queued = ring
        .changes
        .iter()
        .filter(|(_, record)| record.phase == ChangePhase::Queued);
    queued
        .filter_map(|(id, record)| Some((*id, ring.handle(record.removal()?.0)?)))
        .filter_map(|(id, dead)| is_stranded(dead).then_some(id))
        .collect()
}

/// Stops the warm-up or ends the soak that holds up such a removal. An automatic removal does not soak either:
/// its member could not join again meanwhile.
pub(super) fn make_way(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
) -> Option<RingCommand> {
    let transition = ring.transition.as_ref()?;
    if !reports.recovers_cache || ring.paused.is_some() || transition.balances {
        return None;
    }
    let waiting = queued(ring).first().copied();
    if soak_left_ms(ring, transition, state.ring_time_ms) > 0 {
        let is_automatic = |id| {
            ring.changes
                .get(id)
                .is_some_and(|record| record.by == Requester::Leader)
        };
        let is_needless =
            !transition.changes.is_empty() && transition.changes.iter().all(is_automatic);
        return (waiting.is_some() || is_needless).then_some(RingCommand::Settle);
    }
    let waiting = waiting.filter(|_| transition.step < Step::Switched)?;
    // Each removal stops one transition at most, in case the next one leaves it in the queue again.
    let stopped = reports
        .overtaking
        .entry(waiting)
        .or_insert(Some(transition.id));
    (*stopped == Some(transition.id)).then_some(RingCommand::Requeue {
        transition: transition.id,
    })
}
