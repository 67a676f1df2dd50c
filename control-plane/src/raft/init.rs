//! Initializes a control-plane cluster: its voters, its feature level, and then its cluster ID.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_membership::{Command, Request, RequestId};
use annulus_proto::v1;
use annulus_ring::{ClusterId, FeatureLevel};
use bytes::Bytes;
use openraft::BasicNode;
use openraft::errors::{InitializeError, RaftError};
use rand::RngExt;
use tokio::time::Instant;

use super::network::Lane;
use super::node::Node;
use super::{InitError, ProposeError, runtime};

pub(super) async fn init(
    node: &Node,
    servers: BTreeMap<u64, String>,
    level: Option<FeatureLevel>,
    deadline: Duration,
) -> Result<ClusterId, InitError> {
    let until = Instant::now() + deadline;
    check(node.server_id(), &servers)?;
    // Repeating the call on an existing cluster must not raise its feature level.
    let level = if node.has_cluster_id() {
        FeatureLevel::FIRST
    } else {
        initial_level(node, &servers, level).await?
    };
    let nodes: BTreeMap<u64, BasicNode> = servers
        .iter()
        .map(|(id, endpoint)| (*id, BasicNode::new(endpoint)))
        .collect();
    let id = if node.standing().initialised() {
        node.log().cluster().get()
    } else {
        Some(enlist(node, &servers, until).await?)
    };
    match node.raft().initialize(nodes).await {
        Ok(()) => {}
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
            let standing = node.standing();
            let same = standing.servers.len() == servers.len()
                && standing
                    .servers
                    .iter()
                    .all(|(id, known)| servers.get(id) == Some(&known.endpoint));
            if !same {
                return Err(InitError::AlreadyInitialised);
            }
        }
        Err(RaftError::APIError(InitializeError::NotInMembers(_))) => {
            return Err(bad("the list must include this server".to_owned()));
        }
        Err(RaftError::APIError(InitializeError::InvalidMembership(error))) => {
            return Err(bad(error.to_string()));
        }
        Err(RaftError::Fatal(error)) => {
            return Err(InitError::Fatal {
                reason: error.to_string(),
            });
        }
    }
    // Proposals are routed by `Standing`, which shows the new membership only after a short delay.
    let mut standings = node.standings();
    let known = standings.wait_for(super::Standing::initialised);
    // Ignore a timeout, because the next step then reports the error.
    let _ = tokio::time::timeout_at(until, known).await;
    set_level(node, level, until).await?;
    commit_cluster_id(node, id, until).await
}

/// Fails if an existing cluster lists this empty server as a member, so that it cannot start a second
/// cluster.
pub(super) fn check_unclaimed(id: u64, report: &v1::InspectResponse) -> Result<(), String> {
    match &report.claimed_by {
        Some(cluster) => Err(format!(
            "server {id} already belongs to cluster {cluster}; if it lost its data directory, replace it with a server that has a new ID"
        )),
        None => Ok(()),
    }
}

/// The requested feature level, or by default the highest that every server supports.
async fn initial_level(
    node: &Node,
    servers: &BTreeMap<u64, String>,
    requested: Option<FeatureLevel>,
) -> Result<FeatureLevel, InitError> {
    let mut level = requested.unwrap_or(FeatureLevel::NEWEST);
    let floor = FeatureLevel::FLOOR;
    if level < floor {
        return Err(bad(format!(
            "found feature level {level}, expected at least {floor}"
        )));
    }
    for (id, endpoint) in servers {
        let report =
            node.inspect(*id, endpoint)
                .await
                .map_err(|reason| InitError::NotEnlisted {
                    server: *id,
                    endpoint: endpoint.clone(),
                    reason,
                })?;
        check_unclaimed(*id, &report).map_err(bad)?;
        let supported = report.build.unwrap_or_default().level();
        let needed = requested.unwrap_or(floor);
        if needed > supported {
            return Err(bad(format!(
                "server {id} supports feature levels up to {supported}, not {needed}"
            )));
        }
        level = level.min(supported);
    }
    Ok(level)
}

/// Commits the feature level before the cluster ID, so that an interrupted bootstrap can be repeated.
async fn set_level(node: &Node, level: FeatureLevel, until: Instant) -> Result<(), InitError> {
    let left = || until.saturating_duration_since(Instant::now());
    node.linearize(left()).await.map_err(unknown)?;
    if level > node.shared().level() && !node.has_cluster_id() {
        let request = Request {
            request_id: Some(RequestId(runtime::generator().random())),
            command: Command::RaiseLevel { level },
        };
        node.propose(request, left()).await.map_err(unknown)?;
    }
    Ok(())
}

/// Makes every server store the cluster ID before it votes or holds entries. From then on, a member
/// without a stored ID is known to have lost its data directory.
async fn enlist(
    node: &Node,
    servers: &BTreeMap<u64, String>,
    until: Instant,
) -> Result<ClusterId, InitError> {
    // Reuse the ID that an earlier, failed attempt stored.
    let random_id = || ClusterId(runtime::generator().random());
    let id = node.log().cluster().get().unwrap_or_else(random_id);
    let others = servers.iter().filter(|(id, _)| **id != node.server_id());
    for (server, endpoint) in others {
        let not_enlisted = |reason: String| InitError::NotEnlisted {
            server: *server,
            endpoint: endpoint.clone(),
            reason,
        };
        let left = until.saturating_duration_since(Instant::now());
        enlist_peer(node, *server, endpoint, id, None, left)
            .await
            .map_err(not_enlisted)?;
    }
    let enlisted = node.enlist(id, None).await;
    enlisted.map_err(|_| InitError::AlreadyInitialised)?;
    Ok(id)
}

/// Asks an empty server to store its cluster ID. `history` identifies the cluster's last restore from a
/// backup, and is `None` for a new cluster.
pub(super) async fn enlist_peer(
    node: &Node,
    server: u64,
    endpoint: &str,
    cluster: ClusterId,
    history: Option<u64>,
    deadline: Duration,
) -> Result<(), String> {
    let client = node.peers().client(endpoint, Lane::Request);
    let mut client = client.map_err(|error| error.to_string())?;
    let message = v1::EnlistRequest {
        cluster_id: Bytes::copy_from_slice(&cluster.0.to_be_bytes()),
        history,
    };
    let request = node.peers().addressed(server, deadline, message);
    match tokio::time::timeout(deadline, client.enlist(request)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_elapsed) => Err("no response".to_owned()),
    }
}

fn unknown(reason: impl ToString) -> InitError {
    let reason = reason.to_string();
    InitError::Unknown { reason }
}

fn bad(reason: String) -> InitError {
    InitError::BadServers { reason }
}

fn check(here: u64, servers: &BTreeMap<u64, String>) -> Result<(), InitError> {
    if servers.is_empty() {
        return Err(bad("the list is empty".to_owned()));
    }
    if servers.contains_key(&0) {
        return Err(bad("server IDs start at 1".to_owned()));
    }
    if !servers.contains_key(&here) {
        return Err(bad(format!("the list must include this server ({here})")));
    }
    let mut seen = BTreeSet::new();
    for (id, endpoint) in servers {
        if !seen.insert(endpoint) {
            return Err(bad(format!(
                "endpoint {endpoint} of server {id} is listed twice"
            )));
        }
        let valid = endpoint.parse::<annulus_ring::Endpoint>();
        valid.map_err(|error| bad(format!("endpoint of server {id}: {error}")))?;
    }
    Ok(())
}

/// Commits the cluster ID. If several are proposed, the first wins and every caller receives it.
async fn commit_cluster_id(
    node: &Node,
    id: Option<ClusterId>,
    until: Instant,
) -> Result<ClusterId, InitError> {
    let mut random = runtime::generator();
    let request = Request {
        request_id: Some(RequestId(random.random())),
        command: Command::Init {
            cluster_id: id.unwrap_or_else(|| ClusterId(random.random())),
        },
    };
    let left = || until.saturating_duration_since(Instant::now());
    let named = node.propose(request, left()).await;
    named.map_err(|error| match error {
        ProposeError::Fatal { reason } => InitError::Fatal { reason },
        error => unknown(error),
    })?;
    node.linearize(left()).await.map_err(unknown)?;
    let named = node.shared().read(|state, _| state.cluster_id);
    named.ok_or_else(|| unknown("the cluster ID is not applied yet"))
}
