//! Keeps a member in the ring while it reports a loss, because the report would leave with it.
//!
//! The reports come from heartbeats, so this runs before a command is proposed and never in `decide`.

use annulus_membership::{Change, RequestId, RingCommand, RingState};
use annulus_ring::{NodeId, RingName};

use super::{
    Admin,
    foreign_keys::leader_status,
    space::{ASK_TIMEOUT, is_new_and_valid},
};
use crate::api::{forwarding::Call, status::ApiError};

/// Only a ring with hash tags is checked: its lost records leave tags that look whole.
pub(super) async fn check(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> Result<(), ApiError> {
    let leaving: Vec<NodeId> = admin.context.read_state(|state| {
        let ring = state.rings.get(name);
        let ring = ring.filter(|ring| ring.config.hash_tags && ring.capabilities().has_agents);
        ring.map(|ring| leaving(ring, command)).unwrap_or_default()
    });
    if leaving.is_empty() {
        return Ok(());
    }
    let timeout = ASK_TIMEOUT.min(call.work_timeout() / 4);
    // Without a leader, the proposal gives the better response.
    let Ok(Ok(status)) = tokio::time::timeout(timeout, leader_status(admin, call, name)).await
    else {
        return Ok(());
    };
    let reporting = status.nodes.iter().find(|node| {
        node.data_loss.is_some() && leaving.iter().any(|id| id.as_str() == node.node_id)
    });
    let Some(node) = reporting.map(|node| &node.node_id) else {
        return Ok(());
    };
    // A follower may lack the answer to an earlier try.
    call.linearize(&admin.context).await?;
    match is_new_and_valid(admin, request_id, name, command) {
        true => Err(ApiError::LossReported(format!(
            "{node} reports lost data, and that report would leave the ring with it; restore or note the slots that \
             `annulus check` names, and run `annulus node clear-damage {name} {node}` first"
        ))),
        false => Ok(()),
    }
}

/// The running members that `command` takes out of the ring.
fn leaving(ring: &RingState, command: &RingCommand) -> Vec<NodeId> {
    let changes: &[Change] = match command {
        RingCommand::Change { change, .. } | RingCommand::ChangeBySteps { change, .. } => {
            std::slice::from_ref(change)
        }
        RingCommand::CommitPlan { plan } => ring.plans.get(plan).map_or(&[], |plan| &plan.changes),
        _ => &[],
    };
    let leaving = ring.members.values().filter(|member| {
        changes.iter().any(|change| match change {
            Change::Drain { node }
            | Change::Replace {
                node,
                removal: None,
                ..
            } => *node == member.node_id,
            Change::DrainZone { zone, .. } => *zone == member.zone,
            _ => false,
        })
    });
    leaving.map(|member| member.node_id.clone()).collect()
}
