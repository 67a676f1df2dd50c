//! Finds the nodes that hold the slots of an outage, so that a remedy names no others.

use std::collections::{BTreeMap, BTreeSet};

use annulus_client::{AdminClient, admin::Read};
use annulus_membership::condition::Code;
use annulus_ring::{Epoch, Slot, Snapshot, Step};
use futures::future::join_all;

use super::{conditions, current_rings, ring_name};
use crate::{
    input::slots,
    output::views::{ClusterView, ConditionView, NodeView, RingView},
};

/// Snapshots by ring name.
pub type Snapshots = BTreeMap<String, Snapshot>;

/// The outages that no failover or rollback will end.
pub fn blocked(ring: &RingView) -> Vec<&ConditionView> {
    let outages =
        conditions(ring).filter(|(code, condition)| code.is_outage() && !condition.recoverable);
    outages.map(|(_, condition)| condition).collect()
}

/// Downloads the snapshot of each ring that has blocked slots and a node that is down. Skips those that fail.
pub async fn snapshots(admin: &AdminClient, cluster: &ClusterView) -> Snapshots {
    let mut downloads = Vec::new();
    for ring in current_rings(cluster) {
        if ring.nodes.iter().any(|node| node.down) && !blocked(ring).is_empty() {
            downloads.push(async move {
                let (name, epoch) = (ring_name(ring).ok()?, Some(Epoch(ring.epoch.0)));
                let snapshot = admin
                    .snapshot(&name, epoch, Read::Linearizable)
                    .await
                    .ok()?;
                Some((ring.ring.clone(), snapshot))
            });
        }
    }
    join_all(downloads).await.into_iter().flatten().collect()
}

/// The nodes that may hold any slot. A node's count of replicas covers only one side of a transition.
pub fn of_ring(ring: &RingView) -> Vec<&NodeView> {
    let may_hold = |node: &&NodeView| {
        let is_drained = ring.condition(Code::DrainedNodeDown, &node.node).is_some();
        node.replica_ranges > 0 || ring.transition.is_some() && !is_drained
    };
    ring.nodes.iter().filter(may_hold).collect()
}

/// The replicas of the slots that `outages` list, or [`of_ring`] if those are unknown.
pub fn of_outages<'a>(
    ring: &'a RingView,
    snapshot: Option<&Snapshot>,
    outages: &[&ConditionView],
) -> Vec<&'a NodeView> {
    let lists = outages
        .iter()
        .filter_map(|outage| slots::parse(&outage.slots).ok());
    let spans = Vec::from_iter(lists.flat_map(|list| list.0));
    let Some(snapshot) = snapshot.filter(|_| !spans.is_empty()) else {
        return of_ring(ring);
    };
    let last = snapshot.layout.slots.slot_count() as u32 - 1;
    let mut handles = BTreeSet::new();
    for slot in spans
        .iter()
        .flat_map(|span| span.first..=span.last.min(last))
    {
        let sets = snapshot.sets(Slot(slot));
        handles.extend(sets.old.iter().copied());
        // Incoming replicas count toward no quorum before this step.
        if sets.step >= Some(Step::Joint) {
            handles.extend(sets.new.iter().copied());
        }
    }
    let members = handles
        .into_iter()
        .filter_map(|handle| snapshot.member_by_handle(handle));
    let names = BTreeSet::from_iter(members.map(|member| member.node_id.as_str()));
    ring.nodes
        .iter()
        .filter(|node| names.contains(node.node.as_str()))
        .collect()
}
