//! A correct data node that stores positions instead of data. The invariants are checked against what it
//! really holds. It persists everything before it reports it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_membership::{
    BatchId, BatchOrder, Birth, Directive, HandoverBatch, Hello, Registration, Report, RingState,
    SlotReport, TransitionState,
};
use annulus_ring::{
    Epoch, Handle, Incarnation, NodeId, Position, RingName, SessionId, Slot, Step,
    admission::{Intent, NodeView, ReplicaStamp},
    copies::{Before, Copy, Held, Holding, Told},
};

use super::{intake::Intake, outage::node::Outage, suite::EpochView};

/// A staging replica.
#[derive(Clone, Debug, Default)]
pub struct Staged {
    pub attempt: u32,
    /// The cut of the first page, while a copy in pages is unfinished.
    pub cursor: Option<Position>,
    /// The cut at which the slot was copied, once the copy is complete.
    pub cut: Option<Position>,
    /// The replica has every write up to this position.
    pub watermark: Option<Position>,
    /// A record was lost during the copy. Only a digest reveals this.
    pub damaged: bool,
}

/// What a node can learn from a slot's running owner.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// The position of the owner's last write.
    pub at: Position,
    /// The cut of the owner's last digest.
    pub cut: Option<Position>,
    /// Whether the owner admits this node's requests for records.
    pub answers: bool,
    /// The stamp on the writes that the owner replicates to this node.
    pub sent: Option<ReplicaStamp>,
}

/// The nodes whose tails a failover's successor reads, and the highest position for each slot of the
/// batch.
pub type Tails = (Vec<NodeId>, Vec<Position>);

/// The highest batch ID that a directive covers. A batch up to it is over for the node unless the
/// directive lists it.
fn horizon(directive: &Directive) -> BatchId {
    directive.batches_over.max(directive.last_batch)
}

/// Whether `next` comes directly after `previous`.
fn follows(previous: Position, next: Position) -> bool {
    next == Position::new(previous.reign, previous.seq + 1)
}

/// The two slots that `slot` becomes when the slot count doubles.
pub fn halves(slot: Slot) -> [Slot; 2] {
    [Slot(2 * slot.0), Slot(2 * slot.0 + 1)]
}

#[derive(Clone, Debug)]
pub struct Node {
    pub registration: Registration,
    pub incarnation: Incarnation,
    /// Whether the node's process is running.
    pub runs: bool,
    /// Whether the node has a control stream to the current leader.
    pub linked: bool,
    /// When the node sent the last heartbeat that renewed its safety window.
    pub renewed_ms: u64,
    pub adopted: Epoch,
    /// The watermark of each live replica.
    pub live: BTreeMap<Slot, Position>,
    pub staging: BTreeMap<(SessionId, Slot), Staged>,
    /// The data received in the running repartition.
    pub intake: Option<Intake>,
    /// Retained replicas, by session.
    pub kept: BTreeMap<SessionId, BTreeSet<Slot>>,
    /// The batches sealed here, with each slot's final position.
    pub sealed: BTreeMap<BatchId, Vec<Position>>,
    /// The sealed slots and their ownership terms, by batch.
    seals: BTreeMap<BatchId, Vec<(Slot, Epoch)>>,
    /// Slots whose replica set includes this node, but for which it has no data.
    unheld: BTreeSet<Slot>,
    /// The view by which the node admits requests.
    pub view: NodeView,
    confirmed: BTreeMap<BatchId, Vec<Position>>,
    /// The failovers for which this node has sealed the old owner's term, so that its tails are final.
    pub fenced: BTreeSet<BatchId>,
    /// The failovers in which this node stored tails as the successor, and the nodes that sent them.
    succeeded: BTreeMap<BatchId, Vec<NodeId>>,
    /// The highest batch ID that a directive has accounted for.
    pub horizon: BatchId,
    /// The state that its last view was made from; see [`EpochView::state`].
    pub persisted: Option<Arc<RingState>>,
    /// The joint position of each owned slot, by session: its last write when the joint step was adopted.
    pub joint: BTreeMap<(SessionId, Slot), Position>,
    /// The slots that the node owns in its own view.
    owned: Vec<Slot>,
    cuts: BTreeMap<Slot, Position>,
    /// The next copy drops a record.
    pub drops_a_record: bool,
    /// Whether a copy takes two pages, with other moves between them.
    pub copies_in_pages: bool,
    /// The live replicas in which a read-back found damage, until an owner has repaired them.
    pub old: BTreeSet<Slot>,
    /// The slots that this directory lacks because it replaced a lost one. `None` until its first view.
    pub refills: Option<BTreeSet<Slot>>,
    /// Whether the process has asked to hand over its slots.
    pub stopping: bool,
    /// The last report. It is durable, and starts each new control stream.
    pub report: Report,
    pub outage: Outage,
    /// The node's directory from before its disk was wiped.
    pub aside: Option<Box<Node>>,
}

impl Node {
    pub fn new(registration: Registration) -> Self {
        let ring = RingName::new("test").unwrap();
        Self {
            view: NodeView::unknown(ring, registration.node.clone()),
            registration,
            incarnation: Incarnation(0),
            runs: true,
            linked: false,
            renewed_ms: 0,
            adopted: Epoch(0),
            live: BTreeMap::new(),
            staging: BTreeMap::new(),
            intake: None,
            kept: BTreeMap::new(),
            sealed: BTreeMap::new(),
            seals: BTreeMap::new(),
            unheld: BTreeSet::new(),
            confirmed: BTreeMap::new(),
            fenced: BTreeSet::new(),
            succeeded: BTreeMap::new(),
            horizon: BatchId(0),
            persisted: None,
            joint: BTreeMap::new(),
            owned: Vec::new(),
            cuts: BTreeMap::new(),
            drops_a_record: false,
            copies_in_pages: false,
            old: BTreeSet::new(),
            refills: Some(BTreeSet::new()),
            stopping: false,
            report: Report::default(),
            outage: Outage::default(),
            aside: None,
        }
    }

    pub fn id(&self) -> &NodeId {
        &self.registration.node
    }

    pub fn is_empty(&self) -> bool {
        self.live.is_empty() && self.staging.is_empty() && self.kept.is_empty()
    }

    pub fn hello(&self) -> Hello {
        Hello {
            registration: self.registration.clone(),
            incarnation: self.incarnation,
            empty: self.is_empty(),
        }
    }

    /// Starts over with an empty directory and a new ID, as an agent does when told to `discard`.
    pub fn reset_directory(&mut self, birth: Birth) {
        let registration = Registration {
            birth,
            ..self.registration.clone()
        };
        let aside = self.aside.take();
        *self = Self::new(registration);
        self.aside = aside;
    }

    /// A node may not know its incarnation yet, and a recovered ring may not know its directory ID.
    pub fn is(&self, registered: Option<(Birth, Incarnation)>) -> bool {
        registered.is_some_and(|(birth, incarnation)| {
            self.registration.birth == birth || self.incarnation == incarnation
        })
    }

    /// Empties the disk, and keeps a copy of the registered directory or else of the last one.
    pub fn empty_disk(&mut self, birth: Birth, living: Option<(Birth, Incarnation)>) {
        let mut old = self.clone();
        let older = old.aside.take();
        self.reset_directory(birth);
        let lives = |node: &Self| node.is(living);
        self.aside = older
            .filter(|older| lives(older) && !lives(&old))
            .or_else(|| Some(Box::new(old)));
    }

    /// Swaps the current directory with the saved old one.
    pub fn restore(&mut self) {
        if let Some(old) = self.aside.take() {
            let new = std::mem::replace(self, *old);
            self.forget();
            self.linked = false;
            self.runs = true;
            self.aside = Some(Box::new(new));
        }
    }

    /// The current or the saved directory, whichever belongs to `incarnation`.
    pub fn life(&self, incarnation: Incarnation) -> Option<&Self> {
        if self.incarnation == incarnation {
            return Some(self);
        }
        self.aside
            .as_deref()
            .filter(|aside| aside.incarnation == incarnation)
    }

    /// Splits every replica in two when the slot count doubles, in the current and the saved directory.
    pub fn split(&mut self) {
        let live = std::mem::take(&mut self.live).into_iter();
        self.live = live
            .flat_map(|(slot, at)| halves(slot).map(|half| (half, at)))
            .collect();
        for slots in self.kept.values_mut() {
            *slots = slots.iter().copied().flat_map(halves).collect();
        }
        if let Some(refills) = &mut self.refills {
            *refills = refills.iter().copied().flat_map(halves).collect();
        }
        self.old = self.old.iter().copied().flat_map(halves).collect();
        self.staging.clear();
        self.joint.clear();
        self.cuts.clear();
        self.owned.clear();
        self.seals.clear();
        self.sealed.clear();
        self.confirmed.clear();
        self.fenced.clear();
        self.succeeded.clear();
        self.horizon = BatchId(0);
        if let Some(aside) = &mut self.aside {
            aside.split();
        }
    }

    /// Simulates a process restart: the node has no view of the ring until its next handshake.
    pub fn forget(&mut self) {
        self.view = NodeView::unknown(self.view.ring.clone(), self.view.node.clone());
        self.intake.iter_mut().for_each(Intake::restart);
        self.outage.restart();
        self.report.repartition = None;
        (self.stopping, self.report.stopping_ms) = (false, None);
    }

    /// Stores a local or replicated write. Returns whether the node now has it and all earlier writes.
    /// Real replicas also acknowledge a write after a gap, so the model acknowledges fewer writes.
    pub fn take(&mut self, slot: Slot, copy: Copy, at: Position) -> bool {
        let held = match copy {
            Copy::Live => self.live.get_mut(&slot),
            Copy::Staging(session) => {
                let staged = self.staging.get_mut(&(session, slot));
                staged.and_then(|staged| staged.watermark.as_mut())
            }
            Copy::Retained(_) => None,
        };
        held.filter(|held| follows(**held, at))
            .map(|held| *held = at)
            .is_some()
    }

    /// Stores one unreplicated write in each slot for which the node admits writes.
    pub fn write(&mut self) {
        for (slot, at) in &mut self.live {
            let admitted = self.view.judge_place(self.view.place(*slot)).is_ok();
            let owned = self.view.judge_owner(*slot, None, Some(Intent::Write));
            let is_trusted = !self.old.contains(slot) && self.outage.takes_part(*slot);
            if admitted && owned.is_ok() && is_trusted {
                at.seq += 1;
            }
        }
    }

    /// Every live replica loses the first write of its term, and a read-back finds that.
    pub fn damage(&mut self) {
        for (slot, at) in &mut self.live {
            at.seq = 0;
            self.old.insert(*slot);
        }
    }

    /// The watermark and the last digest cut of a live replica.
    pub fn head(&self, slot: Slot) -> Option<(Position, Option<Position>)> {
        let at = *self.live.get(&slot)?;
        Some((at, self.cuts.get(&slot).copied()))
    }

    /// Adopts the newest epoch, and does the work that it and the directive require. Returns the retained
    /// replicas that were deleted under a permit.
    pub fn act(
        &mut self,
        (ring, shown, facts): (&RingState, &EpochView, Told<'_>),
        directive: &Directive,
        heads: &[Option<Head>],
        tails: &BTreeMap<BatchId, Tails>,
    ) -> Vec<Slot> {
        self.persisted.clone_from(&shown.state);
        self.cut_over(ring);
        if ring.epoch > self.adopted && ring.seals_at_switch() {
            // Discard the joint positions of an earlier joint step, because writes may have followed it.
            self.joint.clear();
        }
        // Seal first, so that no further write from an unresponsive owner is stored below.
        self.refuse(ring, directive);
        let me = self.handle(ring);
        if let (Some(me), true) = (me, ring.epoch > self.adopted) {
            self.obey(facts, me);
        }
        self.adopted = self.adopted.max(ring.epoch);
        if let Some(me) = me {
            self.refill(ring, me, heads);
        }
        self.view = self.judges_by(ring, shown, me);
        self.stage(ring);
        self.owned.clear();
        let session = ring.transition.as_ref().map(TransitionState::session);
        if let Some(me) = me {
            for slot in ring.slots.slots() {
                self.adopt(ring, slot, me, heads[slot.index()]);
            }
        }
        if ring.conversion.is_some() {
            // The node is not a member, so it serves no slot.
            self.owned.clear();
        }
        if directive.everyone_adopted >= ring.epoch {
            self.staging.retain(|(of, _), _| Some(*of) == session);
        }
        self.joint.retain(|(of, _), _| Some(*of) == session);
        self.hand_over(ring, directive);
        self.succeed(directive, tails);
        let mut deleted = Vec::new();
        for (session, slots) in &directive.permits {
            if let Some(kept) = self.kept.get_mut(session) {
                deleted.extend(slots.iter().copied().filter(|slot| kept.remove(slot)));
            }
        }
        self.kept.retain(|_, slots| !slots.is_empty());
        self.report = self.whole_report(ring, me, &directive.verify, heads);
        deleted
    }

    /// Updates the replicas before the node serves under a new epoch, using the real agent's rules.
    fn obey(&mut self, facts: Told<'_>, me: Handle) {
        let mut asked = facts.before(me, &self.held(), true, self.adopted);
        self.retain(std::mem::take(&mut asked.retain));
        self.prepare(asked);
        self.retain(facts.given_up(me, &self.held()));
    }

    /// Makes the replica changes that retain nothing.
    pub fn prepare(&mut self, asked: Before) {
        for (session, slots) in asked.promote {
            for slot in slots {
                let staged = self.staging.remove(&(session, slot));
                let watermark = staged.and_then(|staged| staged.watermark);
                self.live.insert(slot, watermark.unwrap_or_default());
            }
        }
        if let Some((session, slots)) = asked.demote {
            for slot in slots {
                let at = self.live.remove(&slot);
                let staged = Staged {
                    attempt: 1,
                    cursor: None,
                    cut: at,
                    watermark: at,
                    damaged: false,
                };
                self.staging.insert((session, slot), staged);
            }
        }
        // The node must not serve these slots, whatever data it has for them.
        self.live.retain(|slot, _| !asked.unheld.contains(slot));
        self.unheld = asked.unheld;
        let found = asked.found.into_iter();
        self.live
            .extend(found.map(|slot| (slot, Position::default())));
        for (slot, reign) in asked.begin {
            self.live.insert(slot, Position::new(reign, 0));
        }
    }

    /// After a rebuild, fetches each missing replica from its owner.
    fn refill(&mut self, ring: &RingState, me: Handle, heads: &[Option<Head>]) {
        let refills = self.refills.get_or_insert_with(|| self.unheld.clone());
        refills.retain(|slot| {
            let sets = ring.sets(*slot);
            let head = heads[slot.index()].filter(|head| head.answers && sets.owner() != Some(me));
            if let Some(head) = head.filter(|_| sets.read_set().contains(&me)) {
                self.live.insert(*slot, head.at);
                self.unheld.remove(slot);
            }
            self.unheld.contains(slot)
        });
    }

    /// An operator accepts the directory, so the missing replicas of slots whose data was given up start
    /// empty. An owned slot must fail over instead, unless all its other replicas are declared dead.
    /// Returns those slots.
    pub fn accept_old_data(&mut self, ring: &RingState) -> Vec<Slot> {
        let mut opened = Vec::new();
        let (Some(me), Some(refills)) = (self.handle(ring), &mut self.refills) else {
            return opened;
        };
        let is_dead = |handle: &Handle| {
            ring.by_handle(*handle)
                .is_some_and(|member| ring.is_force_removed(&member.node_id))
        };
        refills.retain(|slot| {
            let sets = ring.sets(*slot);
            let owns = sets.owner() == Some(me);
            let is_last = sets
                .read_set()
                .iter()
                .all(|handle| *handle == me || is_dead(handle));
            let mut removals = ring.forced_removals();
            let opens = removals.any(|(_, removal)| removal.gives_up(*slot)) && (is_last || !owns);
            if opens {
                let start = owns.then(|| Position::new(ring.reigns[slot.index()], 0));
                self.live.insert(*slot, start.unwrap_or_default());
                self.unheld.remove(slot);
                opened.push(*slot);
            }
            !opens
        });
        opened
    }

    /// Whether this directory replaced a lost one, and has yet to fetch the slot.
    pub fn awaits_refill(&self, slot: Slot) -> bool {
        self.refills
            .as_ref()
            .is_none_or(|refills| refills.contains(&slot))
    }

    pub fn judges_by(&self, ring: &RingState, shown: &EpochView, own: Option<Handle>) -> NodeView {
        NodeView {
            incarnation: Some(self.incarnation),
            lookup: Some(shown.lookup.clone()),
            reigns: shown.reigns.clone(),
            last_changes: shown.last_changes.clone(),
            own,
            seals: Arc::new(self.seals.values().flatten().copied().collect()),
            unheld: Arc::new(self.unheld.clone()),
            converting: ring.conversion.is_some(),
            converted: ring.converted,
            ..self.view.clone()
        }
    }

    fn retain(&mut self, copies: BTreeMap<SessionId, Vec<Slot>>) {
        for (session, slots) in copies {
            self.live.retain(|slot, _| !slots.contains(slot));
            self.kept.entry(session).or_default().extend(slots);
        }
    }

    pub fn held(&self) -> Held {
        let live = self.live.iter().map(|(slot, at)| Holding {
            slot: *slot,
            copy: Copy::Live,
            attempt: 0,
            watermark: Some(*at),
            complete: true,
        });
        let staged = self
            .staging
            .iter()
            .map(|((session, slot), staged)| Holding {
                slot: *slot,
                copy: Copy::Staging(*session),
                attempt: staged.attempt,
                watermark: staged.watermark,
                complete: staged.watermark.is_some(),
            });
        let copies: Vec<Holding> = live.chain(staged).collect();
        Held {
            retained: self.kept.clone(),
            ..Held::from(copies)
        }
    }

    pub fn handle(&self, ring: &RingState) -> Option<Handle> {
        let member = ring.members.get(self.id())?;
        (member.incarnation == self.incarnation).then_some(member.handle)
    }

    fn adopt(&mut self, ring: &RingState, slot: Slot, me: Handle, head: Option<Head>) {
        let sets = ring.sets(slot);
        let reign = ring.reigns[slot.index()];
        let is_listed = sets.old.contains(&me);
        let running = ring.transition.as_ref();
        let gained = running.filter(|_| !is_listed && sets.new.contains(&me));
        if let Some(transition) = gained {
            self.gain((transition.session(), slot), transition.step, head);
        }
        let Some(at) = self.live.get_mut(&slot) else {
            return;
        };
        if sets.owner() != Some(me) {
            // A replica catches up by fetching from the owner, unless it sealed the term, or from
            // replicated writes.
            let refuses = self.view.seals.get(&slot) == Some(&reign);
            let takes = |head: &Head| {
                let sent = head.sent.map(|sent| self.view.judge_replica(slot, sent));
                let sent = matches!(sent, Some(Ok(_))) && follows(*at, head.at);
                head.at.reign == reign && (head.answers && !refuses || sent)
            };
            *at = head.filter(takes).map_or(*at, |head| (*at).max(head.at));
            if head.is_some_and(|head| head.answers && *at >= head.at) {
                self.old.remove(&slot);
            }
            return;
        }
        if self.old.contains(&slot) {
            return;
        }
        self.owned.push(slot);
        self.cuts.insert(slot, *at);
        if let Some(transition) = running.filter(|transition| transition.step == Step::Joint)
            && sets.step.is_some()
        {
            let key = (transition.session(), slot);
            // A failover invalidates a joint position from an older ownership term.
            let recorded = self.joint.entry(key).or_insert(*at);
            if recorded.reign < reign {
                *recorded = *at;
            }
        }
    }

    /// Seals the slots that the switch takes from their only replica, until the next view.
    pub fn seal_for_switch(&mut self, facts: Told<'_>) {
        for (slot, term) in self.view.own.into_iter().flat_map(|own| facts.sealed(own)) {
            Arc::make_mut(&mut self.view.seals).insert(slot, term);
        }
    }

    /// The last position of the slot's live replica, or of a staging replica that is ready for promotion.
    pub fn last(&self, ring: &RingState, slot: Slot) -> Option<Position> {
        let staged = ring.transition.as_ref().and_then(|running| {
            let staged = self.staging.get(&(running.session(), slot))?;
            staged.watermark.filter(|_| !staged.damaged)
        });
        staged.or(self.live.get(&slot).copied())
    }

    /// Whether the node has all of the slot, in a live replica or in staging that it will promote.
    pub fn holds(&self, slot: Slot) -> bool {
        let whole = |((_, of), staged): (&(SessionId, Slot), &Staged)| {
            *of == slot && staged.watermark.is_some() && !staged.damaged
        };
        self.live.contains_key(&slot) || self.staging.iter().any(whole)
    }

    fn gain(&mut self, key: (SessionId, Slot), step: Step, head: Option<Head>) {
        match step {
            // The staging replica was already promoted or demoted when the node adopted the epoch.
            Step::Switched | Step::FlippingBack => {}
            Step::Prepared
            | Step::Writing
            | Step::Copying
            | Step::CatchingUp
            | Step::Verified
            | Step::Joint => {
                let drops = &mut self.drops_a_record;
                let staged = self.staging.entry(key).or_insert_with(|| Staged {
                    attempt: 1,
                    ..Staged::default()
                });
                let Some(head) = head.filter(|head| head.answers) else {
                    return;
                };
                if staged.damaged && staged.cut <= head.cut {
                    // The digests differed at a newer cut, so start a new copy attempt.
                    *staged = Staged {
                        attempt: staged.attempt + 1,
                        ..Staged::default()
                    };
                } else if self.copies_in_pages
                    && staged.cut.is_none()
                    && staged.cursor.is_none_or(|cut| cut.reign != head.at.reign)
                {
                    // This is the first page. A new term voids the pages of an earlier one.
                    staged.attempt += u32::from(staged.cursor.is_some());
                    staged.cursor = Some(head.at);
                    return;
                }
                // A copy lacks the writes that landed behind its cursor, until it fetches the tail.
                let held = staged.cursor.take().unwrap_or(head.at);
                if staged.cut.is_none() {
                    staged.cut = Some(held);
                    staged.damaged = std::mem::take(drops);
                }
                staged.watermark = staged.watermark.max(Some(held));
            }
        }
    }

    /// Lifts the seals of batches that are over, and durably fences the owners in failovers.
    fn refuse(&mut self, ring: &RingState, directive: &Directive) {
        if horizon(directive) < self.horizon {
            return;
        }
        let open = |id: &BatchId| {
            *id > horizon(directive) || directive.batches.iter().any(|order| order.batch.id == *id)
        };
        self.seals.retain(|id, _| open(id));
        self.sealed.retain(|id, _| open(id));
        self.confirmed.retain(|id, _| open(id));
        self.succeeded.retain(|id, _| open(id));
        self.fenced.retain(open);
        for BatchOrder { batch, .. } in &directive.batches {
            if batch.intent.is_some() && batch.id > self.horizon {
                self.fenced.insert(batch.id);
                self.seal(ring, batch);
            }
        }
    }

    /// As a failover's successor, stores the sealed replicas' tails before it reports them as read.
    fn succeed(&mut self, directive: &Directive, tails: &BTreeMap<BatchId, Tails>) {
        for BatchOrder { batch, .. } in &directive.batches {
            let Some((from, positions)) = tails.get(&batch.id) else {
                continue;
            };
            for (slot, tail) in batch.slots.iter().zip(positions) {
                if let Some(at) = self.live.get_mut(slot) {
                    *at = (*at).max(*tail);
                }
            }
            self.succeeded.insert(batch.id, from.clone());
        }
    }

    /// Seals the batch's slots in their current ownership terms.
    fn seal(&mut self, ring: &RingState, batch: &HandoverBatch) {
        let reign = |slot: &Slot| (*slot, ring.reigns[slot.index()]);
        let slots = batch.slots.iter().map(reign).collect();
        self.seals.entry(batch.id).or_insert(slots);
        let seals = self.seals.values().flatten().copied();
        self.view.seals = Arc::new(seals.collect());
    }

    fn hand_over(&mut self, ring: &RingState, directive: &Directive) {
        if horizon(directive) < self.horizon {
            return;
        }
        for BatchOrder { batch, sealed, .. } in &directive.batches {
            if batch.intent.is_some() {
                continue;
            }
            if batch.owner == *self.id() {
                // Seal only once. No write follows, so the final positions cannot change.
                let is_trusted = !batch.slots.iter().any(|slot| self.old.contains(slot));
                if batch.id > self.horizon && !self.sealed.contains_key(&batch.id) && is_trusted {
                    let held = |slot| self.live.get(slot).copied().unwrap_or_default();
                    let positions = batch.slots.iter().map(held).collect();
                    self.sealed.insert(batch.id, positions);
                    self.seal(ring, batch);
                }
            } else if sealed.len() == batch.slots.len() {
                let mut pairs = batch.slots.iter().zip(sealed);
                if pairs.all(|(slot, last)| self.live.get(slot) == Some(last)) {
                    self.confirmed.insert(batch.id, sealed.clone());
                }
            }
        }
        self.horizon = horizon(directive);
    }

    fn whole_report(
        &self,
        ring: &RingState,
        me: Option<Handle>,
        verify: &[Slot],
        heads: &[Option<Head>],
    ) -> Report {
        let mut report = Report {
            adopted: self.adopted,
            stopping_ms: self.stopping.then_some(20_000),
            untrusted: self.refills.clone().unwrap_or_default(),
            unheld: self.refills.as_ref().map_or(0, |slots| slots.len() as u32),
            // Busy batches, idle ones and agents that do not tell all occur.
            busy: (!self.adopted.0.is_multiple_of(3)).then(|| {
                let sealed = self.sealed.keys().copied();
                sealed.filter(|id| id.0.is_multiple_of(2)).collect()
            }),
            sealed: self.sealed.clone(),
            confirmed: self.confirmed.clone(),
            fenced: self.fenced.clone(),
            succeeded: self.succeeded.clone(),
            retained: self
                .kept
                .iter()
                .map(|(of, slots)| (*of, slots.iter().copied().collect()))
                .collect(),
            ..Report::default()
        };
        report.untrusted.extend(&self.old);
        if me.is_none() {
            return report;
        }
        let id_of = |handle: Handle| ring.by_handle(handle).map(|member| member.node_id.clone());
        for ((session, slot), staged) in &self.staging {
            let cut = heads[slot.index()]
                .and_then(|head| head.cut)
                .filter(|cut| staged.cut.is_some() && staged.watermark >= Some(*cut));
            report.slots.push(SlotReport {
                slot: *slot,
                session: *session,
                attempt: staged.attempt,
                staged: true,
                copied: staged.cut,
                watermark: staged.watermark,
                digest: cut.map(|cut| (cut, digest(*slot, staged.damaged), 1)),
                ..SlotReport::default()
            });
        }
        for slot in verify {
            let cut = heads[slot.index()]
                .and_then(|head| head.cut)
                .filter(|cut| self.live.get(slot).is_some_and(|at| at >= cut));
            report.slots.push(SlotReport {
                slot: *slot,
                digest: cut.map(|cut| (cut, digest(*slot, false), 1)),
                ..SlotReport::default()
            });
        }
        for slot in &self.owned {
            let sets = ring.sets(*slot);
            let session = ring.transition.as_ref().filter(|_| sets.step.is_some());
            let base = SlotReport {
                slot: *slot,
                session: session.map_or(SessionId(0), TransitionState::session),
                ..SlotReport::default()
            };
            let digest = self
                .cuts
                .get(slot)
                .map(|cut| (*cut, digest(*slot, false), 1));
            let mut for_peer = |peer: Handle| {
                report.slots.push(SlotReport {
                    digest,
                    for_gainer: id_of(peer),
                    ..base.clone()
                });
            };
            if sets.step.is_some() {
                sets.gainers().for_each(&mut for_peer);
            } else if !ring.retained.is_empty() {
                sets.old.iter().skip(1).copied().for_each(&mut for_peer);
            }
            if sets.step == Some(Step::Joint) && sets.stayers_must_prove(ring.quorums()) {
                let stays = |peer: &&Handle| sets.new.contains(peer);
                for peer in sets.old.iter().skip(1).filter(stays) {
                    report.slots.push(SlotReport {
                        slot: *slot,
                        digest,
                        for_gainer: id_of(*peer),
                        ..SlotReport::default()
                    });
                }
            }
            if let Some(joint) = self.joint.get(&(base.session, *slot)) {
                report.slots.push(SlotReport {
                    joint: Some(*joint),
                    ..base
                });
            }
        }
        report
    }
}

fn digest(slot: Slot, damaged: bool) -> [u8; 32] {
    let mut bytes = [slot.0 as u8; 32];
    bytes[31] = u8::from(damaged);
    bytes
}
