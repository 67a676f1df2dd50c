//! The tasks that watch a running Raft instance.

use std::sync::{Arc, Weak, atomic::Ordering};
use std::time::Duration;

use openraft::{ServerState, metrics::RaftServerMetrics, rt::WatchReceiver as _};

use super::{Inner, Node};
use crate::raft::metrics::Elections;
use crate::raft::thread::run_on;
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::raft::{early_election, stall};

/// How often the standing is refreshed if Raft's metrics do not change.
const STATUS_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two updates of the standing that report only log progress. One commit changes the
/// log indexes several times, and each update runs the reconciler, the publisher and the health check.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);

/// Starts the tasks on Raft's runtime. If the server shares that runtime, it cannot stall on its own.
pub(super) fn spawn(node: &Node, shares_runtime: bool) {
    let runtime = &node.runtimes().raft;
    runtime.spawn(observe(Arc::downgrade(&node.inner)));
    runtime.spawn(monitor_leader(Arc::downgrade(&node.inner)));
    if !shares_runtime {
        runtime.spawn(monitor_server(Arc::downgrade(&node.inner)));
    }
}

/// Runs [`early_election::check`] until the node stops.
async fn monitor_leader(node: Weak<Inner>) {
    loop {
        let wait = match node.upgrade().map(|inner| Node { inner }) {
            Some(node) if node.fatal_reason().is_none() => early_election::check(&node).await,
            _ => return,
        };
        tokio::time::sleep(wait).await;
    }
}

/// Runs [`stall::check`] until the node stops.
async fn monitor_server(node: Weak<Inner>) {
    while let Some(inner) = node.upgrade() {
        let wait = stall::check(&Node { inner }).await;
        tokio::time::sleep(wait).await;
    }
}

/// The metrics whose changes are published at once.
fn role(
    metrics: &RaftServerMetrics<TypeConfig>,
) -> (ServerState, Vote, Option<u64>, Option<LogId>) {
    (
        metrics.state,
        metrics.vote,
        metrics.current_leader,
        *metrics.membership_config.log_id(),
    )
}

/// Runs until the node stops. Publishes changes of its standing, raises the fatal signal if Raft stops
/// unexpectedly, and stores the cluster ID once it is known.
async fn observe(node: Weak<Inner>) {
    let subscribe = |inner: Arc<Inner>| (inner.raft.metrics(), inner.raft.server_metrics());
    let Some((mut metrics, mut roles)) = node.upgrade().map(subscribe) else {
        return;
    };
    let mut elections = Elections::default();
    loop {
        let seen = role(&roles.borrow_watched());
        let has_leader;
        {
            let Some(inner) = node.upgrade() else { return };
            let standing = inner.current_standing();
            elections.observe(&standing, &inner.metrics);
            inner.peers.set_addresses(&standing.servers);
            has_leader = standing.leader.is_some();
            if !inner.roles.borrow().has_same_roles(&standing) {
                inner.roles.send_replace(standing.clone());
            }
            inner
                .standing
                .send_if_modified(|known| std::mem::replace(known, standing) != *known);
            let running = metrics.borrow_watched().running_state.clone();
            if let Err(fatal) = running {
                if !inner.stopping.load(Ordering::Relaxed) {
                    inner.fatal_signal.raise(format!("Raft stopped: {fatal}"));
                }
                return;
            }
            if inner.log.cluster().get().is_none() {
                let shared = inner.shared.clone();
                let read = async move { shared.read(|state, _| state.cluster_id) };
                if let Ok(Some(cluster)) = run_on(&inner.runtimes.server, read).await
                    && let Err(error) = inner.log.set_cluster(cluster, None).await
                {
                    tracing::warn!(%error, "cannot record the cluster ID in the log store");
                }
            }
        }
        if has_leader {
            // A new role, vote, leader or membership ends the wait, and so does the end of Raft.
            let _ =
                tokio::time::timeout(PROGRESS_INTERVAL, roles.wait_until(|now| role(now) != seen))
                    .await;
        }
        tokio::select! {
            biased;
            changed = metrics.changed() => {
                if changed.is_err() {
                    // The metrics channel closed without a final report, so openraft's core task
                    // panicked.
                    if let Some(inner) = node.upgrade()
                        && !inner.stopping.load(Ordering::Relaxed)
                    {
                        inner.fatal_signal.raise("Raft stopped: its core task panicked".to_owned());
                    }
                    return;
                }
            }
            () = tokio::time::sleep(STATUS_REFRESH_INTERVAL) => {}
        }
    }
}
