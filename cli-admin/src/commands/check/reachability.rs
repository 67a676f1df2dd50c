//! Checks that the leader, other nodes and this host can reach each member.

use std::{collections::BTreeSet, io};

use annulus_membership::condition::Code;
use futures::{StreamExt, stream};
use tokio::{net::TcpStream, time::timeout};

use super::{
    conditions, current_rings,
    external::UnreachableOwner,
    is_declared_dead, is_presumed_up, is_running,
    report::{Check, Status},
    stopped_node,
};
use crate::{
    admin::survey::PROBE_LIMIT,
    output::views::{ClusterView, NodeView, RingView},
};

const NAME: &str = "reachability";
const CONCURRENT_PROBES: usize = 128;

/// Leaves the unreachable owners of external rings to the caller, because their findings need snapshots.
pub async fn check(cluster: &ClusterView, probe: bool) -> (Check, Vec<UnreachableOwner<'_>>) {
    let stale = !cluster.freshness.linearizable;
    if stale && (cluster.rings.is_empty() || !probe) {
        return (Check::skipped(NAME, "needs a leader"), Vec::new());
    }
    let mut check = Check::new(NAME, "");
    let (mut members, mut maintained, mut up) = (0, 0, 0);
    let mut probes = Vec::new();
    for ring in current_rings(cluster) {
        if !stale {
            peers(&mut check, ring);
        }
        for node in &ring.nodes {
            if !node.member || node.state == "removed" {
                continue;
            }
            members += 1;
            if stale {
                // Only the leader judges liveness, and no remedy for a node works without it.
                up += 1;
                probes.push((ring, node));
                continue;
            }
            if let Some(refused) = ring.condition(Code::NodeRefused, &node.node) {
                let remedy = "follow the message; the node keeps trying to connect";
                check.warn("node_refused", Some(&ring.ring), &refused.message, remedy);
            }
            if node.maintenance_left_ms.is_some() {
                maintained += 1;
                // Maintenance excuses a stopped store only if other members own its slots.
                if node.owned_ranges > 0 && is_running(ring, node) {
                    problem(&mut check, ring, node);
                }
                data_loss(&mut check, ring, node);
            } else if liveness(&mut check, ring, node) {
                up += 1;
                if probe {
                    probes.push((ring, node));
                }
            }
        }
    }
    let probes = probes.into_iter();
    let probes = Vec::from_iter(
        probes.map(|(ring, node)| async move { (ring, node, connect(&node.endpoint).await) }),
    );
    let results: Vec<_> = stream::iter(probes)
        .buffered(CONCURRENT_PROBES)
        .collect()
        .await;
    let answers = results.iter().filter(|(.., result)| result.is_ok());
    let reached = BTreeSet::from_iter(answers.map(|(ring, ..)| ring.ring.clone()));
    let mut owners = Vec::new();
    for (ring, node, result) in results {
        let Err(error) = result else { continue };
        up -= 1;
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
    check.summary = format!("{up} of {members} members up and reachable");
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

/// Opens a TCP connection and sends nothing, so that it needs no role on the node.
async fn connect(endpoint: &str) -> io::Result<()> {
    timeout(PROBE_LIMIT, TcpStream::connect(endpoint))
        .await?
        .map(drop)
}

/// Records the problem that a member reports about its disk, store or service.
fn problem(check: &mut Check, ring: &RingView, node: &NodeView) {
    let stalled = conditions(ring).find(|(code, condition)| {
        *code == Code::DiskStalled && condition.node.as_ref() == Some(&node.node)
    });
    let (name, ring) = (&node.node, Some(ring.ring.as_str()));
    if let Some((_, condition)) = stalled {
        let remedy = "check the disk and the kernel log; if the disk has failed, stop the node and see \
                      `annulus node replace --help`";
        check.warn("disk_stalled", ring, &condition.message, remedy);
    } else if let Some(problem) = &node.problem {
        let message = format!("{name} reports: {problem}");
        let remedy = "follow the message, or check its log and the store or service behind it";
        check.warn("node_problem", ring, message, remedy);
    }
}

fn data_loss(check: &mut Check, ring: &RingView, node: &NodeView) {
    let (name, ring) = (&node.node, Some(ring.ring.as_str()));
    if let Some(loss) = &node.data_loss {
        let remedy = format!(
            "write the data of those slots again, for example with `annulus kv import RING FILE`, then run \
             `annulus node clear-damage RING {name}`"
        );
        let message = format!("{name} may have lost acknowledged writes: {loss}");
        check.add(Status::Critical, "data_loss", ring, message, remedy);
    }
}

/// Records findings about a member's liveness, disk and reported problems. Returns whether it is up.
fn liveness(check: &mut Check, ring: &RingView, node: &NodeView) -> bool {
    if ring.is_external() {
        return super::external::availability(check, ring, node);
    }
    problem(check, ring, node);
    data_loss(check, ring, node);
    let running = is_running(ring, node);
    let view = ring;
    let (name, ring) = (&node.node, Some(view.ring.as_str()));
    if is_presumed_up(node) {
        let message = format!(
            "{name} at {} has sent no heartbeat to the current leader",
            node.endpoint
        );
        let remedy = "retry; if this persists, check its process and network";
        check.warn("node_no_heartbeat", ring, message, remedy);
        return false;
    }
    let state = node
        .word
        .as_deref()
        .unwrap_or(if node.down { "down" } else { "up" });
    let (code, remedy) = match state {
        "up" => return true,
        "down" if is_declared_dead(view, node) => (
            "node_down",
            "it was declared dead, so leave it stopped; `annulus status RING` shows its removal"
                .to_owned(),
        ),
        "suspect" => (
            "node_suspect",
            "check its process, load and network".to_owned(),
        ),
        "recovering" => (
            "node_recovering",
            format!(
                "wait for it to catch up and pass its hold-down period; see `annulus node show RING {name}`"
            ),
        ),
        _ if running => (
            "node_down",
            format!(
                "its process is running; resolve the other findings about it, or see \
                 `annulus node show RING {name}`"
            ),
        ),
        _ => ("node_down", stopped_node::remedy(view, node)),
    };
    let message = format!(
        "{name} at {} is {state}, last heartbeat {}",
        node.endpoint,
        node.heard()
    );
    check.warn(code, ring, message, remedy);
    false
}

fn peers(check: &mut Check, ring: &RingView) {
    for (code, condition) in conditions(ring) {
        let message = match (code, &condition.node) {
            (Code::NodeUnreachable, Some(node)) => {
                format!("no peer can reach {node}: {}", condition.message)
            }
            (Code::PeerUnreachable | Code::ReplicationFailing, _) => condition.message.clone(),
            _ => continue,
        };
        let remedy = "let the nodes connect to every endpoint in `annulus node list RING`";
        check.warn("peer_unreachable", Some(&ring.ring), message, remedy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::ConditionView;

    #[tokio::test]
    async fn no_removal_or_rebuild_is_advised_without_a_leader() {
        let closed = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let node = NodeView {
            endpoint: closed.local_addr().expect("an address").to_string(),
            member: true,
            down: true,
            replica_ranges: 8,
            ..NodeView::default()
        };
        drop(closed);
        let mut cluster = ClusterView::default();
        cluster.rings.push(RingView {
            rf: 3,
            nodes: vec![node],
            ..RingView::default()
        });
        let (check, _) = check(&cluster, true).await;
        assert_eq!(check.codes(), ["node_unreachable"]);
        assert!(!format!("{check:?}").contains("annulus node"), "{check:?}");
    }

    #[tokio::test]
    async fn maintenance_hides_neither_data_loss_nor_an_owners_problem() {
        for (owned_ranges, codes) in [(0, &["data_loss"][..]), (1, &["node_problem", "data_loss"])]
        {
            let node = NodeView {
                member: true,
                owned_ranges,
                linked: Some(true),
                heard_ms_ago: Some(10.into()),
                maintenance_left_ms: Some(60_000.into()),
                problem: Some("connection refused".to_owned()),
                data_loss: Some("slot 7".to_owned()),
                ..NodeView::default()
            };
            let mut cluster = ClusterView::default();
            cluster.rings.push(RingView {
                nodes: vec![node],
                ..RingView::default()
            });
            cluster.freshness.linearizable = true;
            assert_eq!(check(&cluster, false).await.0.codes(), codes);
        }
    }

    #[test]
    fn stalled_disk_is_reported_without_advising_removal_of_the_running_node() {
        let node = NodeView {
            node: "n1".to_owned(),
            down: true,
            linked: Some(true),
            heard_ms_ago: Some(10.into()),
            ..NodeView::default()
        };
        let ring = RingView {
            conditions: vec![ConditionView {
                code: Code::DiskStalled.as_str().to_owned(),
                node: Some("n1".to_owned()),
                message: "/data/n1".to_owned(),
                ..ConditionView::default()
            }],
            ..RingView::default()
        };
        let mut check = Check::new(NAME, "");
        assert!(!liveness(&mut check, &ring, &node));
        assert_eq!(check.codes(), ["disk_stalled", "node_down"]);
        let shown = format!("{check:?}");
        assert!(
            shown.contains("/data/n1") && !shown.contains("--dead"),
            "{shown}"
        );
    }
}
