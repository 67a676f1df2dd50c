//! The cost of a repartition, estimated from the nodes' reports.

use annulus_ring::NodeId;

use crate::{
    model::RingState,
    reports::{NodeReport, Reports, current},
};

/// One member's share, in bytes of keys and values. `None` means that a report is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCost {
    /// The member.
    pub node: NodeId,
    /// The bytes that its live replicas hold.
    pub held: Option<u64>,
    /// The bytes that it receives.
    pub incoming: Option<u64>,
    /// The free bytes on its disk.
    pub free: Option<u64>,
    /// The part of them that incoming copies may use.
    pub room: Option<u64>,
    /// How long receiving takes, in ms, if the node limits its copy rate.
    pub duration_ms: Option<u64>,
}

/// Estimates every member's share. A new hash spreads the data evenly over the slots.
#[must_use]
pub fn costs(ring: &RingState, reports: &Reports) -> Vec<NodeCost> {
    let held = |node: &NodeId| Some(current(ring, reports, node)?.held?.bytes);
    let total: Option<u128> = ring
        .members
        .keys()
        .map(|node| held(node).map(u128::from))
        .sum();
    let shares = ring.shares();
    let replicas: u128 = shares.values().map(|share| u128::from(share.0)).sum();
    let cost = |(node, (slots, _)): (NodeId, (u32, u32))| {
        let report = current(ring, reports, &node);
        let incoming = total.map(|total| total * u128::from(slots) / replicas.max(1));
        let rate = report.map_or(0, |report| report.copy_bytes_per_second);
        let duration_ms = incoming.and_then(|bytes| (bytes * 1000).checked_div(rate.into()));
        let narrow = |value: u128| u64::try_from(value).unwrap_or(u64::MAX);
        NodeCost {
            held: held(&node),
            incoming: incoming.map(narrow),
            free: report.and_then(NodeReport::free),
            room: report.and_then(NodeReport::room),
            duration_ms: duration_ms.map(narrow),
            node,
        }
    };
    shares.into_iter().map(cost).collect()
}

/// The connected members whose agents support repartitioning, sorted.
#[must_use]
pub fn capable(ring: &RingState, reports: &Reports) -> Vec<NodeId> {
    let declared = |node: &&NodeId| {
        current(ring, reports, node).is_some_and(|report| report.linked && report.can_repartition)
    };
    ring.members.keys().filter(declared).cloned().collect()
}
