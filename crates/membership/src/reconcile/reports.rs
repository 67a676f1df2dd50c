//! The nodes' reports to the leader. They are soft state and never enter the log.
//!
//! A node persists every fact before it reports it, and opens every control stream with a full report. A
//! new leader therefore needs nothing from its predecessor's memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use annulus_ring::{
    Availability, Epoch, Incarnation, Member, MemberState, NodeId, Position, SessionId, Slot,
};

mod detector;

use self::detector::Watched;
pub use self::detector::{DOWN_MS, HOLD_DOWN_MAX_MS, HOLD_DOWN_MS, SUSPECT_MS, Word};
pub use super::probes::{Address, Probe, ProbeFailure, Probes};
pub use super::problems::{Problem, Severity};
use crate::{
    ChangeId, Liveness, RingState, State, WaveId, batches::Batches, chores::Chores, due::current,
    repartition::Progress, restart,
};

/// The leader's soft state about one ring's nodes. Its size is bounded by the roster and by slots x rf.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    nodes: BTreeMap<NodeId, NodeReport>,
    pub(crate) batches: Batches,
    /// The ring's failure-detection times, as of the last refresh.
    liveness: Liveness,
    /// The layout epoch and the unavailable members at which replica sets were last found complete and
    /// owners balanced.
    tidy_at: Option<(Epoch, Vec<Aside>)>,
    last_permit_ms: u64,
    /// When this leader first examined the ring. Every member gets a full timeout from then.
    office_since_ms: Option<u64>,
    pub(crate) stops: super::stops::Stops,
    /// A cutover's epoch, and the first slot that has not been verified since.
    pub(crate) proven_until: (Epoch, u32),
    /// The epoch of the last conversion. Reports from an older epoch use obsolete slot numbers.
    converted: Epoch,
    /// The members that are down or were down recently.
    watched: BTreeMap<NodeId, Watched>,
    /// When this leader first saw each change that declares a member dead. The safety window counts from
    /// then.
    buried_since: BTreeMap<ChangeId, u64>,
    /// When each member was last seen in maintenance with nothing to hand over. Missed heartbeats count
    /// from then.
    excused: BTreeMap<NodeId, u64>,
    /// The lowest epoch that any member had adopted at the last refresh.
    everyone_adopted: Epoch,
    chores: Chores,
    probes: Probes,
    pub(super) problems: super::problems::Problems,
    /// Whether the feature level lets single slots of a running owner fail over.
    pub(crate) by_slot: bool,
    /// Members that rebalancing gives no slots before this time.
    damped: BTreeMap<NodeId, u64>,
    /// When each member last reported a stalled disk.
    last_stall_ms: BTreeMap<NodeId, u64>,
    pub(crate) preferred_owners: crate::strategy::PreferredOwners,
}

/// Everything that one node has reported on its latest control stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// Whether its directory was empty at the handshake.
    pub empty: bool,
    /// Whether the control stream is open.
    pub linked: bool,
    /// The time of its last message, in ms of the leader's monotonic clock.
    pub heard_ms: u64,
    /// The epoch that it has adopted, with no earlier request still in flight.
    pub adopted: Epoch,
    /// The epoch that it had adopted at the handshake. No report on this stream is older.
    pub greeted_at: Epoch,
    /// The progress of its replicas, by (session, slot). Session 0 holds the live replicas.
    pub slots: BTreeMap<(SessionId, Slot), SlotStanding>,
    /// The digests that it computed as an owner, by session and then by (slot, receiving node).
    pub source_digests: BTreeMap<SessionId, BTreeMap<(Slot, NodeId), Digest>>,
    /// The batches that it sealed as the owner, with each slot's final position.
    pub sealed: BTreeMap<WaveId, Vec<Position>>,
    /// The batches in which it is the successor and holds the owner's final positions.
    pub confirmed: BTreeMap<WaveId, Vec<Position>>,
    /// The failovers for which it has durably sealed the owner's term in all of its slots.
    pub fenced: BTreeSet<WaveId>,
    /// The failovers in which it is the successor, with the nodes whose tails it has stored.
    pub succeeded: BTreeMap<WaveId, Vec<NodeId>>,
    /// Its retained replicas, by session; `None` before its first report.
    pub retained: Option<BTreeMap<SessionId, Vec<Slot>>>,
    /// Payload bytes copied in the running session.
    pub copied_bytes: u64,
    /// Free bytes on its disk.
    pub free_bytes: u64,
    /// The total size of its live replicas; `None` while unknown.
    pub held: Option<Held>,
    /// Its limit for copying incoming slots, in bytes per second; 0 means unlimited.
    pub copy_bytes_per_second: u64,
    /// The number of slots that are assigned to it but for which it has no data.
    pub unheld: u32,
    /// The number of slots in which it lags the owner: it lacks records from before the current term, or
    /// has a gap.
    pub behind: u32,
    /// The owners that it can reach only through other members, each with the error.
    pub unreached: Vec<(NodeId, String)>,
    /// As an incoming cache replica, the session and its hits per 1,000 lookups.
    pub hits: Option<(SessionId, u16)>,
    /// Its store can change the hash.
    pub can_repartition: bool,
    /// Slots whose replica is old or missing, and has not matched an owner's digest since.
    pub untrusted: BTreeSet<Slot>,
    /// Since when it has reported untrusted or missing replicas.
    pub untrusted_since_ms: Option<u64>,
    /// Peers whose last call failed, and since when they have been failing while connected.
    pub failing: BTreeMap<NodeId, u64>,
    /// The peers in `failing` whose calls have failed for at least the down time.
    pub cut_off: BTreeSet<NodeId>,
    /// When its oldest unfinished disk write began, if it reports a stall.
    pub stalled_since_ms: Option<u64>,
    /// Its progress in the running repartition.
    pub repartition: Option<Progress>,
}

/// The total size of a set of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Bytes of keys and values; tombstones count with their keys.
    pub bytes: u64,
    /// Keys that have a value.
    pub keys: u64,
}

/// The reported progress of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotStanding {
    /// The number of the current copy attempt within the session.
    pub attempt: u32,
    /// Whether the staging replica is durably open.
    pub staged: bool,
    /// The cut of the completed copy.
    pub copied: Option<Position>,
    /// The position up to which the replica has every write.
    pub watermark: Option<Position>,
    /// The replica's latest digest.
    pub digest: Option<Digest>,
    /// The owner's last position when it acknowledged the joint step. The protocol calls it J.
    pub joint: Option<Position>,
    /// How many records an incoming replica lacks, if new writes keep it from being verified.
    pub lag: Option<u64>,
}

/// A digest at a cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// The position at which the digest was taken.
    pub cut: Position,
    /// The SHA-256-based digest of the slot's records, as the agent's store interface defines it.
    pub digest: [u8; 32],
    /// The number of records that the digest covers.
    pub records: u64,
    /// The epoch the node had adopted when this was reported.
    pub adopted: Epoch,
}

/// One decoded report message from a node.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// See [`NodeReport::adopted`].
    pub adopted: Epoch,
    /// The replicas whose progress has changed.
    pub slots: Vec<SlotReport>,
    /// See [`NodeReport::sealed`].
    pub sealed: BTreeMap<WaveId, Vec<Position>>,
    /// See [`NodeReport::confirmed`].
    pub confirmed: BTreeMap<WaveId, Vec<Position>>,
    /// See [`NodeReport::fenced`].
    pub fenced: BTreeSet<WaveId>,
    /// See [`NodeReport::succeeded`].
    pub succeeded: BTreeMap<WaveId, Vec<NodeId>>,
    /// See [`NodeReport::retained`]. Every report carries the complete list.
    pub retained: Vec<(SessionId, Vec<Slot>)>,
    /// See [`NodeReport::copied_bytes`].
    pub copied_bytes: u64,
    /// See [`NodeReport::free_bytes`].
    pub free_bytes: u64,
    /// See [`NodeReport::held`].
    pub held: Option<Held>,
    /// See [`NodeReport::copy_bytes_per_second`].
    pub copy_bytes_per_second: u64,
    /// See [`NodeReport::unheld`].
    pub unheld: u32,
    /// See [`NodeReport::behind`].
    pub behind: u32,
    /// See [`NodeReport::unreached`].
    pub unreached: Vec<(NodeId, String)>,
    /// See [`NodeReport::hits`].
    pub hits: Option<(SessionId, u16)>,
    /// See [`NodeReport::can_repartition`].
    pub can_repartition: bool,
    /// See [`NodeReport::untrusted`].
    pub untrusted: BTreeSet<Slot>,
    /// See [`NodeReport::failing`].
    pub failing: BTreeSet<NodeId>,
    /// The age of its oldest unfinished disk write, if that is long.
    pub stalled_ms: Option<u64>,
    /// See [`NodeReport::repartition`].
    pub repartition: Option<Progress>,
}

/// An update for one replica. Each field that is set updates the leader's [`SlotStanding`].
#[derive(Clone, Debug, Default)]
pub struct SlotReport {
    /// The slot.
    pub slot: Slot,
    /// The session; 0 for a live replica.
    pub session: SessionId,
    /// See [`SlotStanding::attempt`].
    pub attempt: u32,
    /// See [`SlotStanding::staged`].
    pub staged: bool,
    /// See [`SlotStanding::copied`].
    pub copied: Option<Position>,
    /// See [`SlotStanding::watermark`].
    pub watermark: Option<Position>,
    /// The cut, digest and record count. If `for_gainer` is set, this is the owner's digest.
    pub digest: Option<(Position, [u8; 32], u64)>,
    /// The receiving node for which the owner computed the digest.
    pub for_gainer: Option<NodeId>,
    /// See [`SlotStanding::joint`].
    pub joint: Option<Position>,
    /// See [`SlotStanding::lag`]. `None` clears the lag.
    pub lag: Option<u64>,
}

impl NodeReport {
    /// Whether the node's replica of `slot` may fence an owner or take over. Older agents report only how
    /// many slots they lack, so none of their slots is trusted while any is missing.
    pub(crate) fn is_trusted(&self, slot: Slot) -> bool {
        self.unheld as usize <= self.untrusted.len() && !self.untrusted.contains(&slot)
    }

    /// The sessions for which the node has reported slots. O(sessions x log slots).
    fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let from = |at| self.slots.range((at, Unbounded)).next();
        let first = from(Unbounded).map(|((session, _), _)| *session);
        std::iter::successors(first, move |session| {
            let last = (*session, Slot(u32::MAX));
            from(Excluded(last)).map(|((session, _), _)| *session)
        })
    }

    /// The digest of `slot` that this node computed as the owner for the receiving node `gainer`.
    #[must_use]
    pub fn source_digest(
        &self,
        session: SessionId,
        slot: Slot,
        gainer: &NodeId,
    ) -> Option<&Digest> {
        let all = self.source_digests.get(&session)?;
        all.get(&(slot, gainer.clone()))
    }

    /// Drops everything that the node reported about individual slots.
    fn forget_slots(&mut self) {
        *self = Self {
            incarnation: self.incarnation,
            empty: self.empty,
            linked: self.linked,
            heard_ms: self.heard_ms,
            adopted: self.adopted,
            greeted_at: self.greeted_at,
            copied_bytes: self.copied_bytes,
            free_bytes: self.free_bytes,
            held: self.held,
            copy_bytes_per_second: self.copy_bytes_per_second,
            can_repartition: self.can_repartition,
            ..Self::default()
        };
    }
}

impl Reports {
    /// Records a new control stream, and drops what the node reported on earlier ones.
    pub fn hello(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        empty: bool,
        adopted: Epoch,
        now_ms: u64,
    ) {
        let report = NodeReport {
            incarnation,
            empty,
            linked: true,
            heard_ms: now_ms,
            adopted,
            greeted_at: adopted,
            ..NodeReport::default()
        };
        self.nodes.insert(node, report);
    }

    /// Records that a control stream closed. The node's reports stay valid, because they were durable.
    pub fn unlink(&mut self, node: &NodeId) {
        if let Some(report) = self.nodes.get_mut(node) {
            report.linked = false;
        }
    }

    /// Records a heartbeat from the node.
    pub fn heard(&mut self, node: &NodeId, now_ms: u64) {
        if let Some(report) = self.nodes.get_mut(node) {
            report.heard_ms = now_ms;
        }
    }

    /// Merges a report. Late and repeated reports are harmless: the adopted epoch never falls, an older
    /// copy attempt never replaces a newer one, and an outdated list of retained replicas is ignored.
    pub fn take(&mut self, node: &NodeId, report: Report, now_ms: u64) {
        let Some(known) = self.nodes.get_mut(node) else {
            return;
        };
        known.heard_ms = now_ms;
        if report.adopted < self.converted {
            // The node reconnects and sends a full report once it has adopted the conversion.
            return;
        }
        let is_late = report.adopted < known.adopted;
        known.adopted = known.adopted.max(report.adopted);
        // Date each digest by the epoch of its own report, however late that arrives.
        let adopted = report.adopted;
        for slot in report.slots {
            let digest = slot.digest.map(|(cut, digest, records)| Digest {
                cut,
                digest,
                records,
                adopted,
            });
            if let Some(gainer) = slot.for_gainer {
                if let Some(digest) = digest {
                    known
                        .source_digests
                        .entry(slot.session)
                        .or_default()
                        .insert((slot.slot, gainer), digest);
                }
                continue;
            }
            let standing = known.slots.entry((slot.session, slot.slot)).or_default();
            if slot.attempt < standing.attempt {
                continue;
            }
            if slot.attempt > standing.attempt {
                *standing = SlotStanding {
                    joint: standing.joint,
                    ..SlotStanding::default()
                };
                standing.attempt = slot.attempt;
            }
            standing.staged |= slot.staged;
            standing.copied = slot.copied.or(standing.copied);
            standing.watermark = standing.watermark.max(slot.watermark);
            standing.joint = standing.joint.max(slot.joint);
            standing.lag = slot.lag;
            if digest.is_some() {
                standing.digest = digest;
            }
        }
        known.sealed.extend(report.sealed);
        known.confirmed.extend(report.confirmed);
        known.fenced.extend(report.fenced);
        known.succeeded.extend(report.succeeded);
        // A late report omits replicas that were retained after it was sent, which would look like
        // deletions.
        if !is_late {
            known.retained = Some(report.retained.into_iter().collect());
        }
        known.copied_bytes = report.copied_bytes;
        known.free_bytes = report.free_bytes;
        known.held = report.held;
        known.copy_bytes_per_second = report.copy_bytes_per_second;
        known.unheld = report.unheld;
        known.behind = report.behind;
        known.unreached = report.unreached;
        known.hits = report.hits;
        known.untrusted = report.untrusted;
        known.untrusted_since_ms = (known.unheld > 0 || !known.untrusted.is_empty())
            .then(|| known.untrusted_since_ms.unwrap_or(now_ms));
        known
            .failing
            .retain(|peer, _| report.failing.contains(peer));
        for peer in report.failing {
            known.failing.entry(peer).or_insert(now_ms);
        }
        known.stalled_since_ms = report.stalled_ms.map(|age| now_ms.saturating_sub(age));
        if report.stalled_ms.is_some() {
            self.last_stall_ms.insert(node.clone(), now_ms);
        }
        known.can_repartition = report.can_repartition;
        known.repartition = report.repartition;
    }

    /// Refreshes the soft state from the replicated state: drops data about finished work, updates
    /// liveness, and recomputes each node's pending work. [`next`](crate::next) calls this itself.
    pub fn see(&mut self, state: &State, ring: &RingState, now_ms: u64) {
        self.liveness = ring.config.liveness;
        self.probes.liveness = self.liveness;
        self.batches.see(ring, now_ms);
        let open = |id: &WaveId| *id > ring.last_wave || ring.waves.contains_key(id);
        for report in self.nodes.values_mut() {
            report.sealed.retain(|id, _| open(id));
            report.confirmed.retain(|id, _| open(id));
            report.fenced.retain(open);
            report.succeeded.retain(|id, _| open(id));
        }
        self.stops.see(ring, now_ms);
        if ring.converted != self.converted {
            self.converted = ring.converted;
            // Keep reports from streams opened after the conversion, since they use the new slot numbers.
            let reports = self.nodes.values_mut();
            let older = reports.filter(|report| report.greeted_at < ring.converted);
            older.for_each(NodeReport::forget_slots);
        }
        let session = ring
            .transition
            .as_ref()
            .map(crate::TransitionState::session);
        let live = SessionId(0);
        self.forget_sessions(|other| other == live || Some(other) == session);
        self.watched
            .retain(|node, _| ring.members.contains_key(node));
        self.excused
            .retain(|node, _| ring.members.contains_key(node));
        self.problems
            .retain(|node, _| ring.roster.contains_key(node));
        let burials = ring
            .changes
            .iter()
            .filter(|(_, record)| record.burial().is_some());
        self.buried_since = burials
            .map(|(change, _)| {
                (
                    *change,
                    self.buried_since.get(change).copied().unwrap_or(now_ms),
                )
            })
            .collect();
        // A member that stops before handing over is not excused, because its slots take no writes.
        let maintained = ring.maintenance.keys();
        for node in maintained.filter(|node| restart::may_stop(ring, node)) {
            self.excused.insert(node.clone(), now_ms);
        }
        self.schedule_probes(ring, now_ms);
        self.by_slot = state.rules().fails_over_by_slot;
        self.see_faults(ring, now_ms);
        let mut everyone_adopted = ring.epoch;
        for (node, member) in &ring.members {
            self.watch(member, ring, now_ms);
            let adopted = current(ring, self, node).map_or(Epoch(0), |report| report.adopted);
            everyone_adopted = everyone_adopted.min(adopted);
        }
        self.everyone_adopted = everyone_adopted;
        self.end_needed_hold_downs(ring, now_ms);
        self.see_chores(state, ring);
    }

    fn schedule_probes(&mut self, ring: &RingState, now_ms: u64) {
        let is_live = |node: &NodeId| {
            let report = self.nodes.get(node).filter(|report| report.linked);
            report.is_some_and(|report| {
                now_ms.saturating_sub(report.heard_ms) < self.liveness.suspect_ms
            })
        };
        // Joiners that can reach only each other must not verify each other.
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

    pub(crate) fn see_chores(&mut self, state: &State, ring: &RingState) {
        self.chores.see(state, ring);
    }

    pub(crate) fn chores(&self) -> &Chores {
        &self.chores
    }

    pub(crate) fn everyone_adopted(&self) -> Epoch {
        self.everyone_adopted
    }

    /// How long ago this leader first saw that `change` declares a member dead, in ms.
    pub(crate) fn buried_ms(&self, change: ChangeId, now_ms: u64) -> u64 {
        let since = self.buried_since.get(&change).copied().unwrap_or(now_ms);
        now_ms.saturating_sub(since)
    }

    /// Whether the ring was found complete and balanced, and its layout and availability are unchanged
    /// since.
    #[must_use]
    pub fn is_tidy(&self, ring: &RingState) -> bool {
        let known = self.tidy_at.as_ref();
        known.is_some_and(|(epoch, aside)| *epoch == ring.layout_epoch && *aside == set_aside(ring))
    }

    pub(crate) fn note_tidy(&mut self, ring: &RingState) {
        self.tidy_at = Some((ring.layout_epoch, set_aside(ring)));
    }

    pub(crate) fn permit_waited(&self, now_ms: u64, pause_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_permit_ms) > pause_ms
    }

    pub(crate) fn note_permit(&mut self, now_ms: u64) {
        self.last_permit_ms = now_ms;
    }

    /// Drops what belongs to sessions that have ended, so that memory stays bounded.
    pub fn forget_sessions(&mut self, keep: impl Fn(SessionId) -> bool) {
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

/// A member that is down or in maintenance, and so should own no slots. Its availability tells the two
/// apart.
type Aside = (NodeId, Availability);

fn set_aside(ring: &RingState) -> Vec<Aside> {
    let is_aside = |member: &&Member| {
        member.availability == Availability::Down || ring.maintenance.contains_key(&member.node_id)
    };
    let aside = ring.members.values().filter(is_aside);
    aside
        .map(|member| (member.node_id.clone(), member.availability))
        .collect()
}
