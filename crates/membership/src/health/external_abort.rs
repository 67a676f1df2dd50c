//! Whether the abort of an external ring's change would rely on a member that is marked down.

use std::collections::BTreeMap;

use annulus_ring::{Handle, List, NodeId, Slot};

use crate::{
    decide,
    model::{Change, ChangeId, ChangePhase, Rejection, RingState},
    rules::{chain::without, fold},
};

/// Checks that the abort neither keeps replicas on a member that has died while it was leaving, nor drains a
/// joiner toward a dead member. If a member is down, it computes a placement, which takes up to a second on the
/// largest rings.
pub(super) fn check(ring: &RingState, change: ChangeId) -> Result<(), Rejection> {
    if !ring.members.keys().any(|node| ring.is_down(node)) {
        return Ok(());
    }
    let mut replicas = kept_by_leavers(ring, change);
    let receivers = drained_onto(ring, change).unwrap_or_default();
    // A forced removal can be withdrawn, as long as no replica moves back to its member.
    replicas.retain(|node, _| !ring.is_force_removed(node) || receivers.contains(node));
    for node in receivers {
        *replicas.entry(node).or_default() += 1;
    }
    match replicas.into_iter().find(|(node, _)| ring.is_down(node)) {
        None => Ok(()),
        Some((node, ranges)) => Err(Rejection::RestoresDeadNode {
            node,
            change,
            ranges,
        }),
    }
}

/// How many replicas the members that `change` empties have yet to give up.
fn kept_by_leavers(ring: &RingState, change: ChangeId) -> BTreeMap<NodeId, usize> {
    let mut kept = BTreeMap::new();
    let (Some(record), Some(transition)) = (ring.changes.get(&change), &ring.transition) else {
        return kept;
    };
    if !matches!(record.phase, ChangePhase::Running(_)) {
        return kept;
    }
    let leaves = |node: &NodeId| match &record.change {
        Change::DrainZone { zone, .. } => ring.members[node].zone == *zone,
        other => other.vacates() == Some(node),
    };
    let outgoing = |(slot, goal): (&Slot, &List)| without(ring.slots.list(*slot), goal);
    for member in transition.target.iter().flat_map(outgoing) {
        if let Some(node) = ring.node_of(member).filter(leaves) {
            *kept.entry(node).or_default() += 1;
        }
    }
    kept
}

/// The receiver of each replica, if the abort queues the drain of a joiner that already holds slots.
fn drained_onto(ring: &RingState, change: ChangeId) -> Option<Vec<NodeId>> {
    let joiner = ring.handle(ring.changes.get(&change)?.change.joiner()?)?;
    let after = ring.after_abort(&decide::abort_external(ring, change).ok()?.events);
    if after.next_change == ring.next_change {
        return None;
    }
    let target = fold::fold(&after).target(&after).ok()?;
    let mut receivers: Vec<Handle> = Vec::new();
    for moved in &target {
        let old = after.slots.list(moved.slot);
        if old.contains(&joiner) {
            receivers.extend(without(&moved.to, old));
        }
    }
    Some(
        receivers
            .into_iter()
            .filter_map(|member| after.node_of(member))
            .collect(),
    )
}
