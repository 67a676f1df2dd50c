//! The nodes' reports to the leader. They are kept in its memory and never enter the log.
//!
//! A node persists every fact before it reports it, and opens every control stream with a full report. A
//! new leader therefore needs nothing from its predecessor's memory.

mod detector;
mod intake;
mod node;
mod refusals;
mod restarts;

use std::collections::BTreeMap;

use annulus_ring::{Availability, Epoch, Member, MemberState, NodeId, SessionId};

use self::detector::DownRecord;
pub use self::detector::{DOWN_MS, HOLD_DOWN_MAX_MS, HOLD_DOWN_MS, LivenessState, SUSPECT_MS};
pub use self::node::{Digest, Held, MoveProgress, NodeReport, ReplicaProgress, Report, SlotReport};
pub use super::probes::{Address, Probe, ProbeFailure, Probes};
pub use super::problems::{Problem, Severity};
use crate::{
    BatchId, ChangeId, Liveness, RingState, State, assignments::Assignments, batches::Batches,
    steps::current,
};

/// What the leader keeps in memory about one ring's nodes. Its size is bounded by the number of
/// registered nodes and by slots x rf.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    nodes: BTreeMap<NodeId, NodeReport>,
    pub(crate) batches: Batches,
    pub(crate) pace: super::pace::Pace,
    /// The ring's failure-detection times, as of the last refresh.
    liveness: Liveness,
    /// The layout epoch and the unavailable members at which replica sets were last found complete and
    /// owners balanced, and whether they were balanced by load.
    tidy_at: Option<(Epoch, Vec<Unavailable>, bool)>,
    pub(crate) loads: super::loads::Loads,
    /// When this leader last proposed a deletion permit.
    pub(crate) last_permit_ms: u64,
    /// When this leader first examined the ring. Every member gets a full timeout from then.
    leader_since_ms: Option<u64>,
    pub(crate) stops: super::stops::Stops,
    /// A cutover's epoch, and the first slot that has not been verified since.
    pub(crate) proven_until: (Epoch, u32),
    /// The epoch of the last conversion. Reports from an older epoch use obsolete slot numbers.
    converted: Epoch,
    /// The members that are down or were down recently.
    watched: BTreeMap<NodeId, DownRecord>,
    /// When this leader first saw each change that declares a member dead. The safety window counts from
    /// then.
    declared_dead_since: BTreeMap<ChangeId, u64>,
    /// When this leader saw each member's forced removal end without removing it.
    pub(crate) spared: BTreeMap<NodeId, u64>,
    /// When each member was last seen in maintenance with nothing to hand over. Missed heartbeats count
    /// from then.
    excused: BTreeMap<NodeId, u64>,
    restarts: restarts::Restarts,
    refusals: BTreeMap<NodeId, refusals::Refusal>,
    /// When this leader first saw each registered non-member disconnected.
    pub(crate) departed: BTreeMap<NodeId, u64>,
    /// The lowest epoch that any member had adopted at the last refresh.
    pub(crate) everyone_adopted: Epoch,
    pub(crate) assignments: Assignments,
    probes: Probes,
    pub(super) problems: super::problems::Problems,
    /// Whether the feature level lets single slots of a running owner fail over.
    pub(crate) by_slot: bool,
    /// Whether the feature level lets members take their own maintenance and hand over moving slots.
    pub(crate) plans_restarts: bool,
    /// Members that rebalancing gives no slots before this time.
    damped: BTreeMap<NodeId, u64>,
    /// When each member last reported a stalled disk.
    last_stall_ms: BTreeMap<NodeId, u64>,
    pub(crate) preferred_owners: crate::strategy::PreferredOwners,
}

impl Reports {
    /// Refreshes the leader's in-memory data from the replicated state: drops data about finished work,
    /// updates liveness, and recomputes each node's pending work. [`next`](crate::next) calls this
    /// itself.
    pub fn see(&mut self, state: &State, ring: &RingState, now_ms: u64) {
        self.liveness = ring.config.liveness;
        self.probes.liveness = self.liveness;
        self.batches.see(ring, now_ms);
        let open = |id: &BatchId| *id > ring.last_batch || ring.batches.contains_key(id);
        for report in self.nodes.values_mut() {
            report.sealed.retain(|id, _| open(id));
            report.confirmed.retain(|id, _| open(id));
            report.moves.retain(|id, _| open(id));
            report.fenced.retain(open);
            report.succeeded.retain(|id, _| open(id));
        }
        self.stops.see(ring, now_ms);
        self.pace.see(ring);
        if ring.converted != self.converted {
            self.converted = ring.converted;
            // Keep reports from streams opened after the conversion, since they use the new slot numbers.
            let reports = self.nodes.values_mut();
            let older = reports.filter(|report| report.connected_at_epoch < ring.converted);
            older.for_each(NodeReport::forget_slots);
        }
        let session = ring.transition.as_ref().map(|one| one.session());
        let live = SessionId(0);
        self.forget_sessions(|other| other == live || Some(other) == session);
        self.watched
            .retain(|node, _| ring.members.contains_key(node));
        self.excused
            .retain(|node, _| ring.members.contains_key(node));
        self.refusals
            .retain(|node, _| ring.members.contains_key(node));
        self.problems
            .retain(|node, _| ring.roster.contains_key(node));
        self.note_departures(ring, now_ms);
        let declared = self.declared_dead_since.keys();
        for record in declared.filter_map(|id| ring.changes.get(id)) {
            if let Some((node, _)) = record
                .change
                .forced_removal()
                .filter(|_| record.phase.ended())
            {
                self.spared.insert(node.clone(), now_ms);
            }
        }
        self.spared
            .retain(|node, _| ring.members.contains_key(node));
        let removals = ring.changes.iter();
        let removals = removals.filter(|(_, record)| record.removal().is_some());
        let since = |id: &ChangeId| self.declared_dead_since.get(id).copied().unwrap_or(now_ms);
        self.declared_dead_since = removals.map(|(id, _)| (*id, since(id))).collect();
        self.excuse(ring, now_ms);
        self.schedule_probes(ring, now_ms);
        self.by_slot = state.rules().fails_over_by_slot;
        self.plans_restarts = state.rules().plans_restarts;
        self.refresh_faults(ring, now_ms);
        let mut everyone_adopted = ring.epoch;
        for (node, member) in &ring.members {
            self.watch(member, ring, now_ms);
            let adopted = current(ring, self, node).map_or(Epoch(0), |report| report.adopted);
            everyone_adopted = everyone_adopted.min(adopted);
        }
        self.everyone_adopted = everyone_adopted;
        self.end_needed_hold_downs(ring, now_ms);
        self.judge_restarts(ring, now_ms);
        self.assignments.see(state, ring);
        self.see_loads(ring, state.wall_ms, now_ms);
    }

    /// Tracks the registered non-members that are disconnected, and drops all data about forgotten nodes.
    fn note_departures(&mut self, ring: &RingState, now_ms: u64) {
        self.nodes
            .retain(|node, report| report.linked || ring.roster.contains_key(node));
        self.probes.retain(|node| ring.roster.contains_key(node));
        let has_departed = |node: &NodeId| {
            !ring.members.contains_key(node)
                && ring.registered(node).is_some()
                && !self.nodes.get(node).is_some_and(|report| report.linked)
        };
        self.departed.retain(|node, _| has_departed(node));
        for node in ring.roster.keys() {
            if !self.departed.contains_key(node) && has_departed(node) {
                self.departed.insert(node.clone(), now_ms);
            }
        }
    }

    fn schedule_probes(&mut self, ring: &RingState, now_ms: u64) {
        let is_live = |node: &NodeId| {
            let report = self.nodes.get(node).filter(|report| report.linked);
            report.is_some_and(|report| {
                now_ms.saturating_sub(report.heard_ms) < self.liveness.suspect_ms
            })
        };
        // Probes by joining nodes do not count, because those nodes might reach only each other.
        let may_witness = |node: &NodeId| {
            let member = ring.members.get(node);
            member.map_or(!ring.founded, |member| member.state != MemberState::Joining)
        };
        self.probes.schedule(is_live, may_witness, now_ms);
    }

    /// The reachability probes of this ring.
    pub fn probes(&mut self) -> &mut Probes {
        &mut self.probes
    }

    /// A message with the address and the error, if probes of a connected node are failing.
    #[must_use]
    pub fn unreachable(&self, node: &NodeId) -> Option<String> {
        self.node(node).filter(|report| report.linked)?;
        self.probes.unreachable(node)
    }

    /// A message with the address, if a peer must reach the node before it is given slots.
    #[must_use]
    pub fn unverified(&self, node: &NodeId) -> Option<String> {
        self.probes.unverified(node)
    }

    /// How long ago this leader first saw that `change` declares a member dead, in ms.
    pub(crate) fn declared_dead_ms(&self, change: ChangeId, now_ms: u64) -> u64 {
        let since = self.declared_dead_since.get(&change);
        since.map_or(0, |since| now_ms.saturating_sub(*since))
    }

    /// Whether the ring was found complete and balanced, and its layout and availability are unchanged
    /// since.
    #[must_use]
    pub fn is_tidy(&self, ring: &RingState) -> bool {
        let known = self.tidy_at.as_ref();
        known.is_some_and(|(epoch, unavailable, by_load)| {
            *epoch == ring.layout_epoch
                && *unavailable == unavailable_members(ring, self)
                && *by_load == self.loads.replaces_counts(ring)
        })
    }

    pub(crate) fn note_tidy(&mut self, ring: &RingState) {
        let by_load = self.loads.replaces_counts(ring);
        self.tidy_at = Some((ring.layout_epoch, unavailable_members(ring, self), by_load));
    }

    /// Drops what belongs to sessions that have ended, so that memory stays bounded.
    fn forget_sessions(&mut self, keep: impl Fn(SessionId) -> bool) {
        for report in self.nodes.values_mut() {
            // This runs on every refresh, but sessions end rarely. Check first, because scanning every
            // replica would dominate the refresh on a large ring.
            if !report.sessions().all(&keep) {
                report.slots.retain(|(session, _), _| keep(*session));
            }
            report.source_digests.retain(|session, _| keep(*session));
        }
    }

    /// The latest reports of one node.
    #[must_use]
    pub fn node(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node)
    }

    /// Every node that has connected to this leader, in node ID order.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeReport)> {
        self.nodes.iter()
    }
}

/// A member that should own no slots. Its availability tells whether that is because it is down.
type Unavailable = (NodeId, Availability);

fn unavailable_members(ring: &RingState, reports: &Reports) -> Vec<Unavailable> {
    let is_unavailable = |member: &&Member| !crate::leaving::takes_slots(ring, reports, member);
    let members = ring.members.values().filter(is_unavailable);
    members
        .map(|member| (member.node_id.clone(), member.availability))
        .collect()
}
