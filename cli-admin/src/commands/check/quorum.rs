//! Checks that the servers have a leader, and how many more of them can fail.

use annulus_client::AdminError;

use super::{
    current_rings,
    report::{Check, Status::Critical},
};
use crate::{
    admin::{failure::CHOOSE_CLUSTER, survey::Survey},
    output::views::{ClusterView, ServerView},
};

const NAME: &str = "quorum";
const MAX_LAG_ENTRIES: u64 = 1_000;
const MAX_HEARTBEAT_AGE_MS: u64 = 10_000;
const RECENT_CONTACT_MS: u64 = 3_000;

/// Whether `error` describes the servers' state rather than a fault of the caller.
pub fn is_outage(error: &AdminError) -> bool {
    match error {
        AdminError::Unavailable { .. } | AdminError::Unknown { .. } => true,
        AdminError::Refused { name, .. } => name == "NotInitialised",
        _ => false,
    }
}

/// The quorum check's result when no leader responded.
pub fn outage(survey: &Survey, error: &AdminError) -> Check {
    let (severity, code) = match &survey.stale {
        None => (Critical, "servers_unreachable"),
        Some(cluster) if cluster.servers.is_empty() => (Critical, "not_initialized"),
        Some(_) => (Critical, "no_quorum"),
    };
    let mut check = Check::new(NAME, "no leader responded");
    let message = survey.sentence(error);
    let remedy = survey.remedy(error);
    check.add(severity, code, None, message, remedy);
    check
}

/// Adds the finding that the endpoints belong to different clusters, if `mixed` lists them. It is critical
/// if no cluster ID chooses between them.
pub fn with_mixed_clusters(mut check: Check, mixed: Option<String>, ambiguous: bool) -> Check {
    match mixed {
        Some(message) if ambiguous => {
            check.add(Critical, "clusters_differ", None, message, CHOOSE_CLUSTER)
        }
        Some(message) => check.warn("clusters_differ", None, message, CHOOSE_CLUSTER),
        None => {}
    }
    check
}

pub fn check(cluster: &ClusterView) -> Check {
    let mut check = Check::new(NAME, "");
    if cluster.cluster_id.is_empty() {
        let message =
            "the servers have a leader, but the cluster's initialization has not finished";
        let remedy = "run `annulus cluster init` again, with the same servers";
        check.add(Critical, "not_initialized", None, message, remedy);
    }
    let mut healthy = 0;
    for server in &cluster.servers {
        let name = format!("server {} at {}", server.id, server.endpoint);
        let trouble = server.trouble.as_deref();
        check.server = Some(server.id);
        match trouble.map(|text| text.trim_end_matches("; start it")) {
            Some(trouble) if server.diverged => {
                let message = format!("{name} {trouble}");
                let remedy =
                    "run `annulus cluster verify`, then see `annulus cluster replace --help`";
                check.add(Critical, "server_diverged", None, message, remedy);
            }
            Some(_) if is_slow(server) && !lags(cluster, server) => {
                healthy += usize::from(server.voter);
                let message =
                    format!("{name} answers Raft heartbeats, but a status probe timed out");
                let remedy = "check its CPU load, disk and network";
                check.warn("server_slow", None, message, remedy);
            }
            Some(trouble) => {
                let message = format!("{name} {trouble}");
                let remedy = "check its process and log; if it is lost, see `annulus cluster replace --help`";
                check.warn("server_down", None, message, remedy);
            }
            None if lags(cluster, server) => {
                let message = format!("{name} is not keeping up with the leader's log");
                let remedy =
                    "check its disk and network; `annulus cluster status` shows its progress";
                check.warn("server_lagging", None, message, remedy);
            }
            None => healthy += usize::from(server.voter),
        }
    }
    check.server = None;
    let voters = cluster.servers.iter().filter(|server| server.voter).count();
    let spare = healthy.saturating_sub(voters / 2 + 1);
    check.summary = format!("{healthy} of {voters} voters healthy; {spare} more may fail");
    if healthy <= voters / 2 {
        check.summary = format!("{healthy} of {voters} voters healthy");
        let message = "a leader responded, but the healthy voters are not a majority";
        let remedy = "resolve the findings about the servers first";
        check.add(Critical, "quorum_at_risk", None, message, remedy);
    }
    if current_rings(cluster)
        .iter()
        .any(|ring| ring.nodes.iter().any(|node| node.is_presumed_up))
    {
        let message = format!(
            "the leader of term {} is too new to have detected node failures",
            cluster.term
        );
        let remedy =
            "retry; if the term keeps rising, check the servers' CPU load, disks and network";
        check.warn("leader_new", None, message, remedy);
    }
    check
}

/// Whether the leader's short status probe timed out on a server that still takes part in Raft.
fn is_slow(server: &ServerView) -> bool {
    server.probe_timed_out
        && server
            .heard_ms_ago
            .is_some_and(|ms| ms.0 <= RECENT_CONTACT_MS)
}

fn lags(cluster: &ClusterView, server: &ServerView) -> bool {
    let oldest = cluster.last_log_index.0.saturating_sub(MAX_LAG_ENTRIES);
    server.matched_index.is_some_and(|index| index.0 < oldest)
        || server
            .heard_ms_ago
            .is_some_and(|ms| ms.0 > MAX_HEARTBEAT_AGE_MS)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    #[test]
    fn learners_and_faulty_voters_add_no_fault_tolerance() {
        let voter = ServerView {
            voter: true,
            ..ServerView::default()
        };
        let mut servers = vec![voter; 6];
        servers[0].voter = false;
        servers[1].matched_index = Some(1.into());
        servers[2].trouble = Some("has diverged".to_owned());
        servers[2].diverged = true;
        let check = check(&ClusterView {
            servers,
            last_log_index: 5_000.into(),
            ..voters(0)
        });
        assert_eq!(check.codes(), ["server_lagging", "server_diverged"]);
        assert_eq!(check.summary, "3 of 5 voters healthy; 0 more may fail");
    }

    pub fn voters(count: usize) -> ClusterView {
        let voter = ServerView {
            voter: true,
            ..ServerView::default()
        };
        ClusterView {
            cluster_id: "7".repeat(32),
            servers: vec![voter; count],
            ..ClusterView::default()
        }
    }

    #[test]
    fn a_cluster_with_a_leader_but_no_id_is_not_initialized() {
        let mut cluster = voters(3);
        assert!(check(&cluster).codes().is_empty());
        cluster.cluster_id.clear();
        assert_eq!(check(&cluster).codes(), ["not_initialized"]);
    }

    #[test]
    fn a_server_that_times_out_but_still_answers_raft_is_reported_as_slow_not_down() {
        let down = &["server_down", "server_down", "quorum_at_risk"][..];
        for (timed_out, contact_ms, expected) in [
            (true, 100, &["server_slow"; 2][..]),
            (true, 9_000, down),
            (false, 100, down),
        ] {
            let mut cluster = voters(3);
            for server in &mut cluster.servers[1..] {
                server.trouble = Some("is unreachable; start it".to_owned());
                server.probe_timed_out = timed_out;
                server.heard_ms_ago = Some(contact_ms.into());
            }
            let check = check(&cluster);
            assert_eq!(check.codes(), expected);
            assert!(!format!("{check:?}").contains("start it"));
        }
    }
}
