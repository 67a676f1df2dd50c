//! What follows once the safety window of a member that was declared dead has expired.

use annulus_ring::SlotChange;

use super::{Decision, hand_over::abort_all, sidecars::state_lost};
use crate::{
    model::{ChangeId, Event, Rejection, RingState},
    rules::exclusive::check_heirs,
};

/// Decides [`crate::RingCommand::WindowRanOut`]. Only the leader can time the window, so this checks just that
/// the member is still declared dead, which means that its heartbeats were not confirmed.
pub(super) fn ran_out(ring: &RingState, change: ChangeId) -> Result<Decision, Rejection> {
    let awaits = ring.config.safety_window_ms.is_some()
        && ring
            .changes
            .get(&change)
            .is_some_and(|record| !record.ran_out && record.removal().is_some());
    if !awaits {
        return Err(Rejection::NoWindow { change });
    }
    Ok(vec![Event::WindowRanOut { change }].into())
}

/// Decides [`crate::RingCommand::Reassign`]. The same entry removes the member, so that aborting the removal
/// cannot renew the lease of a service that has not heard of the new owners.
pub(super) fn reassign(
    ring: &RingState,
    change: ChangeId,
    lists: &[SlotChange],
    loses_state: bool,
) -> Result<Decision, Rejection> {
    let record = ring
        .changes
        .get(&change)
        .filter(|_| ring.capabilities().has_leases);
    let expired = record.filter(|record| record.ran_out);
    let Some((dead, _)) = expired.and_then(|record| record.removal()) else {
        return Err(Rejection::NoWindow { change });
    };
    let owned = ring.owned_by(ring.member(dead)?.handle);
    if !owned.eq(lists.iter().map(|change| change.slot)) {
        return Err(Rejection::StaleTarget);
    }
    check_heirs(ring, lists, |_| true)?;
    let mut events = abort_all(ring);
    if loses_state {
        events.extend(state_lost(ring, dead, true));
    }
    events.extend([
        Event::BegunEmpty {
            lists: lists.to_vec(),
        },
        Event::TransitionInterrupted {
            dead: Some(dead.clone()),
        },
        Event::MemberRemoved { node: dead.clone() },
    ]);
    Ok(events.into())
}
