//! A correct data node that tracks only which slots it holds.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{
    BatchId, Birth, Directive, Held, Registration, Report, RingState, SlotReport,
    repartition::Progress,
};
use annulus_ring::{Epoch, Handle, Incarnation, NodeId, Position, SessionId, Slot, Snapshot, Step};

use super::entries::Entries;

#[derive(Clone, Debug)]
pub struct Node {
    pub registration: Registration,
    pub incarnation: Incarnation,
    pub adopted: Epoch,
    view: Option<Snapshot>,
    /// The slots with a complete, live replica.
    pub live: BTreeSet<Slot>,
    /// Staging replicas, by session and slot. True means copied and caught up.
    pub staging: BTreeMap<(SessionId, Slot), bool>,
    /// Retained replicas, by session.
    pub kept: BTreeMap<SessionId, BTreeSet<Slot>>,
    /// The batches sealed here, with their positions.
    pub sealed: BTreeMap<BatchId, Vec<Position>>,
    confirmed: BTreeMap<BatchId, Vec<Position>>,
    /// The failovers for which this node has sealed the old owner's term.
    pub fenced: BTreeSet<BatchId>,
    succeeded: BTreeMap<BatchId, Vec<NodeId>>,
    /// The highest batch ID that a directive has covered.
    horizon: BatchId,
    joint: BTreeMap<Slot, Position>,
    last_session: SessionId,
    verify: Vec<Slot>,
    /// Free disk space. 0 means that the node does not report it.
    pub free_bytes: u64,
    /// Whether the ring is a cache, where uncopied keys are just misses.
    cache: bool,
    /// If set, the node makes no progress in copying.
    pub slow: bool,
    /// Cache hits per 1,000 lookups in the running session.
    pub hits: Option<u16>,
    pub warm_up_loss: Option<annulus_membership::reports::WarmUpLoss>,
    pub outlives_agent: bool,
    pub needs_copies: bool,
    /// Set on a cache node that can be refilled.
    pub entries: Option<Entries>,
}

/// The size of every slot.
const RANGE: Held = Held {
    bytes: 1_000,
    keys: 10,
};

impl Node {
    pub fn new(registration: Registration) -> Self {
        Self {
            registration,
            incarnation: Incarnation(0),
            adopted: Epoch(0),
            view: None,
            live: BTreeSet::new(),
            staging: BTreeMap::new(),
            kept: BTreeMap::new(),
            sealed: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            fenced: BTreeSet::new(),
            succeeded: BTreeMap::new(),
            horizon: BatchId(0),
            joint: BTreeMap::new(),
            last_session: SessionId(0),
            verify: Vec::new(),
            free_bytes: 0,
            cache: false,
            slow: false,
            hits: None,
            warm_up_loss: None,
            outlives_agent: false,
            needs_copies: false,
            entries: None,
        }
    }

    pub fn id(&self) -> &NodeId {
        &self.registration.node
    }

    pub fn has_entries(&self, slot: Slot) -> bool {
        self.entries
            .as_ref()
            .is_some_and(|entries| !entries.has_restarted && !entries.missing.contains(&slot))
    }

    pub fn is_empty(&self) -> bool {
        self.live.is_empty() && self.staging.is_empty() && self.kept.is_empty()
    }

    pub fn reset_directory(&mut self, birth: Birth) {
        let registration = Registration {
            birth,
            ..self.registration.clone()
        };
        *self = Self::new(registration);
    }

    fn handle(&self) -> Option<Handle> {
        let member = self.view.as_ref()?.member(self.id())?;
        (member.incarnation == self.incarnation).then_some(member.handle)
    }

    /// Adopts `snapshot`, and does the work that it and the directive require.
    pub fn act(&mut self, snapshot: &Snapshot, ring: &RingState, directive: &Directive) {
        if snapshot.epoch < self.adopted {
            return;
        }
        let first = self.adopted == Epoch(0);
        let acked = self.adopted;
        if let Some(view) = &self.view {
            let bits = |of: &Snapshot| of.layout.slots.bits();
            (bits(view)..bits(snapshot)).for_each(|_| self.split());
        }
        if let Some(cutover) = ring.cutover.filter(|cutover| acked < cutover.epoch) {
            // The node has the same slots under both hashes.
            self.kept.insert(cutover.session, self.live.clone());
        }
        if snapshot.epoch > acked {
            self.view = Some(snapshot.clone());
        }
        self.adopted = snapshot.epoch;
        let session = snapshot.transition.as_ref().map(|t| SessionId::from(t.id));
        self.cache = !ring.config.kind.is_durable();
        if let Some(me) = self.handle() {
            for (slot, begun) in &ring.begun_empty {
                if *begun > acked && snapshot.sets(*slot).old.contains(&me) {
                    let held = !self.live.insert(*slot);
                    assert!(!held, "{} would mix old data into {slot}", self.id());
                }
            }
            for slot in snapshot.layout.slots.slots() {
                self.adopt_slot(slot, me, snapshot, session, first);
            }
        }
        if let Some(session) = session {
            self.last_session = session;
        }
        if directive.everyone_adopted >= snapshot.epoch {
            self.staging.retain(|(of, _), _| Some(*of) == session);
        }
        self.hand_over(ring, directive);
        self.joint = directive.joint.iter().copied().collect();
        self.verify.clone_from(&directive.verify);
        for (session, slots) in &directive.permits {
            if let Some(kept) = self.kept.get_mut(session) {
                slots.iter().for_each(|slot| {
                    kept.remove(slot);
                });
            }
        }
        self.kept.retain(|_, slots| !slots.is_empty());
    }

    /// Splits every replica into the two slots that it becomes when the slot count doubles.
    fn split(&mut self) {
        let children = |slots: &BTreeSet<Slot>| -> BTreeSet<Slot> {
            let both = slots.iter().map(|slot| [2 * slot.0, 2 * slot.0 + 1]);
            both.flatten().map(Slot).collect()
        };
        self.live = children(&self.live);
        for kept in self.kept.values_mut() {
            *kept = children(kept);
        }
        self.staging.clear();
    }

    fn adopt_slot(
        &mut self,
        slot: Slot,
        me: Handle,
        snapshot: &Snapshot,
        session: Option<SessionId>,
        first: bool,
    ) {
        let sets = snapshot.sets(slot);
        let listed = sets.old.contains(&me);
        if first && listed {
            // An initial member starts with empty replicas. A node that joins later adopts a transition
            // step before it enters a replica set.
            self.live.insert(slot);
        }
        if let (Some(session), Some(step)) = (session, sets.step)
            && sets.gainers().any(|gainer| gainer == me)
        {
            let key = (session, slot);
            if step == Step::Switched {
                if self.staging.remove(&key) == Some(true) || self.cache {
                    self.live.insert(slot);
                }
            } else if step == Step::FlippingBack {
                if self.live.remove(&slot) {
                    self.staging.insert(key, true);
                }
            } else {
                let copied = self.staging.entry(key).or_insert(false);
                *copied |= step >= Step::Copying && !self.slow;
            }
        } else if listed && sets.step.is_none() {
            if self.staging.remove(&(self.last_session, slot)) == Some(true) {
                self.live.insert(slot);
            }
        } else if !listed && sets.step.is_none() && self.live.remove(&slot) {
            self.kept.entry(self.last_session).or_default().insert(slot);
        }
    }

    /// Does this node's part in each running batch.
    pub fn hand_over(&mut self, ring: &RingState, directive: &Directive) {
        let horizon = directive.batches_over.max(directive.last_batch);
        if horizon < self.horizon {
            return;
        }
        let seen = std::mem::replace(&mut self.horizon, horizon);
        let listed: BTreeSet<_> = directive
            .batches
            .iter()
            .map(|order| order.batch.id)
            .collect();
        let open = |id: &BatchId| *id > horizon || listed.contains(id);
        self.sealed.retain(|id, _| open(id));
        self.confirmed.retain(|id, _| open(id));
        self.succeeded.retain(|id, _| open(id));
        self.fenced.clear();
        for order in &directive.batches {
            let batch = &order.batch;
            if batch.intent.is_some() {
                self.fenced.insert(batch.id);
                if let Some(tails) = &order.tails {
                    self.succeeded.insert(batch.id, tails.clone());
                }
            } else if batch.owner == *self.id() && batch.id > seen {
                let positions = batch.slots.iter().map(|slot| last_write(ring, *slot));
                self.sealed.insert(batch.id, positions.collect());
            } else if !order.sealed.is_empty() {
                self.confirmed.insert(batch.id, order.sealed.clone());
            }
        }
    }

    /// The full report that starts a new control stream.
    pub fn report(&self, ring: &RingState) -> Report {
        let ranges = self.live.len() as u64;
        let mut report = Report {
            adopted: self.adopted,
            free_bytes: self.free_bytes,
            held: Some(Held {
                bytes: RANGE.bytes * ranges,
                keys: RANGE.keys * ranges,
            }),
            repartition: ring.repartition.as_ref().map(|running| {
                let done = if self.slow {
                    0
                } else {
                    ring.slots.slot_count() as u32
                };
                Progress {
                    session: running.session,
                    copied_slots: done,
                    verified_slots: done,
                    synced: if self.slow { Epoch(0) } else { self.adopted },
                    ..Progress::default()
                }
            }),
            hits: self.hits.map(|hits| (self.last_session, hits)),
            warm_up_loss: self.warm_up_loss,
            store_outlives_agent: self.outlives_agent,
            needs_copies: self.needs_copies,
            loss: self.entries.as_ref().map(Entries::loss),
            gaps: self
                .entries
                .as_ref()
                .map(|entries| entries.gaps.clone())
                .unwrap_or_default(),
            ..Report::default()
        };
        report.sealed.clone_from(&self.sealed);
        report.confirmed.clone_from(&self.confirmed);
        report.fenced.clone_from(&self.fenced);
        report.succeeded.clone_from(&self.succeeded);
        report.retained = self
            .kept
            .iter()
            .map(|(of, slots)| (*of, slots.iter().copied().collect()))
            .collect();
        let (Some(view), Some(me)) = (&self.view, self.handle()) else {
            return report;
        };
        for slot in view.layout.slots.slots() {
            let sets = view.sets(slot);
            // A report reflects the node's own view and the ownership term that it knows.
            let at = last_write(ring, slot);
            let digest = Some((at, [slot.0 as u8; 32], 1));
            if let (Some(transition), Some(step)) = (&view.transition, sets.step) {
                let session = SessionId::from(transition.id);
                let base = SlotReport {
                    slot,
                    session,
                    attempt: 1,
                    ..SlotReport::default()
                };
                if let Some(copied) = self.staging.get(&(session, slot)) {
                    let whole = copied.then_some(at);
                    report.slots.push(SlotReport {
                        staged: true,
                        copied: whole,
                        watermark: whole,
                        digest: digest.filter(|_| step >= Step::CatchingUp && *copied),
                        ..base.clone()
                    });
                }
                if sets.owner() == Some(me) && step >= Step::CatchingUp {
                    for gainer in sets.gainers() {
                        let gainer = view.member_by_handle(gainer).unwrap().node_id.clone();
                        report.slots.push(SlotReport {
                            digest,
                            for_gainer: Some(gainer),
                            ..base.clone()
                        });
                    }
                }
                if sets.owner() == Some(me) && step == Step::Joint {
                    report.slots.push(SlotReport {
                        joint: Some(at),
                        attempt: 0,
                        ..base
                    });
                }
                self.compare_live(&mut report, view, slot, digest);
                continue;
            }
            self.compare_live(&mut report, view, slot, digest);
        }
        report
    }

    /// Reports digests of live replicas: as a replica that was asked to verify, and as the owner for each
    /// peer.
    fn compare_live(
        &self,
        report: &mut Report,
        view: &Snapshot,
        slot: Slot,
        digest: Option<(Position, [u8; 32], u64)>,
    ) {
        let sets = view.sets(slot);
        let base = SlotReport {
            slot,
            digest,
            ..SlotReport::default()
        };
        if self.verify.contains(&slot) {
            report.slots.push(base.clone());
        }
        if sets.owner() == self.handle() {
            for replica in sets.old.iter().skip(1) {
                let peer = view.member_by_handle(*replica).unwrap().node_id.clone();
                report.slots.push(SlotReport {
                    for_gainer: Some(peer),
                    ..base.clone()
                });
            }
        }
    }
}

/// The owner's last position in a slot. This model has one write per ownership term.
pub fn last_write(ring: &RingState, slot: Slot) -> Position {
    Position::new(ring.reigns[slot.index()], 1)
}
