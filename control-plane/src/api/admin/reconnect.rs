//! Makes a new leader wait for its agents before it decides a call from their reports.

use std::time::Duration;

use annulus_ring::{MemberState, NodeId, RingName};
use tokio::time::{Instant, sleep};

use crate::{
    api::{forwarding::Call, status::ApiError},
    context::Context,
};

/// How long agents get to find a new leader: twice their longest backoff.
const GRACE: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until each member that `is_needed` selects has reported to this leader, or has had [`GRACE`] to
/// do so. Uses at most half of the call's time, and then fails with an error that clients retry.
pub(super) async fn await_members(
    context: &Context,
    call: &Call,
    is_needed: impl Fn(&RingName, &NodeId) -> bool,
) -> Result<(), ApiError> {
    let deadline = Instant::now() + call.work_timeout() / 2;
    loop {
        let standing = context.node.standing();
        if !standing.is_leader() {
            return Err(ApiError::LeaderMoved);
        }
        if context.streams.led_for(standing.term) >= GRACE {
            return Ok(());
        }
        let Some(node) = first_missing(context, &is_needed) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(ApiError::NodesReconnecting(node));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A needed member whose first report may be on its way. One that has connected and left is not awaited.
fn first_missing(
    context: &Context,
    is_needed: &dyn Fn(&RingName, &NodeId) -> bool,
) -> Option<NodeId> {
    context.read_state(|state| {
        let mut rings = state
            .rings
            .iter()
            .filter(|(_, ring)| ring.capabilities().has_agents);
        rings.find_map(|(name, ring)| {
            context.streams.while_leading(name, |reports| {
                let missing = ring.members.iter().find(|&(node, member)| {
                    let report = reports.and_then(|reports| reports.node(node));
                    is_needed(name, node)
                        && member.state != MemberState::Removed
                        && !ring.is_force_removed(node)
                        && report.is_none_or(|report| report.linked && report.retained.is_none())
                });
                missing.map(|(node, _)| node.clone())
            })
        })
    })
}
