//! Checks that peers can reach each node's advertised address. The results are kept only in the leader's
//! memory.
//!
//! One peer, the witness, probes a healthy node. After a failure the other peers take turns. A
//! failure is *confirmed* if the witness then reached a third node, which shows that it can dial out.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Endpoint, NodeId};

use crate::model::{DOWN_MS, Liveness};

/// Time between probes of a healthy node, in ms.
const HEALTHY_MS: u64 = 2_000;
/// Time between rounds of probes for a new or failing node, in ms.
const RETRY_MS: u64 = 1_000;
/// How many peers probe a new or failing node in each round.
const RETRY_WITNESSES: usize = 3;
/// Once a peer that can dial other nodes has failed to reach a node, all peers probe it within this many
/// rounds.
const ROUNDS_TO_ASK_ALL_PEERS: usize = 6;
/// The most probes queued for one agent to run.
const MAX_QUEUED: usize = 16;

/// A node and its advertised address.
pub type Address = (NodeId, Endpoint);

/// A probe for an agent to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The node to dial.
    pub target: Address,
    /// A reachable node to dial if that fails.
    pub control: Option<Address>,
}

/// A failed probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeFailure {
    /// The error, for operators.
    pub reason: String,
    /// Whether the probing agent then reached another node, which shows that it can dial out.
    pub confirmed: bool,
}

/// Probe schedule and results for the agents of one ring that support probing.
#[derive(Clone, Debug, Default)]
pub struct Probes {
    pub(crate) liveness: Liveness,
    targets: BTreeMap<NodeId, Target>,
    /// The live agents whose probe results count, sorted.
    witnesses: Vec<NodeId>,
    queued: BTreeMap<NodeId, Vec<Probe>>,
    /// When to schedule next. Zero until newly connected agents have been considered.
    next_ms: u64,
}

#[derive(Clone, Debug)]
struct Target {
    endpoint: Endpoint,
    /// The next round of probes starts with this peer, or the one that follows it.
    cursor: NodeId,
    deadline_ms: u64,
    reached: bool,
    outage: Option<Outage>,
}

/// Failures since the last success.
#[derive(Clone, Debug, Default)]
struct Outage {
    reason: String,
    /// The times of the first and latest failure by a peer that could reach other nodes.
    confirmed_ms: Option<(u64, u64)>,
    /// The peers whose probes have failed since the first time in `confirmed_ms`.
    failed: BTreeSet<NodeId>,
    down: bool,
}

impl Target {
    fn is_healthy(&self) -> bool {
        self.reached && self.outage.is_none()
    }

    /// Decides whether the node is down, and picks the peers that probe it next.
    fn round<'a>(
        &mut self,
        node: &NodeId,
        witnesses: &'a [NodeId],
        down_ms: u64,
    ) -> Vec<&'a NodeId> {
        let peers = starting_at(witnesses, &self.cursor).filter(|peer| *peer != node);
        if self.is_healthy() {
            return peers.take(1).collect();
        }
        if let Some(outage) = self.outage.as_mut().filter(|outage| !outage.down)
            && let Some((first, latest)) = outage.confirmed_ms
        {
            let width = RETRY_WITNESSES.max(witnesses.len().div_ceil(ROUNDS_TO_ASK_ALL_PEERS));
            let untried = peers.clone().filter(|peer| !outage.failed.contains(*peer));
            let untried: Vec<_> = untried.take(width).collect();
            if !untried.is_empty() {
                return untried;
            }
            outage.down = latest.saturating_sub(first) >= down_ms;
        }
        peers.take(RETRY_WITNESSES).collect()
    }
}

fn starting_at<'a>(
    sorted: &'a [NodeId],
    first: &NodeId,
) -> impl Iterator<Item = &'a NodeId> + Clone + use<'a> {
    let (before, after) = sorted.split_at(sorted.partition_point(|node| node < first));
    after.iter().chain(before)
}

impl Probes {
    /// An agent connected. `endpoint` is `None` if it does not support probing. Results for an
    /// unchanged address are kept, so reconnecting does not hide an outage.
    pub fn connected(&mut self, node: &NodeId, endpoint: Option<&Endpoint>) {
        self.next_ms = 0;
        let known = self.targets.remove(node);
        let Some(endpoint) = endpoint else { return };
        let known = known.filter(|known| known.endpoint == *endpoint);
        let target = known.unwrap_or_else(|| Target {
            endpoint: endpoint.clone(),
            cursor: node.clone(),
            deadline_ms: 0,
            reached: false,
            outage: None,
        });
        self.targets.insert(node.clone(), target);
    }

    /// Drops the results of the nodes for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.targets.retain(|node, _| keep(node));
    }

    /// Takes the probes queued for an agent.
    pub fn take(&mut self, witness: &NodeId) -> Vec<Probe> {
        self.queued.remove(witness).unwrap_or_default()
    }

    /// Records a result. Returns whether it verified an address that was new or failing.
    pub fn record(
        &mut self,
        witness: &NodeId,
        (node, endpoint): &Address,
        result: Result<(), ProbeFailure>,
        now_ms: u64,
    ) -> bool {
        let target = self.targets.get_mut(node);
        let Some(target) = target.filter(|target| target.endpoint == *endpoint) else {
            return false;
        };
        let was_healthy = target.is_healthy();
        let Err(failure) = result else {
            target.reached = true;
            target.outage = None;
            if !was_healthy {
                target.cursor = witness.clone();
            }
            return !was_healthy;
        };
        if was_healthy && target.cursor != *witness {
            // A late result from a round in which another peer reached the node.
            return false;
        }
        let outage = target.outage.get_or_insert_default();
        // Keep the message stable while different peers probe in turn.
        if outage.reason.is_empty() || !outage.reason.ends_with(&failure.reason) {
            outage.reason = format!("{witness}: {}", failure.reason);
        }
        if failure.confirmed {
            // An isolated failure long ago does not count toward the down time.
            let recent = |(_, latest): &(u64, u64)| now_ms.saturating_sub(*latest) < DOWN_MS;
            let run = outage.confirmed_ms.filter(recent);
            outage.confirmed_ms = Some((run.map_or(now_ms, |(first, _)| first), now_ms));
        }
        if outage.confirmed_ms.is_some() {
            outage.failed.insert(witness.clone());
        }
        false
    }

    /// Queues the probes whose time has come. O(nodes x log nodes) a few times a second while healthy.
    pub(crate) fn schedule(
        &mut self,
        is_live: impl Fn(&NodeId) -> bool,
        may_witness: impl Fn(&NodeId) -> bool,
        now_ms: u64,
    ) {
        if now_ms < self.next_ms {
            return;
        }
        self.next_ms = now_ms + RETRY_MS / 4;
        let live = self.targets.iter().filter(|(node, _)| is_live(node));
        let live = live.filter(|(node, _)| may_witness(node));
        self.witnesses = live.clone().map(|(node, _)| node.clone()).collect();
        let healthy = live.filter(|(_, target)| target.is_healthy());
        let healthy: Vec<_> = healthy.map(|(node, _)| node.clone()).collect();
        self.queued.retain(|node, _| is_live(node));
        let mut to_send = Vec::new();
        for (node, target) in &mut self.targets {
            if !is_live(node) {
                // Ignore probe failures of a node that has stopped; missed heartbeats will mark it down.
                target.outage.take_if(|outage| !outage.down);
            } else if now_ms >= target.deadline_ms {
                let round = target.round(node, &self.witnesses, self.liveness.down_ms);
                let Some(last) = round.last() else {
                    target.outage = None;
                    continue;
                };
                target.cursor = (*last).clone();
                let pause = if target.is_healthy() {
                    HEALTHY_MS
                } else {
                    RETRY_MS
                };
                target.deadline_ms = now_ms + pause;
                to_send.extend(round.into_iter().map(|witness| (witness, node.clone())));
            }
        }
        let address = |node: &NodeId| (node.clone(), self.targets[node].endpoint.clone());
        for (witness, node) in to_send {
            let queue = self.queued.entry(witness.clone()).or_default();
            if queue.len() < MAX_QUEUED && queue.iter().all(|probe| probe.target.0 != node) {
                let is_third = |other: &&NodeId| *other != witness && **other != node;
                queue.push(Probe {
                    target: address(&node),
                    control: starting_at(&healthy, witness).find(is_third).map(address),
                });
            }
        }
    }

    /// Whether every live peer has failed to reach the node, over at least the down time.
    pub(crate) fn is_down(&self, node: &NodeId) -> bool {
        let outage = self
            .targets
            .get(node)
            .and_then(|target| target.outage.as_ref());
        outage.is_some_and(|outage| outage.down)
    }

    pub(crate) fn unreachable(&self, node: &NodeId) -> Option<String> {
        let target = self.targets.get(node)?;
        let (endpoint, reason) = (&target.endpoint, &target.outage.as_ref()?.reason);
        Some(format!(
            "waiting for a peer to reach {node} at {endpoint} ({reason}); check its advertised \
             address and the firewall"
        ))
    }

    pub(crate) fn unverified(&self, node: &NodeId) -> Option<String> {
        let target = self
            .targets
            .get(node)
            .filter(|target| !target.is_healthy())?;
        let has_witness = self.next_ms == 0 || self.witnesses.iter().any(|peer| peer != node);
        let pending = || format!("waiting for a peer to reach {node} at {}", target.endpoint);
        has_witness.then(|| self.unreachable(node).unwrap_or_else(pending))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fleet {
        probes: Probes,
        nodes: Vec<NodeId>,
        now_ms: u64,
    }

    impl Fleet {
        fn new(size: usize) -> Self {
            let name = |index| NodeId::new(format!("n{index:04}")).unwrap();
            let nodes: Vec<_> = (0..size).map(name).collect();
            let mut probes = Probes::default();
            for node in &nodes {
                probes.connected(node, Some(&Endpoint::new(format!("{node}:1")).unwrap()));
            }
            let mut fleet = Self {
                probes,
                nodes,
                now_ms: 0,
            };
            fleet.run(2, |_, _| true);
            fleet
        }

        /// Returns the number of probes that the busiest node ran.
        fn run(&mut self, seconds: u64, reaches: impl Fn(usize, usize) -> bool) -> usize {
            let mut counts = vec![0; self.nodes.len()];
            for _ in 0..seconds {
                self.now_ms += 1_000;
                self.probes.schedule(|_| true, |_| true, self.now_ms);
                for (from, witness) in self.nodes.iter().enumerate() {
                    let dial =
                        |to: &Address| reaches(from, self.nodes.binary_search(&to.0).unwrap());
                    for probe in self.probes.take(witness) {
                        counts[from] += 1;
                        let result = dial(&probe.target).then_some(()).ok_or(ProbeFailure {
                            reason: "refused".to_owned(),
                            confirmed: probe.control.as_ref().is_some_and(dial),
                        });
                        self.probes
                            .record(witness, &probe.target, result, self.now_ms);
                    }
                }
            }
            counts.into_iter().max().unwrap()
        }

        fn down(&self) -> usize {
            self.nodes
                .iter()
                .filter(|node| self.probes.is_down(node))
                .count()
        }
    }

    #[test]
    fn reachability_probes_per_node_stay_few_in_a_healthy_ring_of_1000_nodes() {
        assert!((5..=15).contains(&Fleet::new(1_000).run(10, |_, _| true)));
    }

    #[test]
    fn an_unreachable_node_is_marked_down_after_a_timeout_and_up_once_a_probe_succeeds() {
        for size in [3, 1_000] {
            let mut fleet = Fleet::new(size);
            fleet.run(10, |_, to| to != 1);
            assert_eq!(fleet.down(), 0);
            fleet.run(4, |_, to| to != 1);
            assert!(fleet.down() == 1 && fleet.probes.is_down(&fleet.nodes[1]));
            fleet.run(1, |_, _| true);
            assert_eq!(fleet.down(), 0);
        }
    }

    #[test]
    fn one_peer_that_reaches_a_node_keeps_it_up() {
        let mut fleet = Fleet::new(100);
        for _ in 0..30 {
            fleet.run(1, |from, to| to != 1 || from == 0);
            assert_eq!(fleet.down(), 0);
        }
        assert_eq!(fleet.probes.unverified(&fleet.nodes[1]), None);
    }

    #[test]
    fn nodes_that_cannot_dial_out_mark_no_peer_down() {
        for (size, blocked) in [(2, 1), (5, 1), (5, 4), (5, 5)] {
            let mut fleet = Fleet::new(size);
            fleet.run(30, |from, _| from >= blocked);
            assert_eq!(fleet.down(), 0, "{blocked} of {size}");
        }
    }

    #[test]
    fn a_new_address_needs_a_probe_unless_no_peer_supports_probing() {
        let mut fleet = Fleet::new(2);
        let moved = Endpoint::new("moved:1").unwrap();
        fleet.probes.connected(&fleet.nodes[0], Some(&moved));
        assert!(
            fleet
                .probes
                .unverified(&fleet.nodes[0])
                .unwrap()
                .contains("moved:1")
        );
        fleet.probes.connected(&fleet.nodes[1], None);
        assert_eq!(fleet.run(1, |_, _| false), 0);
        assert!(
            fleet
                .nodes
                .iter()
                .all(|node| fleet.probes.unverified(node).is_none())
        );
    }
}
