//! Changes that cannot copy some of a cache's entries.

use annulus_ring::{NodeId, Step, TransitionId};

use super::Decision;
use crate::{
    model::{Event, Rejection, RingState, balance::Cause},
    rules::cache,
};

/// Decides [`crate::RingCommand::AbortUnreadable`].
pub(super) fn abort(
    ring: &RingState,
    id: TransitionId,
    node: &NodeId,
    cause: Option<Cause>,
) -> Result<Decision, Rejection> {
    let transition = ring.running(id)?;
    if transition.step == Step::FlippingBack {
        return Err(Rejection::FlipsBack);
    }
    let mut aborted = cache::aborted_if_unreadable(ring, transition);
    if aborted.is_empty() {
        return Err(Rejection::NothingToReplan { node: node.clone() });
    }
    // The operator waits for the last step of a gradual change, so that one needs the reason too.
    for (later, record) in ring.open_changes() {
        if record.after.is_some_and(|before| aborted.contains(&before)) {
            aborted.push(*later);
        }
    }
    let end = match transition.step {
        Step::Switched => Event::FlipBackBegun { change: aborted[0] },
        _ => Event::TransitionAborted { change: None },
    };
    let mut events = super::hand_over::abort_all(ring);
    events.extend(
        aborted
            .into_iter()
            .map(|change| Event::UnreadableFound(change, node.clone(), cause)),
    );
    events.push(end);
    Ok(events.into())
}
