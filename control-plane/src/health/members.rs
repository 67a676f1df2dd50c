//! What a member's status says about its process.

use annulus_membership::{SUSPECT_MS, condition::Code};
use annulus_proto::v1::{Availability, MemberState, NodeStatus, RingStatus};

use super::has;
use crate::names::Liveness;

/// The members that have not left.
pub(super) fn current(ring: &RingStatus) -> impl Iterator<Item = &NodeStatus> {
    ring.nodes
        .iter()
        .filter(|node| node.member && node.state() != MemberState::Removed)
}

pub(super) fn liveness(node: &NodeStatus) -> Liveness {
    match &node.word {
        Some(name) => Liveness::of(name),
        None if node.availability() == Availability::Down => Liveness::Down,
        None => Liveness::Up,
    }
}

/// Whether a member is shown as up although the current leader has had no heartbeat from it. A new leader assumes that
/// members are up until their down time has passed.
#[must_use]
pub fn is_presumed_up(node: &NodeStatus) -> bool {
    node.word.as_deref().map(Liveness::of) == Some(Liveness::Up)
        && node.heard_ms_ago.is_none()
        && node.state() != MemberState::Removed
}

/// Whether a member sends heartbeats or handshakes, even if it is still marked down. Restarting such a node would only
/// lengthen the wait before it is marked up.
#[must_use]
pub fn is_running(ring: &RingStatus, node: &NodeStatus) -> bool {
    let suspect_ms = ring.suspect_ms.unwrap_or(SUSPECT_MS);
    node.recovering_left_ms.is_some()
        || has(ring, Code::NodeRefused, &node.node_id)
        || node.linked == Some(true) && node.heard_ms_ago.is_some_and(|ms| ms < suspect_ms)
}

/// Whether a member has handed over its slots and is stopped for maintenance. Only a leader that reports readiness leaves
/// such a member out of its quorums.
#[must_use]
pub fn is_away(node: &NodeStatus) -> bool {
    node.linked == Some(false)
        && node.ready.is_some()
        && node.availability() != Availability::Down
        && node.maintenance_left_ms.is_some()
        && node.owned_ranges == 0
        && node.replica_ranges > 0
}

/// Whether a fault of the member's store is expected. Maintenance excuses one only if other members own the slots.
pub(super) fn is_excused(ring: &RingStatus, node: &NodeStatus) -> bool {
    node.maintenance_left_ms.is_some() && !(node.owned_ranges > 0 && is_running(ring, node))
}
