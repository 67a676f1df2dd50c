//! Which slots can take writes, by the health of their replicas.

use std::{collections::BTreeMap, ops::Deref};

use annulus_ring::{Handle, NodeId, Quorums, RangeSets, Slot, Step};

use super::{Fault, Health, LivenessState, Purpose};
use crate::{decide::needed, model::RingState, reports::Reports};

/// Why a slot takes no writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutageCause {
    /// The owner is unresponsive or unreachable, or its store is down.
    OwnerDown,
    /// A write to the owner's disk has lasted for the down time.
    OwnerDiskStalled,
    /// The owner's disk is full. It still serves reads.
    OwnerDiskFull,
    /// The owner's replica is old or missing.
    OwnerDataOld,
    /// Enough replicas run, but the owner cannot call them.
    OwnerCutOff,
    /// The owner runs, but too few replicas do, or have disk space.
    NoWriteQuorum,
}

/// A member's health, with the verdicts that are asked for once per slot.
pub(crate) struct Replica<'a> {
    health: Health<'a>,
    pub liveness: LivenessState,
    stores: bool,
    fences: bool,
    stalled: bool,
    /// Whether it serves nothing, whatever its disk does.
    absent: bool,
}

impl<'a> Deref for Replica<'a> {
    type Target = Health<'a>;

    fn deref(&self) -> &Health<'a> {
        &self.health
    }
}

impl<'a> Replica<'a> {
    fn of(health: Health<'a>) -> Self {
        Self {
            health,
            liveness: health.liveness(),
            stores: health.allows(Purpose::Storing),
            fences: health.allows(Purpose::Fencing),
            stalled: health.has(Fault::DiskStalled),
            absent: health.has(Fault::NotServing),
        }
    }

    /// Whether the member is connected, and its replica of `slot` has every write that it acknowledged.
    pub(crate) fn can_fence(&self, slot: Slot) -> bool {
        self.fences && self.is_trusted(slot)
    }

    /// Whether it can be the successor in a failover of `slot`.
    pub(crate) fn can_take_over(&self, slot: Slot) -> bool {
        self.can_fence(slot) && !self.has(Fault::MarkedDown)
    }

    /// Whether all its slots fail over.
    pub(crate) fn has_failed(&self) -> bool {
        self.has(Fault::MarkedDown) && self.liveness == LivenessState::Down
    }
}

/// All members of a ring at one moment.
pub(crate) struct Fleet<'a> {
    ring: &'a RingState,
    quorums: Quorums,
    replicas: BTreeMap<Handle, Replica<'a>>,
}

impl<'a> Fleet<'a> {
    /// Assesses every member from its report. O(members).
    pub(crate) fn of(ring: &'a RingState, reports: &'a Reports, now_ms: u64) -> Self {
        let replica = |member| Replica::of(reports.health(ring, member).at(now_ms));
        let members = ring.members.values();
        Self {
            ring,
            quorums: ring.quorums(),
            replicas: members
                .map(|member| (member.handle, replica(member)))
                .collect(),
        }
    }

    pub(crate) fn get(&self, handle: Handle) -> Option<&Replica<'a>> {
        self.replicas.get(&handle)
    }

    /// The owner that the switch gives a slot of a plain cache ring, if that is not its old owner.
    pub(crate) fn next_cache_owner(&self, sets: RangeSets<'_>) -> Option<&Replica<'a>> {
        let config = &self.ring.config;
        let next = sets
            .new
            .first()
            .filter(|next| sets.old.first() != Some(next))?;
        self.get(*next)
            .filter(|_| config.capabilities().recovers_lost_servers)
    }

    /// Whether no member has a fault, so that no slot needs to be examined.
    pub(crate) fn is_healthy(&self) -> bool {
        self.replicas.values().all(|replica| {
            replica.stores && !replica.has(Fault::UntrustedReplicas) && !replica.has(Fault::CutOff)
        })
    }

    fn has_quorum(
        &self,
        slot: Slot,
        sets: RangeSets<'_>,
        counts: impl Fn(&Replica<'_>) -> bool,
    ) -> bool {
        self.has_working_quorum(sets, |replica| !replica.lacks(slot) && counts(replica))
    }

    fn has_working_quorum(
        &self,
        sets: RangeSets<'_>,
        counts: impl Fn(&Replica<'_>) -> bool,
    ) -> bool {
        let counts = |handle: &&Handle| {
            self.get(**handle)
                .is_some_and(|replica| replica.stores && counts(replica))
        };
        // Cache clients write to the replicas themselves and skip those that are down. But a store that
        // replicates, such as `kv`, needs its quorums on a cache ring too, and reports failed calls.
        let owner = sets.owner().and_then(|owner| self.get(owner));
        let replicates = owner.is_some_and(|owner| owner.has(Fault::LastCallFailed));
        (!self.ring.capabilities().writes_to_quorum && !replicates)
            || sets
                .groups(self.quorums)
                .iter()
                .all(|group| group.list.iter().filter(counts).count() >= group.need)
    }

    /// Whether enough replicas work to acknowledge a write.
    pub(crate) fn is_writable(&self, slot: Slot) -> bool {
        self.has_quorum(slot, self.ring.sets(slot), |_| true)
    }

    /// Whether `owner` would reach a write quorum. One failed call is enough to exclude a peer.
    pub(crate) fn reaches_quorum(&self, slot: Slot, sets: RangeSets<'_>, owner: Handle) -> bool {
        let caller = self.get(owner);
        // An owner that lacks its replica opens an empty one as soon as it is replaced.
        let replaced = sets.owner().filter(|present| *present != owner);
        let stores = |peer: &Replica<'_>| !peer.lacks(slot) || Some(peer.member.handle) == replaced;
        // An owner stores each write before it replicates it.
        caller.is_none_or(|replica| !replica.has(Fault::DiskFull))
            && self.has_working_quorum(sets, |peer| {
                stores(peer)
                    && caller.is_none_or(|replica| !replica.fails_to_call(&peer.member.node_id))
            })
    }

    /// The owner of `slot` and the reason, if the slot takes no writes.
    pub(crate) fn fault(&self, slot: Slot) -> Option<(&Replica<'a>, OutageCause)> {
        let sets = self.ring.sets(slot);
        let owner = self.get(sets.owner()?)?;
        let is_reached = |peer: &Replica<'_>| !owner.is_cut_off_from(&peer.member.node_id);
        let cause = if owner.stalled {
            OutageCause::OwnerDiskStalled
        } else if owner.awaits_repair(slot) {
            OutageCause::OwnerDataOld
        } else if owner.absent {
            OutageCause::OwnerDown
        } else if owner.has(Fault::DiskFull) {
            OutageCause::OwnerDiskFull
        } else if self.has_quorum(slot, sets, is_reached) {
            return None;
        } else if self.is_writable(slot) {
            OutageCause::OwnerCutOff
        } else {
            OutageCause::NoWriteQuorum
        };
        Some((owner, cause))
    }

    /// The recovering members of slots that have too few other replicas up to fence an owner.
    /// Their hold-down would delay a failover, or make a forced removal give up their data.
    pub(crate) fn needed_early(&self) -> Vec<NodeId> {
        let is_recovering = |replica: &&Replica<'_>| replica.liveness == LivenessState::Recovering;
        if self.is_healthy()
            || !self
                .replicas
                .values()
                .any(|replica| is_recovering(&replica))
        {
            return Vec::new();
        }
        let mut nodes = BTreeMap::new();
        for slot in self.ring.slots.slots() {
            let list = self.ring.slots.list(slot);
            let replicas = || list.iter().filter_map(|handle| self.get(*handle));
            let recovering = replicas().filter(is_recovering);
            if recovering.clone().next().is_none() {
                continue;
            }
            let faulty = self.fault(slot).map(|(owner, _)| owner.member.handle);
            let up = replicas().filter(|replica| {
                replica.liveness < LivenessState::Down
                    && replica.can_fence(slot)
                    && Some(replica.member.handle) != faulty
            });
            let degraded = faulty.is_some() || replicas().any(|replica| !replica.stores);
            if degraded && up.count() < needed(self.ring, self.quorums.old.w, slot) {
                let able = recovering.filter(|replica| replica.can_fence(slot));
                nodes.extend(able.map(|replica| (replica.member.handle, &replica.member.node_id)));
            }
        }
        nodes.into_values().cloned().collect()
    }
}

/// A member whose absence keeps the transition from entering the joint step, and the slots that the
/// step would stop: their old replica sets have a write quorum, and their new ones do not. On a
/// cache ring, also the slots that would pass from a working owner to an absent one.
#[must_use]
pub fn joint_blocker(
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
) -> Option<(NodeId, Vec<Slot>)> {
    let transition = ring
        .transition
        .as_ref()
        .filter(|transition| transition.step <= Step::Joint)?;
    let fleet = Fleet::of(ring, reports, now_ms);
    // A member that is disconnected or suspect may be dead already.
    let is_doubtful = |replica: &Replica<'_>| {
        replica.has(Fault::NotConnected) || replica.liveness == LivenessState::Suspect
    };
    let is_present =
        |replica: &Replica<'_>| transition.step == Step::Joint || !is_doubtful(replica);
    let is_absent = |replica: &&Replica<'_>| !(replica.stores && is_present(replica));
    fleet.replicas.values().find(is_absent)?;
    let stops = |slot: &Slot| {
        let sets = ring.sets(*slot);
        let joint = RangeSets {
            step: Some(Step::Joint),
            ..sets
        };
        let owner = sets.old.first().and_then(|owner| fleet.get(*owner));
        // In the joint step the old owner still serves, so a restart would only discard the warm-up.
        let loses_owner = transition.step < Step::Joint
            && owner.is_some_and(|replica| !is_absent(&replica))
            && fleet
                .next_cache_owner(sets)
                .is_some_and(|replica| is_absent(&replica));
        loses_owner
            || (fleet.has_quorum(*slot, RangeSets::steady(sets.old), is_present)
                && !fleet.has_quorum(*slot, joint, is_present))
    };
    let slots: Vec<Slot> = transition.target.keys().copied().filter(stops).collect();
    let new = slots.iter().flat_map(|slot| ring.sets(*slot).new);
    let absent = new
        .filter_map(|handle| fleet.get(*handle))
        .find(is_absent)?;
    Some((absent.member.node_id.clone(), slots))
}
