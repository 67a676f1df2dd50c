//! What the leader has heard from data nodes: soft state, never a log entry.
//!
//! A node makes everything durable before it says it, and opens every link with a whole
//! report, so a new leader needs nothing of the old one's memory.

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

/// One ring's nodes as the leader hears them. Bounded by the roster and by slots x rf.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    nodes: BTreeMap<NodeId, NodeReport>,
    pub(crate) batches: Batches,
    /// The ring's times, as of the last look.
    liveness: Liveness,
    /// No list lacks a member that could have it, and owners are as even as lists allow: in this layout, with
    /// these members down or in maintenance.
    tidy_at: Option<(Epoch, Vec<Aside>)>,
    last_permit_ms: u64,
    /// When this leader first looked: everybody has a full window from then.
    office_since_ms: Option<u64>,
    pub(crate) stops: super::stops::Stops,
    /// A cutover's epoch, and the first slot that has not been verified since.
    pub(crate) proven_until: (Epoch, u32),
    /// The ring's last conversion: what a node says of slots under an older epoch is of others.
    converted: Epoch,
    /// Members that were silent for too long, or were lately.
    watched: BTreeMap<NodeId, Watched>,
    /// When this leader first saw that a change takes a member for dead: no renewal of it counts since.
    buried_since: BTreeMap<ChangeId, u64>,
    /// When a member was last seen in maintenance with nothing to hand over: its silence counts from then.
    excused: BTreeMap<NodeId, u64>,
    /// What every member had adopted when it was last looked.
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

/// What one linked node has said on its present link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// In which life.
    pub incarnation: Incarnation,
    /// Its directory was empty when it said Hello.
    pub empty: bool,
    /// The link is open.
    pub linked: bool,
    /// Leader's monotonic clock, in ms, when it was last heard.
    pub heard_ms: u64,
    /// Adopted and drained.
    pub adopted: Epoch,
    /// What it had adopted when its link opened: all that was said on it is as young.
    pub greeted_at: Epoch,
    /// Standing of copies, by (session, slot); session 0: live copies.
    pub slots: BTreeMap<(SessionId, Slot), SlotStanding>,
    /// Digests that a source made for others, by session, then (slot, gainer).
    pub source_digests: BTreeMap<SessionId, BTreeMap<(Slot, NodeId), Digest>>,
    /// The batches it sealed as owner, with F per slot.
    pub sealed: BTreeMap<WaveId, Vec<Position>>,
    /// The batches whose F it holds as successor.
    pub confirmed: BTreeMap<WaveId, Vec<Position>>,
    /// The failovers whose owner it durably refuses in all ranges that list it.
    pub fenced: BTreeSet<WaveId>,
    /// The failovers for which it stored, as successor, the tails of these nodes.
    pub succeeded: BTreeMap<WaveId, Vec<NodeId>>,
    /// Copies it keeps; none before its first report.
    pub retained: Option<BTreeMap<SessionId, Vec<Slot>>>,
    /// Payload bytes copied in the running session.
    pub copied_bytes: u64,
    /// Free bytes on its disk.
    pub free_bytes: u64,
    /// What its live copies hold; none while it does not know.
    pub held: Option<Held>,
    /// How fast it copies ranges that it gains, in bytes a second; 0: as fast as it goes.
    pub copy_bytes_per_second: u64,
    /// Ranges that list it and of which it holds no copy.
    pub unheld: u32,
    /// Ranges that list it, that another owns, and of which it lacks the base of the present reign
    /// or something below what it holds.
    pub behind: u32,
    /// Owners that it cannot reach itself and asks through other members, and what went wrong.
    pub unreached: Vec<(NodeId, String)>,
    /// As gainer of a cache ring: the session, and its hits of 1,000 lookups.
    pub hits: Option<(SessionId, u16)>,
    /// Its store can change the hash.
    pub can_repartition: bool,
    /// Slots whose replica is old or missing, and has not matched an owner's digest since.
    pub untrusted: BTreeSet<Slot>,
    /// Since when it has reported untrusted or missing replicas.
    pub untrusted_since_ms: Option<u64>,
    /// Peers whose last call failed, and since when they have been failing while connected.
    pub failing: BTreeMap<NodeId, u64>,
    /// Those of `failing` that have been failing for the down time.
    pub cut_off: BTreeSet<NodeId>,
    /// When its oldest unfinished disk write began, if it reports a stall.
    pub stalled_since_ms: Option<u64>,
    /// Its part in the running repartition.
    pub repartition: Option<Progress>,
}

/// What live copies hold, all together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Bytes of keys and values; tombstones count with their keys.
    pub bytes: u64,
    /// Keys that have a value.
    pub keys: u64,
}

/// One copy's standing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotStanding {
    /// Try at the range within the session.
    pub attempt: u32,
    /// Staging is durably open.
    pub staged: bool,
    /// Cut of the complete copy.
    pub copied: Option<Position>,
    /// Held without holes up to here.
    pub watermark: Option<Position>,
    /// Digest at a cut, and whose it equalled or differed from.
    pub digest: Option<Digest>,
    /// As owner: last position when the joint epoch was drained.
    pub joint: Option<Position>,
    /// As gainer: new writes keep it from being compared, and it lacked so many records.
    pub lag: Option<u64>,
}

/// A digest at a cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digest {
    /// Where.
    pub cut: Position,
    /// SHA-256 based; see the agent's contract.
    pub digest: [u8; 32],
    /// How many records.
    pub records: u64,
    /// The epoch the node had adopted when this was reported.
    pub adopted: Epoch,
}

/// One report, decoded.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Adopted and drained.
    pub adopted: Epoch,
    /// Changed standings.
    pub slots: Vec<SlotReport>,
    /// See [`NodeReport::sealed`].
    pub sealed: BTreeMap<WaveId, Vec<Position>>,
    /// See [`NodeReport::confirmed`].
    pub confirmed: BTreeMap<WaveId, Vec<Position>>,
    /// See [`NodeReport::fenced`].
    pub fenced: BTreeSet<WaveId>,
    /// See [`NodeReport::succeeded`].
    pub succeeded: BTreeMap<WaveId, Vec<NodeId>>,
    /// See [`NodeReport::retained`]; the whole list each time.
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

/// One slot of a report: each field given replaces what was known.
#[derive(Clone, Debug, Default)]
pub struct SlotReport {
    /// Which.
    pub slot: Slot,
    /// Session, 0 for a live copy.
    pub session: SessionId,
    /// Which try.
    pub attempt: u32,
    /// Staging is open.
    pub staged: bool,
    /// Cut of the complete copy.
    pub copied: Option<Position>,
    /// Held without holes up to here.
    pub watermark: Option<Position>,
    /// Digest (cut, digest, records); with `for_gainer` it is the source's.
    pub digest: Option<(Position, [u8; 32], u64)>,
    /// The digest was made as source, for this node.
    pub for_gainer: Option<NodeId>,
    /// J of this owner.
    pub joint: Option<Position>,
    /// See [`SlotStanding::lag`]; none ends it.
    pub lag: Option<u64>,
}

impl NodeReport {
    /// Whether its replica of `slot` may fence, or take over. Released agents only count the slots
    /// that they lack.
    pub(crate) fn is_trusted(&self, slot: Slot) -> bool {
        self.unheld as usize <= self.untrusted.len() && !self.untrusted.contains(&slot)
    }

    /// Those of which it said something. O(sessions x log slots).
    fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let from = |at| self.slots.range((at, Unbounded)).next();
        let first = from(Unbounded).map(|((session, _), _)| *session);
        std::iter::successors(first, move |session| {
            let last = (*session, Slot(u32::MAX));
            from(Excluded(last)).map(|((session, _), _)| *session)
        })
    }

    /// What it made as the source of `slot` for `gainer`.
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

    /// All that it said of slots.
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
    /// A link opened: whatever the node said on an older link is forgotten.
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

    /// The node's link closed; what it said stays true, as it was durable.
    pub fn unlink(&mut self, node: &NodeId) {
        if let Some(report) = self.nodes.get_mut(node) {
            report.linked = false;
        }
    }

    /// The node was heard.
    pub fn heard(&mut self, node: &NodeId, now_ms: u64) {
        if let Some(report) = self.nodes.get_mut(node) {
            report.heard_ms = now_ms;
        }
    }

    /// Takes in a report. Late and repeated ones are harmless: an adopted epoch never falls, an
    /// older attempt never replaces a newer one, and what was kept under an older epoch is not what
    /// is kept.
    pub fn take(&mut self, node: &NodeId, report: Report, now_ms: u64) {
        let Some(known) = self.nodes.get_mut(node) else {
            return;
        };
        known.heard_ms = now_ms;
        if report.adopted < self.converted {
            // It opens a new link once it has adopted the conversion, and says everything again.
            return;
        }
        let is_late = report.adopted < known.adopted;
        known.adopted = known.adopted.max(report.adopted);
        // A digest is as young as the report it came with, however late that arrives.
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
        // A late one does not know of copies that became retained since: they would be taken for
        // deleted.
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

    /// Looks at the state: what has ended is forgotten, and what each node should do now is found.
    /// [`next`](crate::next) does so itself.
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
            // A link that was opened since may be there before this look, and speaks of the new slots.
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
        // Whoever was stopped before it had handed over is missed: its ranges take no writes.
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

    /// How long this leader has seen that a change takes a member for dead.
    pub(crate) fn buried_ms(&self, change: ChangeId, now_ms: u64) -> u64 {
        let since = self.buried_since.get(&change).copied().unwrap_or(now_ms);
        now_ms.saturating_sub(since)
    }

    /// Whether nothing changed since there was nothing to be tidied.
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
            // This runs at every look, and sessions end rarely: to walk through all copies each time
            // would cost a leader of large rings more than the look itself.
            if !report.sessions().all(&keep) {
                report.slots.retain(|(session, _), _| keep(*session));
            }
            report.source_digests.retain(|session, _| keep(*session));
        }
    }

    /// What one node said.
    #[must_use]
    pub fn node(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node)
    }

    /// All nodes heard, by id.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeReport)> {
        self.nodes.iter()
    }
}

/// A member that owns nothing for now: down, or in maintenance, where it may be given ranges all the same.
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
