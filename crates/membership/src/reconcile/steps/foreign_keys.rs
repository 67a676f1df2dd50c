//! Checks a queued join again before it starts: the node's store may have received keys since the request.

use std::ops::ControlFlow;

use crate::{
    model::{ChangeId, ChangeRecord, DOWN_MS, RingCommand, RingState},
    reports::Reports,
};

/// Breaks with the refusal of a change in `starting` that would delete keys without the operator's consent,
/// or with nothing while a new leader waits for a count.
pub(super) fn check(
    ring: &RingState,
    reports: &Reports,
    starting: &[ChangeId],
    now_ms: u64,
) -> ControlFlow<Option<RingCommand>> {
    if !ring.capabilities().checks_foreign_keys {
        return ControlFlow::Continue(());
    }
    let is_new_leader = reports
        .leader_since_ms
        .is_none_or(|since_ms| now_ms.saturating_sub(since_ms) < DOWN_MS);
    for &change in starting {
        // A change that has started before has done its deletions.
        let record = ring
            .changes
            .get(&change)
            .filter(|record| record.transition.is_none());
        let Some(node) = record.and_then(ChangeRecord::unconfirmed_joiner) else {
            continue;
        };
        if let Some(keys) = reports.foreign_keys.deleted_by(change, node) {
            return ControlFlow::Break(Some(RingCommand::RefuseJoin { change, keys }));
        }
        // Only a store that clients reach directly can hold other keys.
        let has_service = ring
            .registered(node)
            .is_some_and(|registration| registration.service.is_some());
        if has_service && is_new_leader && reports.node(node).is_none() {
            return ControlFlow::Break(None);
        }
    }
    ControlFlow::Continue(())
}
