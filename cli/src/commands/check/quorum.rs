//! Whether the servers have a leader, and how many more of them may fail.

use annulus_client::AdminError;

use super::report::{
    Check,
    Status::{Critical, Warning},
};
use crate::{
    admin::survey::Survey,
    output::views::{ClusterView, ServerView},
};

const NAME: &str = "quorum";
const MAX_LAG_ENTRIES: u64 = 1_000;
const MAX_HEARTBEAT_AGE_MS: u64 = 10_000;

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
        match &server.trouble {
            Some(trouble) if server.diverged => check.add(
                Critical,
                "server_diverged",
                None,
                format!("{name} {trouble}"),
                "run `annulus cluster verify`, then see `annulus cluster replace --help`",
            ),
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
    let voters = cluster.servers.iter().filter(|server| server.voter).count();
    let spare = healthy.saturating_sub(voters / 2 + 1);
    check.summary = format!("{healthy} of {voters} voters healthy; {spare} more may fail");
    check
}

fn lags(cluster: &ClusterView, server: &ServerView) -> bool {
    let oldest = cluster.last_log_index.0.saturating_sub(MAX_LAG_ENTRIES);
    server.matched_index.is_some_and(|index| index.0 < oldest)
        || server
            .heard_ms_ago
            .is_some_and(|ms| ms.0 > MAX_HEARTBEAT_AGE_MS)
}

#[cfg(test)]
mod tests {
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
}
