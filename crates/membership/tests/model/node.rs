//! An honest data node, with positions instead of data: what it holds is the truth that promises
//! are checked against. It makes everything durable before it says it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_membership::{
    Birth, Directive, Hello, Registration, Report, RingState, SlotReport, TransitionState, Wave,
    WaveId, WaveOrder,
};
use annulus_ring::{
    Epoch, Handle, Incarnation, NodeId, Position, RingName, SessionId, Slot, Step,
    admission::{Intent, NodeView, ReplicaStamp},
    copies::{Copy, Held, Holding, Told},
};

use super::{intake::Intake, world::Shown};

/// A copy in staging.
#[derive(Clone, Debug, Default)]
pub struct Staged {
    pub attempt: u32,
    /// Cut of the complete copy.
    pub cut: Option<Position>,
    /// Held without holes up to here.
    pub mark: Option<Position>,
    /// A record was dropped on the way: only a digest can tell.
    pub damaged: bool,
}

/// What a node gets of a range's owner while that owner runs.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// Its last write.
    pub at: Position,
    /// Where it made its last digest.
    pub cut: Option<Position>,
    /// It gives this node its records when asked.
    pub answers: bool,
    /// How it stamps the writes that it sends to this node by itself.
    pub sent: Option<ReplicaStamp>,
}

/// Whose tails a failover's successor reads, and the highest position in them, by the wave's slots.
pub type Tails = (Vec<NodeId>, Vec<Position>);

/// A batch up to this ID is over for the node unless the directive lists it.
fn horizon(directive: &Directive) -> WaveId {
    directive.waves_over.max(directive.last_wave)
}

/// Whether nothing lies between two writes.
fn follows(one: Position, next: Position) -> bool {
    next == Position::new(one.reign, one.seq + 1)
}

/// What a slot becomes when the ring is cut twice as fine.
pub fn halves(slot: Slot) -> [Slot; 2] {
    [Slot(2 * slot.0), Slot(2 * slot.0 + 1)]
}

#[derive(Clone, Debug)]
pub struct Node {
    pub registration: Registration,
    pub incarnation: Incarnation,
    /// Its process runs.
    pub runs: bool,
    /// It has a link to the present leader.
    pub linked: bool,
    /// When it sent its last renewal that counts.
    pub renewed_ms: u64,
    pub adopted: Epoch,
    /// Ranges held whole, served, and up to where.
    pub live: BTreeMap<Slot, Position>,
    pub staging: BTreeMap<(SessionId, Slot), Staged>,
    /// What it has received in the running repartition.
    pub intake: Option<Intake>,
    /// Copies kept after their range was lost.
    pub kept: BTreeMap<SessionId, BTreeSet<Slot>>,
    /// The batches sealed here, with F.
    pub sealed: BTreeMap<WaveId, Vec<Position>>,
    /// Ranges whose owner is refused here, by wave, with the refused reign.
    seals: BTreeMap<WaveId, Vec<(Slot, Epoch)>>,
    /// Ranges that list this node, and of which it holds nothing.
    unheld: BTreeSet<Slot>,
    /// By which it admits requests.
    pub view: NodeView,
    confirmed: BTreeMap<WaveId, Vec<Position>>,
    /// The failovers whose owners are fenced here: their tails stay as they are.
    pub fenced: BTreeSet<WaveId>,
    /// The failovers whose tails it stored, and whose they were.
    succeeded: BTreeMap<WaveId, Vec<NodeId>>,
    /// The highest batch ID that a directive has accounted for.
    pub horizon: WaveId,
    /// The state that its last view was made from; see [`Shown::state`].
    pub persisted: Option<Arc<RingState>>,
    /// J of the ranges it owns, by session.
    pub joint: BTreeMap<(SessionId, Slot), Position>,
    /// Ranges it owns as far as it knows.
    owned: Vec<Slot>,
    cuts: BTreeMap<Slot, Position>,
    /// The next copy drops a record.
    pub drops_a_record: bool,
    /// What it said last: durable, so a new link opens with it.
    pub report: Report,
    /// The directory it had before its disk was emptied.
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
            horizon: WaveId(0),
            persisted: None,
            joint: BTreeMap::new(),
            owned: Vec::new(),
            cuts: BTreeMap::new(),
            drops_a_record: false,
            report: Report::default(),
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

    /// Draws a new birth for a new directory, as an agent does when it is told `discard`.
    pub fn start_anew(&mut self, birth: Birth) {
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
        self.start_anew(birth);
        let lives = |node: &Self| node.is(living);
        self.aside = older
            .filter(|older| lives(older) && !lives(&old))
            .or_else(|| Some(Box::new(old)));
    }

    /// The old disk is put back, and this one set aside.
    pub fn restore(&mut self) {
        if let Some(old) = self.aside.take() {
            let new = std::mem::replace(self, *old);
            self.forget();
            self.linked = false;
            self.runs = true;
            self.aside = Some(Box::new(new));
        }
    }

    /// This directory or the one set aside, whichever is of that life.
    pub fn life(&self, incarnation: Incarnation) -> Option<&Self> {
        if self.incarnation == incarnation {
            return Some(self);
        }
        self.aside
            .as_deref()
            .filter(|aside| aside.incarnation == incarnation)
    }

    /// Every copy becomes copies of the two halves of its range, here and in the directory set aside.
    pub fn split(&mut self) {
        let live = std::mem::take(&mut self.live).into_iter();
        self.live = live
            .flat_map(|(slot, at)| halves(slot).map(|half| (half, at)))
            .collect();
        for slots in self.kept.values_mut() {
            *slots = slots.iter().copied().flat_map(halves).collect();
        }
        self.staging.clear();
        self.joint.clear();
        self.cuts.clear();
        self.owned.clear();
        self.seals.clear();
        self.sealed.clear();
        self.confirmed.clear();
        self.fenced.clear();
        self.succeeded.clear();
        self.horizon = WaveId(0);
        if let Some(aside) = &mut self.aside {
            aside.split();
        }
    }

    /// Its process is over, and another one knows nothing of the ring until a server has welcomed it.
    pub fn forget(&mut self) {
        self.view = NodeView::unknown(self.view.ring.clone(), self.view.node.clone());
        self.intake.iter_mut().for_each(Intake::restart);
        self.report.repartition = None;
    }

    /// Stores a write that an owner sends here, or its own; whether it is held then, with all before it.
    /// Real replicas hold it without those too, and say so: fewer writes are acknowledged here.
    pub fn take(&mut self, slot: Slot, copy: Copy, at: Position) -> bool {
        let held = match copy {
            Copy::Live => self.live.get_mut(&slot),
            Copy::Staging(session) => {
                let staged = self.staging.get_mut(&(session, slot));
                staged.and_then(|staged| staged.mark.as_mut())
            }
            Copy::Retained(_) => None,
        };
        held.filter(|held| follows(**held, at))
            .map(|held| *held = at)
            .is_some()
    }

    /// One write to each range for which it admits one, that nobody else gets yet.
    pub fn write(&mut self) {
        for (slot, at) in &mut self.live {
            let admitted = self.view.judge_place(self.view.place(*slot)).is_ok();
            let owned = self.view.judge_owner(*slot, None, Some(Intent::Write));
            if admitted && owned.is_ok() {
                at.seq += 1;
            }
        }
    }

    /// Where it stands in a range that it may be read for.
    pub fn head(&self, slot: Slot) -> Option<(Position, Option<Position>)> {
        let at = *self.live.get(&slot)?;
        Some((at, self.cuts.get(&slot).copied()))
    }

    /// Adopts the newest epoch and does what it and the directive ask. Answers with the retained
    /// copies that were deleted under a permit.
    pub fn act(
        &mut self,
        (ring, shown, told): (&RingState, &Shown, Told<'_>),
        directive: &Directive,
        heads: &[Option<Head>],
        tails: &BTreeMap<WaveId, Tails>,
    ) -> Vec<Slot> {
        self.persisted.clone_from(&shown.state);
        self.cut_over(ring);
        if ring.epoch > self.adopted && ring.seals_at_switch() {
            // Writes may have followed an earlier joint step.
            self.joint.clear();
        }
        // Refused first: what it then adopts of a silent owner's writes is none.
        self.refuse(ring, directive);
        let me = self.handle(ring);
        if let (Some(me), true) = (me, ring.epoch > self.adopted) {
            self.obey(told, me);
        }
        self.adopted = self.adopted.max(ring.epoch);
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
            // It serves nobody.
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

    /// What is asked of its copies before it serves under a new epoch, by the agent's own rule.
    fn obey(&mut self, told: Told<'_>, me: Handle) {
        let asked = told.before(me, &self.held(), true, self.adopted);
        self.retain(asked.retain);
        for (session, slots) in asked.promote {
            for slot in slots {
                let staged = self.staging.remove(&(session, slot));
                let mark = staged.and_then(|staged| staged.mark);
                self.live.insert(slot, mark.unwrap_or_default());
            }
        }
        if let Some((session, slots)) = asked.demote {
            for slot in slots {
                let at = self.live.remove(&slot);
                let staged = Staged {
                    attempt: 1,
                    cut: at,
                    mark: at,
                    damaged: false,
                };
                self.staging.insert((session, slot), staged);
            }
        }
        // Refused, whatever is held of it.
        self.live.retain(|slot, _| !asked.unheld.contains(slot));
        self.unheld = asked.unheld;
        let found = asked.found.into_iter();
        self.live
            .extend(found.map(|slot| (slot, Position::default())));
        for (slot, reign) in asked.begin {
            self.live.insert(slot, Position::new(reign, 0));
        }
        self.retain(told.given_up(me, &self.held()));
    }

    fn judges_by(&self, ring: &RingState, shown: &Shown, own: Option<Handle>) -> NodeView {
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

    fn held(&self) -> Held {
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
                watermark: staged.mark,
                complete: staged.mark.is_some(),
            });
        let copies: Vec<Holding> = live.chain(staged).collect();
        Held {
            retained: self.kept.clone(),
            ..Held::from(copies)
        }
    }

    fn handle(&self, ring: &RingState) -> Option<Handle> {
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
            // What the owner gives when it is asked, which nobody does who refuses it, and what it sends.
            let refuses = self.view.seals.get(&slot) == Some(&reign);
            let takes = |head: &Head| {
                let sent = head.sent.map(|sent| self.view.judge_replica(slot, sent));
                let sent = matches!(sent, Some(Ok(_))) && follows(*at, head.at);
                head.at.reign == reign && (head.answers && !refuses || sent)
            };
            *at = head.filter(takes).map_or(*at, |head| (*at).max(head.at));
            return;
        }
        self.owned.push(slot);
        self.cuts.insert(slot, *at);
        if let Some(transition) = running.filter(|one| one.step == Step::Joint)
            && sets.step.is_some()
        {
            let key = (transition.session(), slot);
            // A failover voids what was said of an older reign.
            let said = self.joint.entry(key).or_insert(*at);
            if said.reign < reign {
                *said = *at;
            }
        }
    }

    /// Seals the slots that the switch takes from their only replica, until the next view.
    pub fn seal_for_switch(&mut self, told: Told<'_>) {
        for (slot, term) in self.view.own.into_iter().flat_map(|own| told.sealed(own)) {
            Arc::make_mut(&mut self.view.seals).insert(slot, term);
        }
    }

    /// The last position of a slot that it holds, live or ready to be promoted.
    pub fn last(&self, ring: &RingState, slot: Slot) -> Option<Position> {
        let staged = ring.transition.as_ref().and_then(|running| {
            let staged = self.staging.get(&(running.session(), slot))?;
            staged.mark.filter(|_| !staged.damaged)
        });
        staged.or(self.live.get(&slot).copied())
    }

    /// Whether a read that reaches it, now or once it has woken up, finds all of the range.
    pub fn holds(&self, slot: Slot) -> bool {
        let whole = |((_, of), staged): (&(SessionId, Slot), &Staged)| {
            *of == slot && staged.mark.is_some() && !staged.damaged
        };
        self.live.contains_key(&slot) || self.staging.iter().any(whole)
    }

    fn gain(&mut self, key: (SessionId, Slot), step: Step, head: Option<Head>) {
        match step {
            // Before the epoch was served under.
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
                    // The digest at a younger cut differed: once more, from the beginning.
                    *staged = Staged {
                        attempt: staged.attempt + 1,
                        ..Staged::default()
                    };
                }
                if staged.cut.is_none() {
                    staged.cut = Some(head.at);
                    staged.damaged = std::mem::take(drops);
                }
                staged.mark = staged.mark.max(Some(head.at));
            }
        }
    }

    /// Lifts the seals of batches that are over, and durably fences the owners in failovers.
    fn refuse(&mut self, ring: &RingState, directive: &Directive) {
        if horizon(directive) < self.horizon {
            return;
        }
        let open = |id: &WaveId| {
            *id > horizon(directive) || directive.waves.iter().any(|order| order.wave.id == *id)
        };
        self.seals.retain(|id, _| open(id));
        self.sealed.retain(|id, _| open(id));
        self.confirmed.retain(|id, _| open(id));
        self.succeeded.retain(|id, _| open(id));
        self.fenced.retain(open);
        for WaveOrder { wave, .. } in &directive.waves {
            if wave.intent.is_some() && wave.id > self.horizon {
                self.fenced.insert(wave.id);
                self.seal(ring, wave);
            }
        }
    }

    /// As the successor: stores what the others hold since they refuse, before it says so.
    fn succeed(&mut self, directive: &Directive, tails: &BTreeMap<WaveId, Tails>) {
        for WaveOrder { wave, .. } in &directive.waves {
            let Some((from, positions)) = tails.get(&wave.id) else {
                continue;
            };
            for (slot, tail) in wave.slots.iter().zip(positions) {
                if let Some(at) = self.live.get_mut(slot) {
                    *at = (*at).max(*tail);
                }
            }
            self.succeeded.insert(wave.id, from.clone());
        }
    }

    /// Refuses writes of the wave's ranges in the reign that runs.
    fn seal(&mut self, ring: &RingState, wave: &Wave) {
        let reign = |slot: &Slot| (*slot, ring.reigns[slot.index()]);
        let slots = wave.slots.iter().map(reign).collect();
        self.seals.entry(wave.id).or_insert(slots);
        let seals = self.seals.values().flatten().copied();
        self.view.seals = Arc::new(seals.collect());
    }

    fn hand_over(&mut self, ring: &RingState, directive: &Directive) {
        if horizon(directive) < self.horizon {
            return;
        }
        for WaveOrder { wave, sealed, .. } in &directive.waves {
            if wave.intent.is_some() {
                continue;
            }
            if wave.owner == *self.id() {
                // Sealed once: from then on nothing is written, so F stays.
                if wave.id > self.horizon && !self.sealed.contains_key(&wave.id) {
                    let held = |slot| self.live.get(slot).copied().unwrap_or_default();
                    let positions = wave.slots.iter().map(held).collect();
                    self.sealed.insert(wave.id, positions);
                    self.seal(ring, wave);
                }
            } else if sealed.len() == wave.slots.len() {
                let mut pairs = wave.slots.iter().zip(sealed);
                if pairs.all(|(slot, last)| self.live.get(slot) == Some(last)) {
                    self.confirmed.insert(wave.id, sealed.clone());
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
        if me.is_none() {
            return report;
        }
        let id_of = |handle: Handle| ring.by_handle(handle).map(|member| member.node_id.clone());
        for ((session, slot), staged) in &self.staging {
            let cut = heads[slot.index()]
                .and_then(|head| head.cut)
                .filter(|cut| staged.cut.is_some() && staged.mark >= Some(*cut));
            report.slots.push(SlotReport {
                slot: *slot,
                session: *session,
                attempt: staged.attempt,
                staged: true,
                copied: staged.cut,
                watermark: staged.mark,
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
