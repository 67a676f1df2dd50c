//! Checks that the servers have a leader, and how many more of them can fail.

use annulus_client::AdminError;

use super::{
    current_rings, is_presumed_up,
    report::{
        Check,
        Status::{Critical, Warning},
    },
};
use crate::{
    admin::survey::Survey,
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

/// The result when no leader answered.
pub fn outage(survey: &Survey, error: &AdminError) -> Check {
    let code = match &survey.stale {
        None => "servers_unreachable",
        Some(cluster) if cluster.servers.is_empty() => "not_initialized",
        Some(_) => "no_quorum",
    };
    let mut check = Check::new(NAME, "no leader responded");
    check.add(
        Critical,
        code,
        None,
        survey.sentence(error),
        survey.remedy(error),
    );
    check
}

pub fn check(cluster: &ClusterView) -> Check {
    let mut check = Check::new(NAME, "");
    let mut healthy = 0;
    for server in &cluster.servers {
        let name = format!("server {} at {}", server.id, server.endpoint);
        let trouble = server.trouble.as_deref();
        check.server = Some(server.id);
        match trouble.map(|text| text.trim_end_matches("; start it")) {
            Some(trouble) if server.diverged => check.add(
                Critical,
                "server_diverged",
                None,
                format!("{name} {trouble}"),
                "run `annulus cluster verify`, then see `annulus cluster replace --help`",
            ),
            Some(_) if is_slow(server) && !lags(cluster, server) => {
                healthy += usize::from(server.voter);
                check.add(
                    Warning,
                    "server_slow",
                    None,
                    format!("{name} answers Raft heartbeats, but a status probe timed out"),
                    "check its CPU load, disk and network",
                );
            }
            Some(trouble) => check.add(
                Warning,
                "server_down",
                None,
                format!("{name} {trouble}"),
                "check its process and log; if it is lost, see `annulus cluster replace --help`",
            ),
            None if lags(cluster, server) => check.add(
                Warning,
                "server_lagging",
                None,
                format!("{name} is not keeping up with the leader's log"),
                "check its disk and network; `annulus cluster status` shows its progress",
            ),
            None => healthy += usize::from(server.voter),
        }
    }
    check.server = None;
    let voters = cluster.servers.iter().filter(|server| server.voter).count();
    let spare = healthy.saturating_sub(voters / 2 + 1);
    check.summary = format!("{healthy} of {voters} voters healthy; {spare} more may fail");
    if healthy <= voters / 2 {
        check.summary = format!("{healthy} of {voters} voters healthy");
        check.add(
            Critical,
            "quorum_at_risk",
            None,
            "a leader responded, but the healthy voters are not a majority",
            "resolve the findings about the servers first",
        );
    }
    if current_rings(cluster)
        .iter()
        .any(|ring| ring.nodes.iter().any(is_presumed_up))
    {
        check.add(
            Warning,
            "leader_new",
            None,
            format!(
                "the leader of term {} is too new to have detected node failures",
                cluster.term
            ),
            "retry; if the term keeps rising, check the servers' CPU load, disks and network",
        );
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
            ..ClusterView::default()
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
            servers: vec![voter; count],
            ..ClusterView::default()
        }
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
