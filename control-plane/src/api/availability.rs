//! Counts the slots that are affected by failed members.

use std::collections::BTreeSet;

use annulus_membership::{Reports, RingState, outages};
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
    pub(crate) fn of(ring: &RingState, reports: Option<&Reports>, now_ms: u64) -> Self {
        let mut affected = Self::by_committed_liveness(ring);
        if let Some(reports) = reports.filter(|_| ring.founded) {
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
        let down: BTreeSet<Handle> = ring
            .members
            .values()
            .filter(|member| member.availability == Availability::Down)
            .map(|member| member.handle)
            .collect();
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
