//! Ends the hold-down of a member whose drain cannot wait for it.

use std::time::Duration;

use annulus_ring::{Availability, NodeId, RingName};
use tokio::time::{Instant, sleep};

use crate::{api::forwarding::Call, context::Context};

/// A running member sends a heartbeat within this time.
const MAX_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether a drain of `node` is urgent, and would be rejected because the node is marked down.
pub(super) fn blocks_drain(
    context: &Context,
    ring: &RingName,
    node: &NodeId,
    on_exit: bool,
) -> bool {
    context.read_state(|state| {
        let ring = state
            .rings
            .get(ring)
            .filter(|ring| ring.is_drain_urgent(on_exit));
        let member = ring.and_then(|ring| ring.members.get(node));
        member.is_some_and(|member| member.availability == Availability::Down)
    })
}

/// Asks this leader's failure detector to mark `node` up if it is running, and waits briefly for that.
pub(super) async fn end(
    context: &Context,
    call: &Call,
    ring: &RingName,
    node: &NodeId,
    on_exit: bool,
) {
    let now_ms = context.clock.now_ms();
    context
        .streams
        .with_reports(ring, |reports| reports.request_drain(node, now_ms));
    let deadline = Instant::now() + MAX_WAIT.min(call.work_timeout() / 2);
    while blocks_drain(context, ring, node, on_exit) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
