//! Checks for an unfinished upgrade.

use std::collections::BTreeMap;

use annulus_client::AdminError;
use annulus_proto::v1::{UpgradeStatus, upgrade_status::Agent};
use annulus_ring::RingName;

use super::report::Check;
use crate::output::comparisons::PendingComparison;

pub const NAME: &str = "versions";

pub fn check(status: Result<UpgradeStatus, AdminError>, only: Option<&RingName>) -> Check {
    let mut check = Check::new(NAME, "unknown");
    let mut status = match status {
        Ok(status) => status,
        Err(error) => {
            check.incomplete(None, error);
            return check;
        }
    };
    status
        .agents
        .retain(|agent| only.is_none_or(|ring| agent.ring == ring.as_str()));
    let servers = status.servers.iter().map(|server| &server.build);
    let agents = status.agents.iter().map(|agent| &agent.build);
    let mut counts = BTreeMap::<&str, usize>::new();
    for build in servers.chain(agents).flatten() {
        *counts.entry(&build.version).or_default() += 1;
    }
    let versions = counts
        .iter()
        .map(|(version, count)| format!("{count} process(es) on {version}"))
        .collect::<Vec<_>>()
        .join(", ");
    let (level, target) = (status.feature_level, status.target_level);
    check.summary = format!("{versions}; feature level {level}");
    if counts.len() > 1 {
        let message = format!("servers and agents run different versions: {versions}");
        let remedy = "finish the upgrade; `annulus cluster upgrade status` lists every process";
        check.warn("mixed_versions", None, message, remedy);
    } else if level < target {
        check.warn(
            "upgrade_not_finalized",
            None,
            format!("the cluster is at feature level {level}, but its servers support {target}"),
            if status.blockers.is_empty() {
                "when you no longer need to downgrade, run `annulus cluster upgrade finalize`"
            } else {
                "resolve the blockers that `annulus cluster upgrade status` lists"
            },
        );
    }
    let mut rings = BTreeMap::<String, Vec<_>>::new();
    for pending in status.comparisons {
        if only.is_none_or(|ring| pending.ring == ring.as_str()) {
            rings.entry(pending.ring.clone()).or_default().push(pending);
        }
    }
    for (ring, members) in rings {
        // A new leader lists every member of any ring, until one of them connects.
        let is_connected = |agent: &Agent| agent.ring == ring && agent.build.is_some();
        let has_not_reported = |agent: &Agent| {
            members
                .iter()
                .any(|pending| pending.node == agent.node && !pending.connected)
        };
        if status
            .agents
            .iter()
            .any(|agent| is_connected(agent) && !has_not_reported(agent))
        {
            let members = PendingComparison::summary(&PendingComparison::all(members));
            check.warn(
                "comparison_pending",
                Some(&ring),
                format!("these members have yet to compare their replicas after the upgrade: {members}"),
                format!("ask `annulus node ok-to-restart {ring} NODE` before you stop a node, and start any member that is down"),
            );
        }
    }
    check
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::{Build, upgrade_status::Server};

    use super::*;

    #[test]
    fn check_reports_mixed_versions_and_an_upgrade_that_is_not_finalized() {
        for (versions, feature_level, expected) in [
            (["1", "2"], 1, &["mixed_versions"][..]),
            (["2", "2"], 1, &["upgrade_not_finalized"]),
            (["2", "2"], 2, &[]),
        ] {
            let servers = versions.map(|version| Server {
                build: Some(Build {
                    version: version.to_owned(),
                    ..Build::default()
                }),
                ..Server::default()
            });
            let status = UpgradeStatus {
                feature_level,
                target_level: 2,
                servers: servers.into(),
                ..UpgradeStatus::default()
            };
            let check = check(Ok(status), None);
            assert_eq!(check.codes(), expected);
            assert!(check.summary.contains(" process(es) on 2"));
        }
    }

    #[test]
    fn check_reports_a_pending_comparison_once_a_member_has_reported() {
        for (connected, expected) in [(true, &["comparison_pending"][..]), (false, &[])] {
            let status = UpgradeStatus {
                agents: vec![Agent {
                    build: Some(Build::default()),
                    ..Agent::default()
                }],
                comparisons: vec![annulus_proto::v1::PendingComparison {
                    connected,
                    ..Default::default()
                }],
                ..UpgradeStatus::default()
            };
            assert_eq!(check(Ok(status), None).codes(), expected);
        }
    }
}
