//! Keeps a server from leading when everything but its Raft thread has stopped.
//!
//! The thread would keep sending heartbeats, so the followers would never replace such a leader. It would also
//! campaign, and accept the leadership from another stalled server.

use std::time::Duration;

use super::Node;

/// Waits until the server's runtime runs a task, and gives up the leadership if that takes too long. Returns
/// the time until the next check.
pub(super) async fn check(node: &Node) -> Duration {
    let limit = node.timing().stall_limit();
    let mut probe = node.runtimes().server.spawn(async {});
    while tokio::time::timeout(limit, &mut probe).await.is_err() {
        node.set_stalled(true);
        if let Some(successor) = node.successor() {
            tracing::warn!(
                to = successor,
                "this server has been stalled for {limit:?}, and transfers the leadership; \
                 check its CPU and memory"
            );
            // This fails only when Raft has stopped, which the node reports.
            let _ = node.transfer_leader(successor).await;
        }
    }
    node.set_stalled(false);
    node.timing().vote_timeout()
}
