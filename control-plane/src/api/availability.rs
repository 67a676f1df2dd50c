//! Counts the slots that are affected by failed members.

use std::collections::BTreeSet;

use annulus_membership::{LONG_FENCE_MS, outages};
use annulus_ring::{Availability, Handle, Slot};

use crate::context::view::RingView;

#[derive(Debug, Default)]
pub(crate) struct AffectedSlots {
    /// Slots with a replica that is marked down.
    pub(crate) degraded: u32,
    /// Slots that accept no writes.
    pub(crate) unavailable: u32,
}

impl AffectedSlots {
    /// A follower has no reports, so it can only estimate. Once the view's totals are known, this walks the slots only
    /// while an agent has a fault.
    pub(crate) fn of(view: &RingView, now_ms: u64, wall_ms: u64) -> Self {
        let ring = view.ring();
        if !ring.founded {
            return Self::default();
        }
        let unavailable = match view.reports() {
            _ if ring.capabilities().has_movers => external_outage(view, now_ms, wall_ms),
            Some(reports) => {
                let outages = outages(ring, reports, now_ms);
                super::count(outages.iter().map(|outage| outage.slots.len()).sum())
            }
            None => view.totals.unwritable(ring),
        };
        Self {
            degraded: view.totals.degraded(ring),
            unavailable,
        }
    }
}

/// Counts the slots that stay fenced, whose owner is down or unreachable, or that lack a write quorum.
fn external_outage(view: &RingView, now_ms: u64, wall_ms: u64) -> u32 {
    let (ring, totals) = (view.ring(), &*view.totals);
    let members = ring.members.values();
    let down = members.filter(|member| member.availability == Availability::Down);
    let mut absent: BTreeSet<Handle> = down.map(|member| member.handle).collect();
    if let Some(reports) = view.reports() {
        let probes = &reports.movers.probes;
        let unreachable = probes.unreachable_owners(ring, totals, now_ms);
        absent.extend(unreachable.map(|owner| owner.member.handle));
    }
    let without_quorum = totals.without_quorum(ring);
    let ownerless = absent
        .iter()
        .map(|owner| totals.owned(ring, *owner).with_quorum);
    let is_counted = |slot: Slot| {
        let owner = ring.slots.list(slot).first();
        without_quorum.contains(slot) || owner.is_some_and(|owner| absent.contains(owner))
    };
    let moves = ring.external.moves.values();
    let fenced = moves.filter(|running| running.fenced_ms(wall_ms) >= Some(LONG_FENCE_MS));
    let fenced: BTreeSet<&Slot> = fenced
        .flat_map(|running| &running.slots)
        .filter(|slot| !is_counted(**slot))
        .collect();
    super::count(without_quorum.count() + ownerless.sum::<usize>() + fenced.len())
}
