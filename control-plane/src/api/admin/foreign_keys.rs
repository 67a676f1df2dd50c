//! Refuses to give slots to a node of a cache ring if its store would delete keys that the ring did not write.
//!
//! The counts come from heartbeats, so this runs before a command is proposed and never in `decide`. The
//! reconciler checks a queued change again before it starts.

use std::time::Duration;

use annulus_membership::{Change, ChangePhase, Founder, RequestId, RingCommand, RingState};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use tokio::time::{Instant, sleep};

use super::{
    Admin,
    space::{ASK_TIMEOUT, is_new_and_valid},
};
use crate::api::{forwarding::Call, status::ApiError};

/// The longest wait for a node's count. It lets an agent find a new leader.
const MAX_WAIT: Duration = Duration::from_secs(8);
/// The part of a call's time that is kept for committing the command.
const COMMIT_RESERVE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most nodes that a message names.
const NAMED_NODES: usize = 3;
const UNSERVED: &str = "an initial member serves only those in the slots that it owns, and deletes the \
    others when it receives their slots. If a proxy such as twemproxy placed them, some reads can also return \
    outdated values. To keep the keys of one server, bootstrap the ring on it alone, and join the others. \
    For a pool, bootstrap it on empty servers, and see `annulus redis import --help`";

/// Fails if `command` adds a node that holds foreign keys, or may hold some and has not reported yet, or if it can give
/// slots to a member that holds some.
pub(super) async fn check(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> Result<(), ApiError> {
    Box::pin(check_members(admin, call, request_id, name, command)).await?;
    let adds_nodes = match command {
        RingCommand::Change { change, .. } => change.joiner().is_some(),
        RingCommand::CommitPlan { .. } => true,
        _ => false,
    };
    let context = &admin.context;
    let is_checked = |ring: &RingState| ring.capabilities().checks_foreign_keys;
    if !adds_nodes || !context.read_state(|state| state.rings.get(name).is_some_and(is_checked)) {
        return Ok(());
    }
    // A follower may lack the node's registration, or the answer to an earlier try.
    call.linearize(context).await?;
    let nodes = context.read_state(|state| {
        let ring = state.rings.get(name).filter(|ring| ring.founded);
        let ring = ring.filter(|_| state.answer(request_id).is_none());
        ring.map(|ring| newcomers(ring, command))
            .unwrap_or_default()
    });
    let is_valid = || is_new_and_valid(admin, request_id, name, command);
    let found = count(admin, call, name, &nodes, is_valid).await?;
    match found.is_empty() {
        true => Ok(()),
        false => Err(refusal(&found)),
    }
}

/// Fails if `command` can give slots to a member that reports unserved keys. Its count of foreign keys is from before it
/// became a member, and may include keys that it now serves.
async fn check_members(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: &RingCommand,
) -> Result<(), ApiError> {
    let leaving = match command {
        // A join fills its own node.
        RingCommand::Change { change, .. }
        | RingCommand::ChangeBySteps { change, .. }
        | RingCommand::Requested { change, .. }
            if change.joiner().is_none() =>
        {
            change.vacates()
        }
        RingCommand::CommitPlan { .. } => None,
        _ => return Ok(()),
    };
    let members = admin.context.read_state(|state| {
        let ring = state.rings.get(name);
        let ring = ring.filter(|ring| ring.capabilities().may_drop_entries)?;
        let staying = ring.members.keys().filter(|node| Some(*node) != leaving);
        Some(with_services(ring, staying))
    });
    let Some(members) =
        members.filter(|members| members.iter().any(|(_, has_service)| *has_service))
    else {
        return Ok(());
    };
    let timeout = ASK_TIMEOUT.min(call.work_timeout() / 4);
    // Without a leader, the proposal gives the better response.
    let Ok(Ok(status)) = tokio::time::timeout(timeout, leader_status(admin, call, name)).await
    else {
        return Ok(());
    };
    let found: Vec<(&NodeId, u64)> = members
        .iter()
        .filter_map(|(node, _)| Some((node, status.node_load.get(node.as_str())?.unserved_keys)))
        .filter(|(_, keys)| *keys > 0)
        .collect();
    if found.is_empty() {
        return Ok(());
    }
    // A follower may lack the answer to an earlier try.
    call.linearize(&admin.context).await?;
    match is_new_and_valid(admin, request_id, name, command) {
        true => Err(ApiError::ForeignKeys(format!(
            "{}; a member deletes those in the slots that it receives",
            holdings(&found)
        ))),
        false => Ok(()),
    }
}

/// Those of `nodes` that hold foreign keys, with their counts. Each node comes with whether it publishes a service
/// address. Fails if one has not reported in time, and finds nothing unless the request `is_valid`.
async fn count<'a>(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    nodes: &'a [(NodeId, bool)],
    is_valid: impl Fn() -> bool,
) -> Result<Vec<(&'a NodeId, u64)>, ApiError> {
    if nodes.is_empty() {
        return Ok(Vec::new());
    }
    let time = call.work_timeout();
    let deadline = Instant::now() + MAX_WAIT.min(time - COMMIT_RESERVE.min(time / 2));
    let mut is_validated = false;
    loop {
        let status = leader_status(admin, call, name).await?;
        let (mut found, mut unknown) = (Vec::new(), Vec::new());
        for (node, has_service) in nodes {
            match status.node_load.get(node.as_str()) {
                Some(load) if load.foreign_keys > 0 => found.push((node, load.foreign_keys)),
                Some(load) if !load.foreign_keys_unknown => {}
                // Only a store that clients reach directly can hold other keys.
                None if !*has_service => {}
                _ => unknown.push(node.to_string()),
            }
        }
        if found.is_empty() && unknown.is_empty() {
            return Ok(found);
        }
        // The proposal gives the better response to a request that is invalid.
        if !is_validated && !is_valid() {
            return Ok(Vec::new());
        }
        is_validated = true;
        if !found.is_empty() {
            return Ok(found);
        }
        if Instant::now() >= deadline {
            return Err(ApiError::KeysUnknown(format!(
                "cannot tell whether {} already holds keys, which the ring may delete: its agent is not \
                 connected or cannot reach its store",
                first_few(unknown)
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the leader checks `command` again, when it leaves the queue, only within
/// [`RingCommand::KeepForeignKeys`].
pub(super) fn needs_mark(admin: &Admin, name: &RingName, command: &RingCommand) -> bool {
    let RingCommand::Change {
        change: Change::Join { accept: true, .. },
        ..
    } = command
    else {
        return false;
    };
    // The bootstrap checks the joins that precede it.
    let applies = |ring: &RingState| ring.founded && ring.capabilities().may_drop_entries;
    admin
        .context
        .read_state(|state| state.rings.get(name).is_some_and(applies))
}

/// Fails if one of several initial members may hold keys, of which it keeps only those in its own slots, or if the
/// join of another node, which starts right after the bootstrap, would delete some. Call it on the leader.
pub(super) async fn check_bootstrap(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    ring: &RingState,
    founders: &[Founder],
) -> Result<(), ApiError> {
    if !ring.capabilities().checks_foreign_keys {
        return Ok(());
    }
    // A single member owns every slot, and so keeps all of its keys.
    if founders.len() > 1 {
        let nodes = with_services(ring, founders.iter().map(|founder| &founder.node));
        let found = count(admin, call, name, &nodes, || true).await?;
        if !found.is_empty() {
            let holdings = holdings(&found);
            return Err(ApiError::ForeignKeys(format!("{holdings}; {UNSERVED}")));
        }
    }
    let joins_later = |node: &NodeId| {
        founders.iter().all(|founder| founder.node != *node)
            && ring.changes.values().any(|record| {
                record.phase == ChangePhase::Queued && record.change.joiner() == Some(node)
            })
    };
    let loads = admin.context.streams.loads(name, 0);
    let joining: Vec<_> = loads
        .iter()
        .filter(|(node, load)| load.foreign_keys > 0 && joins_later(node))
        .map(|(node, load)| (node, load.foreign_keys))
        .collect();
    match joining.is_empty() {
        true => Ok(()),
        false => Err(refusal(&joining)),
    }
}

/// The registered nodes that `command` adds, each with whether it publishes a service address.
fn newcomers(ring: &RingState, command: &RingCommand) -> Vec<(NodeId, bool)> {
    let changes: &[Change] = match command {
        RingCommand::Change { change, .. } => std::slice::from_ref(change),
        RingCommand::CommitPlan { plan } => match ring.plans.get(plan) {
            Some(plan) => plan.changes.as_slice(),
            None => &[],
        },
        _ => &[],
    };
    with_services(ring, changes.iter().filter_map(Change::joiner))
}

/// Those of `nodes` that are registered, each with whether it publishes a service address.
fn with_services<'a>(
    ring: &RingState,
    nodes: impl Iterator<Item = &'a NodeId>,
) -> Vec<(NodeId, bool)> {
    nodes
        .filter_map(|node| Some((node.clone(), ring.registered(node)?.service.is_some())))
        .collect()
}

/// The ring's status as the leader knows it. It has no loads while there is no leader.
pub(super) async fn leader_status(
    admin: &Admin,
    call: &Call,
    name: &RingName,
) -> Result<v1::RingStatus, ApiError> {
    let standing = admin.context.node.standing();
    if let Some(leader) = standing.leader.as_ref().filter(|_| !standing.is_leader()) {
        return super::space::ring_status(admin, call, leader, name).await;
    }
    let request = v1::GetRingRequest {
        mode: v1::ReadMode::Local.into(),
        ring: name.to_string(),
    };
    super::ring::get(admin, call, request).await
}

fn refusal(found: &[(&NodeId, u64)]) -> ApiError {
    ApiError::ForeignKeys(format!(
        "{}; joining deletes those in the slots that the node receives",
        holdings(found)
    ))
}

fn holdings(found: &[(&NodeId, u64)]) -> String {
    let counts = found.iter().map(|(node, keys)| format!("{keys} on {node}"));
    format!(
        "found keys that the ring did not write: {}",
        first_few(counts.collect())
    )
}

fn first_few(mut items: Vec<String>) -> String {
    if let more @ 1.. = items.len().saturating_sub(NAMED_NODES) {
        items.truncate(NAMED_NODES);
        items.push(format!("{more} more node(s)"));
    }
    items.join(", ")
}
