//! Joiners that no existing member has acknowledged yet.
//!
//! Without a leader, a slot's restarted replicas resume once all members in their saved view vouch. If none of
//! those knew of a joiner, the slot could have restarted empty on it, and two replica sets would serve.

use annulus_ring::{MemberState, Slot, Step};

use super::{Gap, Missing, current};
use crate::{
    model::{RingCommand, RingState, TransitionState},
    reports::Reports,
    rules::removal,
};

/// Whether the transition has a joiner, and is at the step that waits for the first ack of an existing member.
fn needs_ack(ring: &RingState, transition: &TransitionState) -> bool {
    transition.step == Step::Writing
        && ring.capabilities().protects_writes
        && !transition.joining.is_empty()
}

/// The ack that a join lacks if it moves no slot, and so waits for no owner. Any active member can supply it;
/// the gap names one that is up, if possible.
pub(super) fn gap(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Option<Gap> {
    let epoch = transition.step_epoch;
    let active = || {
        let members = ring.members.values();
        members
            .filter(|member| member.state == MemberState::Active)
            .map(|member| &member.node_id)
    };
    let has_acked =
        |node| current(ring, reports, node).is_some_and(|report| report.adopted >= epoch);
    let has_incoming = |slot: &Slot| ring.sets(*slot).gainers().next().is_some();
    if !needs_ack(ring, transition) || transition.target.keys().any(has_incoming) {
        return None;
    }
    if active().any(has_acked) {
        return None;
    }
    Some(Gap {
        node: active().min_by_key(|node| ring.is_down(node))?.clone(),
        what: Missing::Ack(epoch),
        from: Vec::new(),
    })
}

/// Returns a join that needs its ack to the queue until abandoned slots have restarted. The ack would come too
/// late, because the member may have vouched for their replicas since they were declared stopped.
pub(super) fn requeue(ring: &RingState, transition: &TransitionState) -> Option<RingCommand> {
    let is_late = needs_ack(ring, transition) && !removal::given_up(ring).is_empty();
    let transition = transition.id;
    is_late.then_some(RingCommand::Requeue { transition })
}
