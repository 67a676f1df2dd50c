//! Counts the slots that are affected by failed members.

use std::collections::BTreeSet;

use annulus_membership::RingState;
use annulus_ring::{Availability, Handle};

/// Based on committed liveness, so every server gives the same answer.
#[derive(Debug, Default)]
pub(crate) struct AffectedSlots {
    /// A replica is down.
    pub(crate) degraded: u32,
    /// There is no live owner or no write quorum.
    pub(crate) unavailable: u32,
}

impl AffectedSlots {
    /// O(slots).
    pub(crate) fn of(ring: &RingState) -> Self {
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
