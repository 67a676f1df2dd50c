//! Raises a cluster from an old feature level to [`FeatureLevel::FLOOR`], and never runs beside an old server there.
//!
//! The raise is an ordinary log entry, so that all servers change their rules at one index. It waits for no agent.

use annulus_membership::{Command, Entry};
use annulus_ring::FeatureLevel;
use futures::{StreamExt as _, stream::FuturesUnordered};
use openraft::ReadPolicy;

use super::{
    Node,
    types::{LogEntry, LogId},
};

/// Whether this server belongs to a cluster that is below the floor. Entries count even if they are not applied, because
/// a crash can lose the commit index.
pub(super) fn is_below(node: &Node) -> bool {
    let raises = |command: &Command| matches!(command, Command::RaiseLevel { level } if *level >= FeatureLevel::FLOOR);
    let names = |command: &Command| matches!(command, Command::Init { .. });
    node.shared().level() < FeatureLevel::FLOOR
        && !node.log().has_command(raises)
        && (node.has_cluster_id() || node.log().has_command(names))
}

/// Whether a server that supports up to `max_level` would go on below the floor.
pub(super) fn is_old(max_level: FeatureLevel) -> bool {
    max_level <= FeatureLevel::FLOOR
}

/// Why this server exits beside `peer`.
pub(super) fn refusal(peer: &str) -> String {
    format!(
        "the cluster is below feature level {}, and {peer} runs version 0.6.0 or earlier; start the old binary here \
         again, and finalize the upgrade on 0.6.0, or take a backup and stop every server and agent before you start \
         this version",
        FeatureLevel::FLOOR
    )
}

/// Fails as soon as another server shows itself to be old.
pub(super) async fn check_peers(node: &Node) -> Result<(), String> {
    let servers = node.standing().servers;
    let others = servers.iter().filter(|(id, _)| **id != node.server_id());
    let mut reports: FuturesUnordered<_> = others
        .map(|(id, server)| async move { (id, node.inspect(*id, &server.endpoint).await) })
        .collect();
    while let Some((id, report)) = reports.next().await {
        if report.is_ok_and(|report| is_old(report.build.unwrap_or_default().level())) {
            return Err(refusal(&format!("server {id}")));
        }
    }
    Ok(())
}

/// On a leader that has committed `read`: raises the level if that is due. Returns an entry at which it holds.
pub(super) async fn raise(node: &Node, read: LogId) -> Result<LogId, String> {
    let mut applied = node.applied();
    let reached = applied.wait_for(|applied| applied.index >= read.index);
    drop(reached.await.map_err(|error| error.to_string())?);
    // The bootstrap of a new cluster chooses its own level.
    if !node.has_cluster_id() {
        return Ok(read);
    }
    if node.shared().wrong_at().is_some() {
        return Err("the leader has diverged".to_owned());
    }
    if is_below(node) {
        check_peers(node)
            .await
            .inspect_err(|reason| node.fail(reason.clone()))?;
    }
    let (from, level) = (node.shared().level(), FeatureLevel::FLOOR);
    if from >= level {
        let raised = node.raft().get_read_log_id(ReadPolicy::ReadIndex).await;
        return Ok(*raised.map_err(|error| error.to_string())?.0.log_id());
    }
    let entry = LogEntry::new(Entry {
        wall_ms: node.wall_ms(),
        request_id: None,
        command: Command::RaiseLevel { level },
    });
    let entry = entry.map_err(|error| error.to_string())?;
    let written = node.raft().client_write(entry).await;
    let written = written.map_err(|error| error.to_string())?;
    tracing::warn!(%from, %level, "raised the feature level; versions before 0.6.0 now refuse this cluster's directories");
    Ok(written.log_id)
}
