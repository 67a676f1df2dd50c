//! Rolling upgrades: which versions run, and raising the feature level.

use annulus_membership::{Command, Outcome, audit::Verdict, reports::PendingComparison};
use annulus_proto::v1::{
    self,
    upgrade_status::{Agent, Server},
};
use annulus_ring::{FeatureLevel, RingName};
use annulus_security::Caller;

use super::{Admin, audit, reconnect::await_members};
use crate::{
    api::{
        forwarding::{Call, Place, explain, forward},
        status::ApiError,
    },
    context::Context,
    raft::inspect::{Reports, hash_at},
};

/// Longest version string of an agent, in bytes.
const MAX_VERSION: usize = 64;
/// The maximum number of obstacles to an upgrade that an error message lists, so that it fits in the gRPC
/// trailers.
const MAX_QUOTED_BLOCKERS: usize = 3;

/// Checks that an agent's version string is valid and that the agent supports feature level `level`.
pub(crate) fn check_agent(build: &v1::Build, level: FeatureLevel) -> Result<(), ApiError> {
    if build.version.len() > MAX_VERSION
        || !build.version.bytes().all(|byte| byte.is_ascii_graphic())
    {
        let reason =
            format!("expected at most {MAX_VERSION} printable ASCII characters, without spaces");
        return Err(ApiError::field("build.version", reason));
    }
    let (supported, level) = (build.level(), level.max(FeatureLevel::FLOOR));
    if supported < level {
        return Err(ApiError::AgentTooOld { level, supported });
    }
    Ok(())
}

/// Forwards to the leader, which knows the agents' versions.
pub(super) async fn status(
    admin: &Admin,
    call: &Call,
    request: v1::UpgradeStatusRequest,
) -> Result<v1::UpgradeStatus, ApiError> {
    let context = &admin.context;
    if let Place::Leader(leader) = call.place(context).await? {
        let status = forward!(admin, call, leader.get_upgrade_status(request), Read)?;
        return Ok(visible_to(&call.caller, status));
    }
    Ok(visible_to(&call.caller, survey(context).await))
}

/// Hides the nodes of other rings, but not the fact that they block the upgrade.
fn visible_to(caller: &Caller, mut status: v1::UpgradeStatus) -> v1::UpgradeStatus {
    status
        .comparisons
        .retain(|pending| caller.covers(&pending.ring));
    let blockers = status.blockers.len();
    for agent in status
        .agents
        .extract_if(.., |agent| !caller.covers(&agent.ring))
    {
        let prefix = agent_blocker(&agent, "");
        status
            .blockers
            .retain(|blocker| !blocker.starts_with(&prefix));
    }
    if status.blockers.len() < blockers {
        status
            .blockers
            .push("nodes of other rings are not ready".to_owned());
    }
    status
}

fn agent_blocker(agent: &Agent, problem: &str) -> String {
    format!("node {} of ring {} {problem}", agent.node, agent.ring)
}

pub(super) async fn finalize(
    admin: &Admin,
    call: &Call,
    request: v1::FinalizeUpgradeRequest,
) -> Result<v1::FinalizeUpgradeResponse, ApiError> {
    let context = &admin.context;
    let mut status = status(admin, call, v1::UpgradeStatusRequest {}).await?;
    let lacks_agents = status.agents.iter().any(|agent| agent.build.is_none());
    if lacks_agents && status.target_level > status.feature_level {
        // Only the leader knows whether they have had time to connect.
        if let Place::Leader(leader) = call.place(context).await? {
            return forward!(admin, call, leader.finalize_upgrade(request), Write);
        }
        await_members(context, call, |_, _| true).await?;
        status = visible_to(&call.caller, survey(context).await);
    }
    let raises = status.target_level > status.feature_level;
    if raises && !status.blockers.is_empty() {
        let (quoted, rest) = status
            .blockers
            .split_at(status.blockers.len().min(MAX_QUOTED_BLOCKERS));
        let mut text = quoted.join("; ");
        if !rest.is_empty() {
            text += &format!("; and {} more", rest.len());
        }
        return Err(ApiError::UpgradeBlocked(text));
    }
    if raises {
        let level = FeatureLevel(status.target_level);
        commit(context, call, "raise_level", Command::RaiseLevel { level }).await?;
        tracing::info!(%level, "raised the feature level");
        // A follower must apply the new feature level before it can write an audit record.
        let _ = context.node.linearize(call.leader_timeout()).await;
        audit::record(context, call, Verdict::DONE).await;
    }
    Ok(v1::FinalizeUpgradeResponse {
        feature_level: status.target_level,
        previous_level: status.feature_level,
    })
}

/// Commits a command that is safe to repeat, and so needs no request ID.
pub(super) async fn commit(
    context: &Context,
    call: &Call,
    kind: &'static str,
    command: Command,
) -> Result<(), ApiError> {
    let timeout = call.work_timeout();
    match context.propose(kind, None, command, timeout).await {
        Ok(Outcome::Applied(_)) => Ok(()),
        Ok(Outcome::Rejected(rejection)) => Err(rejection.into()),
        Err(error) => Err(explain(context, error.into()).await),
    }
}

async fn survey(context: &Context) -> v1::UpgradeStatus {
    let reports = context.node.inspect_all().await;
    let standing = context.node.standing();
    let servers: Vec<Server> = standing
        .servers
        .iter()
        .map(|(id, server)| {
            let report = reports.get(id).cloned().unwrap_or_default();
            Server {
                id: *id,
                endpoint: server.endpoint.clone(),
                build: report.build,
                divergence: report.divergence,
            }
        })
        .collect();
    let agents = agents(context);
    let level = context.node.shared().level();
    let target = servers
        .iter()
        .flat_map(|server| &server.build)
        .map(v1::Build::level)
        .fold(level, Ord::max);
    let mut blockers = Vec::new();
    for server in &servers {
        let diverged = server
            .divergence
            .as_ref()
            .map(|_| "has diverged".to_owned());
        let problem = diverged.or_else(|| problem(server.build.as_ref(), target));
        blockers.extend(problem.map(|problem| format!("server {} {problem}", server.id)));
    }
    if hashes_differ(&reports) {
        blockers.push("the servers' state hashes differ".to_owned());
    }
    if standing.is_leader() {
        blockers.extend(agents.iter().filter_map(|agent| {
            let problem = problem(agent.build.as_ref(), target)?;
            Some(agent_blocker(agent, &problem))
        }));
    } else {
        blockers.push(
            "agent versions are unknown, because this server is no longer the leader".to_owned(),
        );
    }
    v1::UpgradeStatus {
        feature_level: level.0,
        target_level: target.0,
        servers,
        agents,
        blockers,
        comparisons: comparisons(context),
    }
}

/// The members of all rings that have yet to compare their replicas.
fn comparisons(context: &Context) -> Vec<v1::PendingComparison> {
    context.read_state(|state| {
        let mut messages = Vec::new();
        // A server that has just stopped leading knows of no member that has passed.
        let no_reports = annulus_membership::Reports::default();
        for (name, ring) in &state.rings {
            let pending = context.streams.while_leading(name, |reports| {
                let reports = reports.unwrap_or(&no_reports);
                reports.pending_comparisons(ring, state.feature_level)
            });
            messages.extend(pending.iter().map(|member| comparison(name, member)));
        }
        messages
    })
}

pub(super) fn comparison(ring: &RingName, pending: &PendingComparison) -> v1::PendingComparison {
    v1::PendingComparison {
        ring: ring.to_string(),
        node: pending.node.to_string(),
        slots_left: pending.slots_left,
        connected: pending.is_connected,
    }
}

/// Connected agents, and members that are expected to come back.
fn agents(context: &Context) -> Vec<Agent> {
    let mut agents = Vec::new();
    context.read_state(|state| {
        for (name, ring) in state
            .rings
            .iter()
            .filter(|(_, ring)| ring.capabilities().has_agents)
        {
            for node in ring.roster.keys() {
                let build = context.streams.build(name, node);
                let build = build.or_else(|| context.recoveries.build(name, node));
                let is_member = ring
                    .members
                    .get(node)
                    .is_some_and(|member| member.state != annulus_ring::MemberState::Removed);
                if build.is_some() || (is_member && !ring.is_force_removed(node)) {
                    agents.push(Agent {
                        ring: name.to_string(),
                        node: node.to_string(),
                        build,
                    });
                }
            }
        }
    });
    agents
}

fn problem(build: Option<&v1::Build>, target: FeatureLevel) -> Option<String> {
    let Some(build) = build else {
        return Some("is not connected".to_owned());
    };
    (build.level() < target).then(|| {
        format!(
            "runs version {}, which does not support level {target}",
            build.version
        )
    })
}

/// Whether two servers report different state hashes at one log index. Detects a divergence in the
/// seconds before the diverged server notices it.
fn hashes_differ(reports: &Reports) -> bool {
    let mut newest = reports.values().filter_map(|report| report.hashes.last());
    newest.any(|hash| {
        reports
            .values()
            .filter_map(|report| hash_at(report, hash.index))
            .any(|other| *other != hash.sha256)
    })
}

#[cfg(test)]
mod tests {
    use annulus_security::Identity;

    use super::*;

    #[test]
    fn upgrade_status_hides_node_names_of_rings_the_caller_cannot_see() {
        let agents = ["r", "r2"].map(|ring| Agent {
            ring: ring.to_owned(),
            node: "a".to_owned(),
            build: None,
        });
        let status = v1::UpgradeStatus {
            blockers: agents
                .iter()
                .map(|agent| agent_blocker(agent, "is old"))
                .collect(),
            agents: agents.to_vec(),
            ..Default::default()
        };
        let viewer: Identity = "viewer/v?ring=r2".parse().unwrap();
        let visible = visible_to(&viewer.into(), status);
        assert_eq!(visible.agents, agents[1..]);
        assert_eq!(
            visible.blockers,
            [
                "node a of ring r2 is old",
                "nodes of other rings are not ready"
            ]
        );
    }
}
