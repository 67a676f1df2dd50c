//! Checks that the leader, other nodes and this host can reach each member.

use std::{collections::BTreeSet, io};

use annulus_membership::condition::Code;
use futures::{StreamExt, stream};
use tokio::{net::TcpStream, time::timeout};

use super::{
    current_rings,
    external::UnreachableOwner,
    is_declared_dead,
    judged::{self, Advice},
    report::{Check, CheckedMember, Reach},
    stopped_node,
};
use crate::{
    admin::survey::PROBE_LIMIT,
    output::views::{ClusterView, ConditionView, Liveness, NodeState, NodeView, RingView},
};

pub const NAME: &str = "reachability";
const CONCURRENT_PROBES: usize = 128;

/// Leaves the unreachable owners of external rings to the caller, because their findings need snapshots.
pub async fn check(cluster: &ClusterView, probe: bool) -> (Check, Vec<UnreachableOwner<'_>>) {
    let stale = !cluster.freshness.linearizable;
    if stale && (cluster.rings.is_empty() || !probe) {
        return (Check::skipped(NAME, "needs a leader"), Vec::new());
    }
    let mut check = Check::new(NAME, "");
    let mut probes = Vec::new();
    for ring in current_rings(cluster) {
        if !stale {
            judged::report(&mut check, ring, |code, condition| {
                advice(ring, code, condition)
            });
        }
        for node in &ring.nodes {
            if !node.member || node.state == NodeState::Removed {
                continue;
            }
            // Only the leader judges liveness, and no remedy for a node works without it.
            let reach = if stale {
                Reach::Unknown
            } else {
                reported_reach(ring, node)
            };
            if probe && matches!(reach, Reach::Up | Reach::Unknown) {
                probes.push((ring, node, check.members.len()));
            }
            check.members.push(CheckedMember {
                ring: ring.ring.clone(),
                node: node.node.clone(),
                reach,
            });
        }
    }
    let probes: Vec<_> = probes
        .into_iter()
        .map(|(ring, node, at)| async move { (ring, node, at, connect(&node.endpoint).await) })
        .collect();
    let results: Vec<_> = stream::iter(probes)
        .buffered(CONCURRENT_PROBES)
        .collect()
        .await;
    let answers = results.iter().filter(|(.., result)| result.is_ok());
    let reached = BTreeSet::from_iter(answers.map(|(ring, ..)| ring.ring.clone()));
    let mut owners = Vec::new();
    for (ring, node, at, result) in results {
        check.members[at].reach = match result {
            Err(_) => Reach::Unreachable,
            Ok(()) if node.unactivated => Reach::Unknown,
            Ok(()) => Reach::Up,
        };
        let Err(error) = result else { continue };
        let message = format!(
            "this host cannot connect to {} at {}: {error}",
            node.node, node.endpoint
        );
        if ring.is_external() && node.owned_ranges > 0 && !stale {
            let is_outage =
                error.kind() == io::ErrorKind::ConnectionRefused || reached.contains(&ring.ring);
            owners.push(UnreachableOwner {
                ring,
                node,
                message,
                is_outage,
            });
            continue;
        }
        let remedy = "check its process, its --advertise address and the firewall; pass --no-probe if \
                      this host is not meant to reach data nodes";
        let remedy = match stale {
            _ if ring.is_external() => {
                "check its store, its declared address and the firewall; pass --no-probe if this host \
                 is not meant to reach the stores"
            }
            true => {
                "if it has stopped and was not declared dead, start it on its own directory and address; \
                     pass --no-probe if this host is not meant to reach data nodes"
            }
            false => remedy,
        };
        check.warn("node_unreachable", Some(&ring.ring), message, remedy);
    }
    let count = |reach| {
        check
            .members
            .iter()
            .filter(|member| member.reach == reach)
            .count()
    };
    let [up, maintained, unknown] = [Reach::Up, Reach::Maintenance, Reach::Unknown].map(count);
    let members = check.members.len();
    check.summary = format!("{up} of {members} members up and reachable");
    if unknown > 0 {
        check.summary += &format!(", {unknown} unknown because not probed or not activated");
    }
    if maintained > 0 {
        check.summary += &format!(", {maintained} in maintenance");
    }
    if stale {
        check.summary = format!("{up} of {members} members reachable (last known membership)");
    }
    if probe && cluster.rings.iter().any(|ring| ring.external.is_some()) {
        check.summary += "; external stores are probed only for an open port";
    }
    (check, owners)
}

/// What the leader knows, before this host's probe.
fn reported_reach(ring: &RingView, node: &NodeView) -> Reach {
    if node.maintenance_left_ms.is_some() {
        Reach::Maintenance
    } else if !is_up(node) {
        Reach::Down
    } else if ring.condition(Code::OwnerUnreachable, &node.node).is_some() {
        Reach::Unreachable
    } else if ring.is_external() && (node.unactivated || node.store_reached != Some(true)) {
        Reach::Unknown
    } else {
        Reach::Up
    }
}

/// Opens a TCP connection and sends nothing, so that it needs no role on the node.
async fn connect(endpoint: &str) -> io::Result<()> {
    timeout(PROBE_LIMIT, TcpStream::connect(endpoint))
        .await?
        .map(drop)
}

fn is_up(node: &NodeView) -> bool {
    let is_live = (node.word.as_ref()).map_or(!node.down, |liveness| *liveness == Liveness::Up);
    is_live && !node.is_presumed_up
}

fn advice(ring: &RingView, code: Code, one: &ConditionView) -> Advice {
    let name = one.node.as_deref().unwrap_or_default();
    let node = ring.nodes.iter().find(|node| node.node == name);
    let connect_nodes = || {
        Advice::new("let the nodes connect to every endpoint in `annulus node list RING`")
            .with_code("peer_unreachable")
    };
    match (code, node) {
        (Code::NodeUnreachable, _) => {
            connect_nodes().with_message(format!("no peer can reach {name}: {}", one.message))
        }
        (Code::PeerUnreachable | Code::ReplicationFailing, _) => connect_nodes(),
        (Code::OwnerUnreachable, _) => super::external::unreachable_from_movers(name),
        (Code::NodeRefused, _) => {
            Advice::new("follow the message; the node keeps trying to connect")
        }
        (Code::DiskStalled, _) => Advice::new(
            "check the disk and the kernel log; if the disk has failed, stop the node and see \
             `annulus node replace --help`",
        ),
        (Code::NodeProblem | Code::ProblemReported, _) => {
            let advice = Advice::new(
                "follow the message, or check its log and the store or service behind it",
            )
            .with_code("node_problem");
            match node.and_then(|node| node.problem.as_ref()) {
                Some(problem) => advice.with_message(format!("{name} reports: {problem}")),
                None => advice,
            }
        }
        (Code::DataLoss, _) if ring.hash_tags => Advice::new(format!(
            "a tag in those slots may hold part of a transaction; see docs/kv/operate.md#restore-only-some-tags, then run \
             `annulus node clear-damage RING {name}`"
        )),
        (Code::DataLoss, _) => Advice::new(format!(
            "write the data of those slots again, or see docs/kv/operate.md#restore-only-the-lost-keys; then run \
             `annulus node clear-damage RING {name}`"
        )),
        (Code::NodeNoHeartbeat, _) => {
            Advice::new("retry; if this persists, check its process and network")
        }
        (Code::NodeDown, Some(node)) if ring.is_external() => {
            super::external::member_down(ring, node)
        }
        (Code::NodeDown | Code::NodeSuspect | Code::NodeRecovering, Some(node)) => {
            let liveness = node.word.as_ref().unwrap_or(&Liveness::Down);
            let (endpoint, heard) = (&node.endpoint, node.heard());
            Advice::new(liveness_remedy(ring, code, node)).with_message(format!(
                "{name} at {endpoint} is {liveness}, last heartbeat {heard}"
            ))
        }
        _ => Advice::default(),
    }
}

fn liveness_remedy(ring: &RingView, code: Code, node: &NodeView) -> String {
    let name = &node.node;
    match code {
        Code::NodeSuspect => "check its process, load and network".to_owned(),
        Code::NodeRecovering => format!(
            "wait for it to catch up and pass its hold-down period; see `annulus node show RING {name}`"
        ),
        _ if is_declared_dead(ring, node) => {
            "it was declared dead, so leave it stopped; `annulus status RING` shows its removal"
                .to_owned()
        }
        _ if node.is_running => format!(
            "its process is running; resolve the other findings about it, or see `annulus node show RING {name}`"
        ),
        _ => stopped_node::remedy(ring, node),
    }
}
