//! The slots that take no writes, and whether a failover will restore them.

use std::collections::BTreeMap;

use annulus_ring::{NodeId, Slot};

use super::steps::failover;
use crate::{
    health::fleet::{Fleet, OutageCause},
    model::RingState,
    reports::Reports,
};

/// Slots of one owner that take no writes for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The reason.
    pub cause: OutageCause,
    /// The owner.
    pub node: NodeId,
    /// The affected slots, in order.
    pub slots: Vec<Slot>,
    /// A failover or rollback is under way or will start, and has not failed repeatedly.
    pub recoverable: bool,
}

/// The slots that take no writes because of a fault, by owner and cause. It leaves out the bounded
/// pauses of handovers and conversions. O(slots x rf) while any member has a fault.
#[must_use]
pub fn outages(ring: &RingState, reports: &Reports, now_ms: u64) -> Vec<Outage> {
    let fleet = Fleet::of(ring, reports, now_ms);
    if !ring.founded || fleet.is_healthy() {
        return Vec::new();
    }
    let takeovers = failover::takeovers(ring, reports, &fleet);
    let planned = takeovers
        .by_pair
        .values()
        .chain(takeovers.by_promotion.values())
        .flatten();
    let mut recovers = vec![false; ring.slots.slot_count()];
    let later = takeovers
        .after_rollback
        .iter()
        .chain(&takeovers.awaiting_handover);
    for slot in planned.chain(later) {
        recovers[slot.index()] = true;
    }
    let mut groups: BTreeMap<_, Vec<Slot>> = BTreeMap::new();
    for slot in ring.slots.slots() {
        if let Some((owner, cause)) = fleet.fault(slot) {
            let node = &owner.member.node_id;
            // Reports do not show every reason why a replica cannot seal, such as an unproven directory.
            let recoverable = (recovers[slot.index()] || reports.batches.contains(slot))
                && !reports.batches.is_unsealed(node, slot);
            let key = (node, cause, recoverable);
            groups.entry(key).or_default().push(slot);
        }
    }
    let outage = |((node, cause, recoverable), slots): ((&NodeId, _, _), _)| Outage {
        cause,
        node: node.clone(),
        slots,
        recoverable,
    };
    groups.into_iter().map(outage).collect()
}
