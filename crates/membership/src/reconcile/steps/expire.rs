//! Forgets nodes that registered, never became members and went away.

use annulus_ring::NodeId;

use crate::{
    model::{Change, RingCommand, RingState},
    reports::Reports,
};

/// How long a node that never was a member may be disconnected before it is forgotten, in ms of one
/// leader's clock.
pub const FORGET_AFTER_MS: u64 = 60 * 60 * 1000;

/// The command that forgets one expired node. Its process can return: it holds no data, so its handshake
/// registers it again.
pub(super) fn next_step(ring: &RingState, reports: &Reports, now_ms: u64) -> Option<RingCommand> {
    let (node, _) = reports.departed.iter().find(|&(node, since_ms)| {
        let report = reports.node(node);
        // The node may have connected and left again between two refreshes.
        let since_ms = report.map_or(*since_ms, |report| report.heard_ms.max(*since_ms));
        now_ms.saturating_sub(since_ms) >= FORGET_AFTER_MS
            && report.is_none_or(|report| report.empty)
            && !ring.joins(node)
            && !is_planned(ring, node)
            && never_was_member(ring, node)
    })?;
    Some(RingCommand::Forget { node: node.clone() })
}

fn names(change: &Change, node: &NodeId) -> bool {
    change.node() == Some(node) || change.joiner() == Some(node)
}

fn is_planned(ring: &RingState, node: &NodeId) -> bool {
    let mut changes = ring.plans.values().flat_map(|plan| &plan.changes);
    changes.any(|change| names(change, node))
}

/// Whether no directory of this registered non-member can hold ring data. The record of such a directory
/// must stay, because it decides the response if that directory's process returns.
fn never_was_member(ring: &RingState, node: &NodeId) -> bool {
    // Leaving the ring ends a registration, so the current directory never was a member's.
    let entry = ring.roster.get(node);
    if entry.is_some_and(|entry| entry.births.len() == 1) {
        return true;
    }
    // An earlier directory was either replaced before a join, or a member's. Only a complete history of
    // changes tells which. A zone's drain does not name its nodes.
    let is_complete =
        ring.ancestors.is_empty() && ring.changes.len() as u64 + 1 == ring.next_change.0;
    let concerns =
        |change: &Change| names(change, node) || matches!(change, Change::DrainZone { .. });
    is_complete && !ring.changes.values().any(|record| concerns(&record.change))
}
