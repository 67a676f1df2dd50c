//! Recreating slots that have no surviving replica, empty, on live members.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Handle, RingName, SlotChange};

use super::{Decision, start};
use crate::{
    model::{Event, EvidenceFault, NodeEvidence, Rejection, RingState},
    rules::{removal, target::SetConstraints},
};

pub(super) fn decide(
    name: &RingName,
    ring: &RingState,
    base_layout_epoch: Epoch,
    lists: &[SlotChange],
    evidence: &[NodeEvidence],
) -> Result<Decision, Rejection> {
    start::may_start(name, ring)?;
    let named = lists.iter().map(|change| change.slot);
    if base_layout_epoch != ring.layout_epoch
        || lists.is_empty()
        || !named.eq(removal::recreatable(ring))
    {
        return Err(Rejection::StaleTarget);
    }
    let acked = acked(ring, evidence)?;
    // Ignore pins: a pinned node is dead or never held the slot. A later transition satisfies them.
    let whole = SetConstraints::over(&removal::live_candidates(ring), ring.config.replication.rf);
    for SlotChange { slot, to } in lists {
        whole.check(to).map_err(|reason| Rejection::BadTarget {
            slot: *slot,
            reason,
        })?;
        // A node that has not acknowledged the slot's last change could mistake old data for the new
        // replica.
        let wanted = ring.last_changes[slot.index()];
        let late = |handle: &&Handle| acked.get(*handle).is_none_or(|acked| *acked < wanted);
        if let Some(member) = to
            .iter()
            .find(late)
            .and_then(|handle| ring.by_handle(*handle))
        {
            let reason = EvidenceFault::Epoch {
                node: member.node_id.clone(),
                found: acked.get(&member.handle).copied().unwrap_or_default(),
                wanted,
            };
            return Err(Rejection::Evidence { reason });
        }
    }
    let lists = lists.to_vec();
    Ok(vec![Event::BegunEmpty { lists }].into())
}

/// Each member's acknowledged epoch, after checking that it comes from the current incarnation.
fn acked(
    ring: &RingState,
    evidence: &[NodeEvidence],
) -> Result<BTreeMap<Handle, Epoch>, Rejection> {
    let reported = evidence
        .iter()
        .map(|reported| match ring.members.get(&reported.node) {
            Some(member) if member.incarnation == reported.incarnation => {
                Ok((member.handle, reported.acked_epoch))
            }
            Some(_) | None => {
                let reason = EvidenceFault::Incarnation(reported.node.clone());
                Err(Rejection::Evidence { reason })
            }
        });
    reported.collect()
}
