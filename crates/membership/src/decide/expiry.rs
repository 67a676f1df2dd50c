//! What follows once the safety window of a member that was declared dead has expired.

use annulus_ring::SlotChange;

use super::{Decision, hand_over::abort_all};
use crate::{
    model::{ChangeId, Event, Rejection, RingState, TargetFault},
    rules::exclusive::may_inherit,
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
) -> Result<Decision, Rejection> {
    let record = ring.changes.get(&change).filter(|_| ring.config.exclusive);
    let expired = record.filter(|record| record.ran_out);
    let Some((dead, _)) = expired.and_then(|record| record.removal()) else {
        return Err(Rejection::NoWindow { change });
    };
    let owned = ring.owned_by(ring.member(dead)?.handle);
    if !owned.eq(lists.iter().map(|one| one.slot)) {
        return Err(Rejection::StaleTarget);
    }
    for SlotChange { slot, to } in lists {
        let reason = match to[..] {
            [heir] if may_inherit(ring, heir) => continue,
            [heir] => TargetFault::NotEligible(heir.0),
            _ => TargetFault::Length {
                found: to.len(),
                expected: 1,
            },
        };
        let slot = *slot;
        return Err(Rejection::BadTarget { slot, reason });
    }
    let mut events = abort_all(ring);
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
