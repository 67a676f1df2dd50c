//! Background work on this server's Raft membership: bootstrap, cleanup and diagnosis.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use crate::{context::Context, raft::bootstrap};

const POLL: Duration = Duration::from_secs(1);
/// Time between two log lines about the same problem.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Bootstraps the cluster if configured, and monitors the membership until the future is dropped.
pub(super) async fn run(context: Arc<Context>) {
    let bootstrap = async {
        if let Some(servers) = &context.config.initial_cluster {
            bootstrap::run(&context.node, &servers.0).await;
        }
    };
    futures::future::join(bootstrap, monitor(&context)).await;
}

async fn monitor(context: &Context) {
    let node = &context.node;
    let mut logged: Option<(String, Instant)> = None;
    loop {
        // Ignore a timeout, because the next iteration tries again.
        let _ = timeout(node.timing().leader_wait(), node.finish_joint_consensus()).await;
        if let Some(problem) = problem(context).await
            && logged
                .as_ref()
                .is_none_or(|(last, at)| *last != problem || at.elapsed() >= WARNING_INTERVAL)
        {
            tracing::warn!("{problem}");
            logged = Some((problem, Instant::now()));
        }
        sleep(POLL).await;
    }
}

async fn problem(context: &Context) -> Option<String> {
    let standing = context.node.standing();
    let (id, advertised) = (standing.server_id, context.endpoint.as_str());
    // A removed server may never receive the entry that removes it, so it asks its peers.
    if standing.leader.is_none() {
        let reports = context.node.inspect_all().await;
        if reports
            .values()
            .any(|report| report.removed_servers.contains(&id))
        {
            return Some(format!(
                "server {id} was removed from the cluster; stop this process"
            ));
        }
    }
    let known = &standing.servers.get(&id)?.endpoint;
    (known != advertised).then(|| {
        format!("the cluster knows server {id} at {known}, but it advertises {advertised}; restart it at the known address, or run `annulus cluster set-address {id} {advertised}`")
    })
}
