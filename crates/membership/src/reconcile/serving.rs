//! Which slots can take writes, judged from the nodes' reports. Failover, rebalancing, transitions
//! and status all use this one judgment.

use std::collections::BTreeMap;

use annulus_ring::{Availability, Handle, Member, NodeId, Quorums, RangeSets, Slot, Step};

use crate::{
    decide::needed,
    health::LivenessState,
    model::RingState,
    reconcile::steps::failover,
    reports::{NodeReport, Reports, Severity, current},
};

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

/// Slots of one owner that take no writes for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The reason.
    pub cause: OutageCause,
    /// The owner.
    pub node: NodeId,
    /// The affected slots, in order.
    pub slots: Vec<Slot>,
    /// A failover or rollback is under way or will start.
    pub recoverable: bool,
}

/// One member's ability to serve.
pub(crate) struct Replica<'a> {
    pub member: &'a Member,
    pub report: Option<&'a NodeReport>,
    pub liveness: LivenessState,
    stalled: bool,
    /// Whether it serves nothing although it is not marked down: it is stopped for maintenance, or its
    /// service on an exclusive ring is failing or waits for a lease.
    absent: bool,
}

impl Replica<'_> {
    /// Whether the member can store writes.
    fn works(&self) -> bool {
        self.liveness != LivenessState::Down && !self.absent && !self.stalled && !self.is_full()
    }

    /// Whether its disk is too full to take writes.
    pub(crate) fn is_full(&self) -> bool {
        self.report.is_some_and(|report| report.full)
    }

    /// Whether it rejects writes to `slot` for lack of a replica. Reports list missing and old
    /// replicas together, so an old one counts as missing while any is.
    fn lacks(&self, slot: Slot) -> bool {
        (self.report).is_some_and(|report| report.unheld > 0 && report.untrusted.contains(&slot))
    }

    /// Whether the member is connected, and its replica of `slot` has every write that it acknowledged.
    pub(crate) fn can_fence(&self, slot: Slot) -> bool {
        let running = self.member.availability == Availability::Up
            || self.liveness == LivenessState::Recovering;
        running && (self.report).is_some_and(|report| report.linked && report.is_trusted(slot))
    }
}

/// All members of a ring at one moment.
pub(crate) struct Fleet<'a> {
    ring: &'a RingState,
    quorums: Quorums,
    now_ms: u64,
    replicas: BTreeMap<Handle, Replica<'a>>,
}

impl<'a> Fleet<'a> {
    /// Assesses every member from its report. O(members).
    pub(crate) fn of(ring: &'a RingState, reports: &'a Reports, now_ms: u64) -> Self {
        let replica = |member: &'a Member| Replica {
            member,
            report: current(ring, reports, &member.node_id),
            liveness: reports.liveness_of(member, now_ms),
            absent: reports.is_absent(&member.node_id)
                || (ring.config.exclusive
                    && reports
                        .problem(&member.node_id)
                        .is_some_and(|one| one.severity != Severity::Warning)),
            stalled: reports.stalled_ms(&member.node_id, now_ms)
                >= Some(ring.config.liveness.down_ms),
        };
        let members = ring.members.values();
        Self {
            ring,
            quorums: ring.quorums(),
            now_ms,
            replicas: members.map(|one| (one.handle, replica(one))).collect(),
        }
    }

    pub(crate) fn get(&self, handle: Handle) -> Option<&Replica<'a>> {
        self.replicas.get(&handle)
    }

    /// Whether no member has a fault, so that no slot needs to be examined.
    pub(crate) fn is_healthy(&self) -> bool {
        let sound = |report: &NodeReport| report.untrusted.is_empty() && report.cut_off.is_empty();
        (self.replicas.values()).all(|one| one.works() && one.report.is_none_or(sound))
    }

    fn has_quorum(
        &self,
        slot: Slot,
        sets: RangeSets<'_>,
        counts: impl Fn(&Replica<'_>) -> bool,
    ) -> bool {
        self.has_working_quorum(sets, |one| !one.lacks(slot) && counts(one))
    }

    fn has_working_quorum(
        &self,
        sets: RangeSets<'_>,
        counts: impl Fn(&Replica<'_>) -> bool,
    ) -> bool {
        let counts = |handle: &&Handle| {
            self.get(**handle)
                .is_some_and(|one| one.works() && counts(one))
        };
        // Cache clients write to the replicas themselves and skip those that are down. But a store that
        // replicates, such as `kv`, needs its quorums on a cache ring too, and reports failed calls.
        let owner = sets.owner().and_then(|owner| self.get(owner)?.report);
        let replicates = owner.is_some_and(|report| !report.failing.is_empty());
        (self.ring.config.is_cache() && !replicates)
            || (sets.groups(self.quorums).iter())
                .all(|group| group.list.iter().filter(counts).count() >= group.need)
    }

    /// Whether enough replicas work to acknowledge a write.
    pub(crate) fn is_writable(&self, slot: Slot) -> bool {
        self.has_quorum(slot, self.ring.sets(slot), |_| true)
    }

    /// Whether `owner` would reach a write quorum. One failed call is enough to exclude a peer.
    pub(crate) fn reaches_quorum(&self, slot: Slot, sets: RangeSets<'_>, owner: Handle) -> bool {
        let report = self.get(owner).and_then(|one| one.report);
        // An owner that lacks its replica opens an empty one as soon as it is replaced.
        let replaced = sets.owner().filter(|present| *present != owner);
        let stores = |peer: &Replica<'_>| !peer.lacks(slot) || Some(peer.member.handle) == replaced;
        // An owner stores each write before it replicates it.
        report.is_none_or(|report| !report.full)
            && self.has_working_quorum(sets, |peer| {
                stores(peer)
                    && report.is_none_or(|one| !one.failing.contains_key(&peer.member.node_id))
            })
    }

    /// Whether `owner` became full so recently that planned handovers may still move its slots. They do
    /// not run on a paused ring, for example, so a failover follows after the suspect time.
    pub(crate) fn is_newly_full(&self, owner: &Replica<'_>) -> bool {
        let since_ms = owner.report.and_then(|report| report.full_since_ms);
        let suspect_ms = self.ring.config.liveness.suspect_ms;
        since_ms.is_some_and(|since_ms| self.now_ms.saturating_sub(since_ms) < suspect_ms)
    }

    /// The owner of `slot` and the reason, if the slot takes no writes.
    pub(crate) fn fault(&self, slot: Slot) -> Option<(&Replica<'a>, OutageCause)> {
        let sets = self.ring.sets(slot);
        let owner = self.get(sets.owner()?)?;
        let reported = |fault: &dyn Fn(&NodeReport) -> bool| owner.report.is_some_and(fault);
        let is_reached =
            |peer: &Replica<'_>| !reported(&|report| report.cut_off.contains(&peer.member.node_id));
        let cause = if owner.stalled {
            OutageCause::OwnerDiskStalled
        } else if reported(&|report| report.linked && report.untrusted.contains(&slot)) {
            OutageCause::OwnerDataOld
        } else if owner.liveness == LivenessState::Down || owner.absent {
            OutageCause::OwnerDown
        } else if owner.is_full() {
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
        let is_recovering = |one: &&Replica<'_>| one.liveness == LivenessState::Recovering;
        if self.is_healthy() || !self.replicas.values().any(|one| is_recovering(&one)) {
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
            let up = replicas().filter(|one| {
                one.liveness < LivenessState::Down
                    && one.can_fence(slot)
                    && Some(one.member.handle) != faulty
            });
            let degraded = faulty.is_some() || replicas().any(|one| !one.works());
            if degraded && up.count() < needed(self.ring, self.quorums.old.w, slot) {
                let able = recovering.filter(|one| one.can_fence(slot));
                nodes.extend(able.map(|one| (one.member.handle, &one.member.node_id)));
            }
        }
        nodes.into_values().cloned().collect()
    }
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
    let planned = takeovers.by_pair.values().flatten();
    let mut recovers = vec![false; ring.slots.slot_count()];
    let later = (takeovers.after_rollback.iter()).chain(&takeovers.awaiting_handover);
    for slot in planned.chain(later) {
        recovers[slot.index()] = true;
    }
    let mut groups: BTreeMap<_, Vec<Slot>> = BTreeMap::new();
    for slot in ring.slots.slots() {
        if let Some((owner, cause)) = fleet.fault(slot) {
            let recoverable = recovers[slot.index()] || reports.batches.contains(slot);
            let key = (&owner.member.node_id, cause, recoverable);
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

/// A member whose absence keeps the transition from entering the joint step, and the slots that the
/// step would stop: their old replica sets have a write quorum, and their new ones do not.
#[must_use]
pub fn joint_blocker(
    ring: &RingState,
    reports: &Reports,
    now_ms: u64,
) -> Option<(NodeId, Vec<Slot>)> {
    let transition = (ring.transition.as_ref()).filter(|one| one.step <= Step::Joint)?;
    let fleet = Fleet::of(ring, reports, now_ms);
    // A member that is disconnected or suspect may be dead already.
    let is_present = |one: &Replica<'_>| {
        let excused = transition.step == Step::Joint;
        excused
            || (one.liveness != LivenessState::Suspect && one.report.is_some_and(|one| one.linked))
    };
    let is_absent = |one: &&Replica<'_>| !(one.works() && is_present(one));
    fleet.replicas.values().find(is_absent)?;
    let stops = |slot: &Slot| {
        let sets = ring.sets(*slot);
        let joint = RangeSets {
            step: Some(Step::Joint),
            ..sets
        };
        fleet.has_quorum(*slot, RangeSets::steady(sets.old), is_present)
            && !fleet.has_quorum(*slot, joint, is_present)
    };
    let slots: Vec<Slot> = transition.target.keys().copied().filter(stops).collect();
    let new = slots.iter().flat_map(|slot| ring.sets(*slot).new);
    let absent = new
        .filter_map(|handle| fleet.get(*handle))
        .find(is_absent)?;
    Some((absent.member.node_id.clone(), slots))
}
