//! Bounds the log by bytes. openraft bounds only the number of entries, and one can take megabytes.

use std::sync::{Weak, atomic::Ordering};
use std::time::Duration;

use openraft::errors::Fatal;
use openraft::rt::WatchReceiver as _;

use super::{Inner, Node};
use crate::raft::types::TypeConfig;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The log size above which a diverged server, which cannot compact, takes no more entries.
///
/// It counts from the size at startup. A server that was restarted with the right version stays diverged
/// until it has caught up, so it needs room for the leader's whole log.
pub(super) fn diverged_limit(bytes_at_start: usize, max_bytes: usize) -> usize {
    bytes_at_start.saturating_add(max_bytes.saturating_mul(4))
}

impl Node {
    /// Whether this server has diverged and its log has passed [`diverged_limit`].
    pub(in crate::raft) fn is_log_full(&self) -> bool {
        self.shared().wrong_at().is_some() && self.inner.log.bytes() > self.inner.diverged_log_limit
    }
}

/// Until the node stops, halves the log whenever it exceeds `max_bytes`.
pub(super) async fn run(node: Weak<Inner>, max_bytes: usize) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(inner) = node.upgrade() else { return };
        if inner.log.bytes() > max_bytes && compact(&inner, max_bytes).await.is_err() {
            return;
        }
    }
}

/// Purges what the log snapshot covers, and requests a new one if that leaves too much.
async fn compact(node: &Inner, max_bytes: usize) -> Result<(), Fatal<TypeConfig>> {
    let (snapshot, applied) = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.snapshot, metrics.last_applied)
    };
    let keep = max_bytes / 2;
    if let Some(upto) = node.log.purge_point(keep).min(snapshot.map(|id| id.index)) {
        // openraft postpones a purge while it sends those entries. A follower that stays slower than the
        // writes must take the log snapshot instead.
        let is_overdue = node.log.bytes() / 2 > max_bytes;
        node.raft.trigger().purge_log(upto).await?;
        if is_overdue {
            node.peers.send_floor.fetch_max(upto + 1, Ordering::Relaxed);
        }
    }
    if node.log.bytes_between(snapshot, applied) > keep {
        node.raft.trigger().snapshot().await?;
    }
    Ok(())
}
