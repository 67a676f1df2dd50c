//! Initializes a cluster from the `initial_cluster` setting.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_ring::ClusterId;
use rand::RngExt;
use tokio::time::sleep;

use super::{Node, init, runtime};

const RETRY: Duration = Duration::from_millis(500);

/// Initializes the cluster if this server has the lowest ID in `servers`, retrying until a cluster
/// exists.
pub(crate) async fn run(node: &Node, servers: &BTreeMap<u64, String>) {
    let Some(&first) = servers.keys().next().filter(|_| !node.has_cluster_id()) else {
        return;
    };
    // Only the first server initializes. Two servers would choose different cluster IDs.
    if first != node.server_id() {
        tracing::info!("waiting to be added to a cluster, or for server {first} to initialize one");
        return;
    }
    let mut logged = String::new();
    while !node.has_cluster_id() {
        match attempt(node, servers).await {
            Ok(cluster_id) => tracing::info!(%cluster_id, "cluster initialized"),
            Err(reason) if reason != logged && !node.has_cluster_id() => {
                tracing::warn!(reason, "not initializing a cluster");
                logged = reason;
            }
            Err(_) => sleep(RETRY).await,
        }
    }
}

async fn attempt(node: &Node, servers: &BTreeMap<u64, String>) -> Result<ClusterId, String> {
    if node.log().is_pristine() {
        check_all_new(node, servers).await?;
        // An existing cluster may have servers that are not listed. Give them time to contact this one.
        sleep(node.timing().leader_silence()).await;
        check_all_new(node, servers).await?;
        // Store the cluster ID before any peer learns it, so that a retry offers the same ID.
        if node.log().cluster().get().is_none() {
            node.enlist(ClusterId(runtime::generator().random()), None)
                .await?;
        }
    }
    let initialized = node
        .init(servers.clone(), node.timing().leader_wait())
        .await;
    initialized.map_err(|error| error.to_string())
}

async fn check_all_new(node: &Node, servers: &BTreeMap<u64, String>) -> Result<(), String> {
    let own = node.log().cluster().id_bytes();
    for (id, endpoint) in servers {
        let report = node.inspect(*id, endpoint).await;
        let report = report
            .map_err(|reason| format!("server {id} at {endpoint} is unavailable ({reason})"))?;
        init::check_unclaimed(*id, &report)?;
        if report.has_state || (!report.cluster_id().is_empty() && report.cluster_id != own) {
            return Err(format!(
                "server {id} at {endpoint} already belongs to a cluster; if this server lost its data directory, replace it with one that has a new ID"
            ));
        }
    }
    Ok(())
}
