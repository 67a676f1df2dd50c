//! Counts the slots that are affected by failed members.

use std::collections::BTreeSet;

use annulus_membership::{LONG_FENCE_MS, Reports, RingState, outages};
use annulus_ring::{Availability, Handle};

#[derive(Debug, Default)]
pub(crate) struct AffectedSlots {
    /// Slots with a replica that is marked down.
    pub(crate) degraded: u32,
    /// Slots that accept no writes.
    pub(crate) unavailable: u32,
}

impl AffectedSlots {
    /// Counts in O(slots x rf). `reports` is `None` on a follower, which can only estimate.
    pub(crate) fn of(
        ring: &RingState,
        reports: Option<&Reports>,
        now_ms: u64,
        wall_ms: u64,
    ) -> Self {
        let mut affected = Self::by_committed_liveness(ring);
        if ring.capabilities().has_movers {
            affected.unavailable = external_outage(ring, reports, now_ms, wall_ms);
        } else if let Some(reports) = reports.filter(|_| ring.founded) {
            let outages = outages(ring, reports, now_ms);
            let slots: usize = outages.iter().map(|outage| outage.slots.len()).sum();
            affected.unavailable = u32::try_from(slots).unwrap_or(u32::MAX);
        }
        affected
    }

    fn by_committed_liveness(ring: &RingState) -> Self {
        let mut affected = Self::default();
        if !ring.founded {
            return affected;
        }
        let down = marked_down(ring);
        let live = |replicas: &[Handle]| replicas.iter().filter(|one| !down.contains(one)).count();
        let quorums = ring.quorums();
        for slot in ring.slots.slots() {
            let sets = ring.sets(slot);
            let has_owner = sets.owner().is_some_and(|owner| !down.contains(&owner));
            let has_quorum = sets
                .groups(quorums)
                .iter()
                .all(|group| live(group.list) >= group.need);
            affected.degraded += u32::from(live(sets.read_set()) < sets.read_set().len());
            affected.unavailable += u32::from(!(has_owner && has_quorum));
        }
        affected
    }
}

fn marked_down(ring: &RingState) -> BTreeSet<Handle> {
    ring.members
        .values()
        .filter(|member| member.availability == Availability::Down)
        .map(|member| member.handle)
        .collect()
}

/// Counts the slots that stay fenced, whose owner is down or unreachable, or that lack a write quorum.
fn external_outage(ring: &RingState, reports: Option<&Reports>, now_ms: u64, wall_ms: u64) -> u32 {
    let moves = ring.external.moves.values();
    let fenced = moves.filter(|one| one.fenced_ms(wall_ms) >= Some(LONG_FENCE_MS));
    let mut slots = BTreeSet::from_iter(fenced.flat_map(|one| &one.slots).copied());
    slots.extend(ring.slots_without_quorum());
    if let Some(reports) = reports {
        let unreachable = reports.movers.probes.unreachable_owners(ring, now_ms);
        slots.extend(unreachable.flat_map(|owner| owner.slots));
    }
    let down = marked_down(ring);
    slots.extend(ring.slots.slots().filter(|slot| {
        let owner = ring.slots.list(*slot).first();
        owner.is_some_and(|owner| down.contains(owner))
    }));
    super::count(slots.len())
}
