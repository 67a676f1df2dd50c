//! A sidecar process, after `agent/src/control/adopt/{seals,assign}.rs` and `stores/sidecar/src/exclusive`.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use annulus_membership::{
    BatchId, BatchOrder, Directive, MoveProgress, Report, RingState, SlotReport,
};
use annulus_ring::{Epoch, Handle, Incarnation, NodeId, Position, SessionId, Slot, Step};

use super::service::{Call, Grant, Hook, Service, Session, Terms};

pub const WINDOW_MS: u64 = 5_000;

/// What survives a crash of the sidecar.
#[derive(Clone, Default)]
pub struct Disk {
    pub incarnation: Incarnation,
    pub view: Option<Rc<RingState>>,
    seals: BTreeMap<BatchId, Terms>,
    pub horizon: BatchId,
    /// The last instance that was granted a lease.
    holder: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Known {
    Absent,
    Prepared(SessionId),
    Served(Epoch),
}

/// The call that the sidecar waits for.
struct Pending {
    call: Call,
    /// The batch that it is for, and the positions to report on success.
    batch: Option<(BatchId, Vec<Position>)>,
    transition: SessionId,
}

/// All times are on the sidecar's own clock.
pub struct Sidecar {
    id: NodeId,
    pub disk: Disk,
    /// Whether the service's instance is waiting for its predecessor's lease to expire.
    pub is_blocked: bool,
    window_until_ms: u64,
    holder_until_ms: u64,
    /// The instance that last asked for a lease, and the time on its clock.
    asked: Option<(u64, u64)>,
    session: Option<Session>,
    must_attach: bool,
    orders: Vec<BatchOrder>,
    /// Batches up to this ID began before this process's first directive.
    inherited: Option<BatchId>,
    known: BTreeMap<Slot, Known>,
    called: BTreeSet<BatchId>,
    pending: Option<Pending>,
    board: Report,
    /// The instance for which the terms were renewed, as the last directive said. `None` before the first.
    renewed: Option<Option<String>>,
}

impl Sidecar {
    pub fn start(id: NodeId, disk: Disk, now_ms: u64) -> Self {
        Self {
            id,
            holder_until_ms: disk
                .holder
                .map_or(0, |_| now_ms + WINDOW_MS + WINDOW_MS / 10),
            disk,
            is_blocked: false,
            window_until_ms: 0,
            asked: None,
            session: None,
            must_attach: true,
            orders: Vec::new(),
            inherited: None,
            known: BTreeMap::new(),
            called: BTreeSet::new(),
            pending: None,
            board: Report::default(),
            renewed: None,
        }
    }

    pub fn adopted(&self) -> Epoch {
        self.disk.view.as_ref().map_or(Epoch(0), |view| view.epoch)
    }

    pub fn renew(&mut self, sent_ms: u64) {
        self.window_until_ms = self.window_until_ms.max(sent_ms + WINDOW_MS);
    }

    fn is_own(&self, view: &RingState, handle: Handle) -> bool {
        let member = view.by_handle(handle);
        member.is_some_and(|member| {
            member.node_id == self.id && member.incarnation == self.disk.incarnation
        })
    }

    fn owns(&self, view: &RingState, slot: Slot) -> bool {
        view.sets(slot)
            .owner()
            .is_some_and(|owner| self.is_own(view, owner))
    }

    fn is_incoming(&self, view: &RingState, slot: Slot) -> bool {
        view.sets(slot)
            .gainers()
            .any(|handle| self.is_own(view, handle))
    }

    fn seal(&self, slot: Slot) -> Option<Epoch> {
        self.disk
            .seals
            .values()
            .find_map(|terms| terms.get(&slot).copied())
    }

    /// Applies a directive, which always follows the view of its epoch.
    pub fn direct(&mut self, directive: Directive) {
        let view = self.disk.view.clone().unwrap();
        let horizon = directive.batches_over.max(directive.last_batch);
        let seen = std::mem::replace(&mut self.disk.horizon, horizon);
        let is_open = |id: &BatchId| directive.batches.iter().any(|order| order.batch.id == *id);
        self.disk.seals.retain(|id, _| is_open(id));
        self.board.sealed.retain(|id, _| is_open(id));
        self.board.confirmed.retain(|id, _| is_open(id));
        self.board.moves.retain(|id, _| is_open(id));
        for BatchOrder { batch, .. } in &directive.batches {
            if batch.id > seen && batch.slots.iter().all(|slot| self.owns(&view, *slot)) {
                let terms = batch
                    .slots
                    .iter()
                    .map(|slot| (*slot, view.reigns[slot.index()]));
                self.disk.seals.insert(batch.id, terms.collect());
            }
            if self.inherited.is_none() && batch.successor == self.id {
                self.fail(batch.id);
            }
        }
        self.inherited = self.inherited.or(Some(horizon));
        self.orders = directive.batches;
        self.renewed = Some(directive.service_instance);
    }

    fn fail(&mut self, batch: BatchId) {
        self.board.moves.entry(batch).or_default().failed = true;
    }

    /// This node's hook for a batch, and the positions to report on success.
    fn part_in(&self, view: &RingState, order: &BatchOrder) -> Option<(Hook, Vec<Position>)> {
        let (batch, slots) = (&order.batch, order.batch.slots.clone());
        let is_sealed = |slot: &Slot| self.owns(view, *slot) && self.seal(*slot).is_some();
        if batch.owner == self.id && slots.iter().all(is_sealed) {
            let last = |slot: &Slot| Position::new(view.reigns[slot.index()], 0);
            let positions = slots.iter().map(last).collect();
            return Some((Hook::Release(slots), positions));
        }
        let catches_up = Some(batch.id) > self.inherited
            && !order.sealed.is_empty()
            && slots.iter().all(|slot| self.is_incoming(view, *slot));
        let (source, cursor) = (batch.owner.clone(), order.cursor.clone());
        catches_up.then(|| {
            (
                Hook::Import {
                    source,
                    slots,
                    cursor,
                },
                order.sealed.clone(),
            )
        })
    }

    /// Starts the most urgent hook, unless one is running.
    pub fn next_call(&mut self, id: u64, now_ms: u64) -> Option<Call> {
        let view = self.disk.view.clone()?;
        if let Some(pending) = &self.pending {
            let is_aborted = pending.batch.as_ref().is_some_and(|(batch, _)| {
                let mut orders = self.orders.iter();
                !orders
                    .any(|order| order.batch.id == *batch && self.part_in(&view, order).is_some())
            });
            if is_aborted {
                self.abandon();
            }
            return None;
        }
        if now_ms >= self.window_until_ms {
            return None;
        }
        let (hook, batch) = self.plan(&view)?;
        let session = self.session.unwrap_or_default();
        // An earlier instance may still serve the slots under its own lease, in the same terms.
        if !matches!(hook, Hook::Attach(_)) && self.disk.holder != Some(session.instance) {
            return None;
        }
        self.called.extend(batch.as_ref().map(|(batch, _)| *batch));
        if let Hook::Release(slots) | Hook::Import { slots, .. } = &hook {
            self.known.retain(|slot, _| !slots.contains(slot));
        }
        let call = Call { id, session, hook };
        self.pending = Some(Pending {
            call: call.clone(),
            batch,
            transition: view.last_transition.into(),
        });
        Some(call)
    }

    #[allow(clippy::type_complexity, reason = "it mirrors the fields of `Pending`")]
    fn plan(&self, view: &RingState) -> Option<(Hook, Option<(BatchId, Vec<Position>)>)> {
        let is_known = |slot: Slot, known: Known| self.known.get(&slot) == Some(&known);
        let all = view
            .slots
            .slots()
            .map(|slot| (slot, view.reigns[slot.index()]));
        let mut terms: Terms = all
            .filter(|(slot, term)| self.owns(view, *slot) && self.seal(*slot) != Some(*term))
            .collect();
        if self.must_attach {
            return Some((Hook::Attach(terms), None));
        }
        terms.retain(|slot, term| !is_known(*slot, Known::Served(*term)));
        if !terms.is_empty() {
            let is_reassigned = |slot: &Slot| view.begun_empty.get(slot) == terms.get(slot);
            let reassigned = terms.keys().copied().filter(is_reassigned).collect();
            return Some((Hook::Gained { terms, reassigned }, None));
        }
        for order in self
            .orders
            .iter()
            .filter(|order| !self.called.contains(&order.batch.id))
        {
            if let Some((hook, positions)) = self.part_in(view, order) {
                return Some((hook, Some((order.batch.id, positions))));
            }
        }
        let lost: Vec<_> = view
            .slots
            .slots()
            .filter(|slot| {
                !is_known(*slot, Known::Absent)
                    && !self.owns(view, *slot)
                    && !self.is_incoming(view, *slot)
            })
            .collect();
        if !lost.is_empty() {
            return Some((Hook::Lost(lost), None));
        }
        let warming = view
            .transition
            .as_ref()
            .filter(|transition| transition.step == Step::Copying)?;
        let slot = view.slots.slots().find(|slot| {
            self.is_incoming(view, *slot) && !is_known(*slot, Known::Prepared(warming.session()))
        })?;
        let source = view.by_handle(view.slots.list(slot)[0])?.node_id.clone();
        Some((
            Hook::Import {
                source,
                slots: vec![slot],
                cursor: None,
            },
            None,
        ))
    }

    pub fn awaits(&self, call: u64) -> bool {
        self.pending
            .as_ref()
            .is_some_and(|pending| pending.call.id == call)
    }

    /// Gives up on the running call, which may still reach the service.
    pub fn abandon(&mut self) {
        let Some(pending) = self.pending.take() else {
            return;
        };
        self.must_attach = true;
        if let Hook::Gained { terms, .. } = &pending.call.hook {
            self.known.retain(|slot, _| !terms.contains_key(slot));
        }
        if let Some((batch, _)) = pending.batch {
            self.fail(batch);
        }
    }

    /// Takes a release's response that names a busy slot. The call has ended, so no attach is needed.
    pub fn busy(&mut self, call: u64, slot: Slot, grace_ms: u64) {
        let pending = self.pending.take_if(|pending| pending.call.id == call);
        if let Some((batch, _)) = pending.and_then(|pending| pending.batch) {
            let progress = MoveProgress {
                failed: true,
                busy: vec![slot],
                grace_ms,
                ..MoveProgress::default()
            };
            self.board.moves.insert(batch, progress);
        }
    }

    /// Takes the service's response to a call: its session, or `None` for a failure.
    pub fn replied(&mut self, call: u64, reply: Option<Session>) {
        if !self.awaits(call) {
            return;
        }
        let Some(session) = reply else {
            return self.abandon();
        };
        let pending = self.pending.take().unwrap();
        match (pending.call.hook, pending.batch) {
            (Hook::Attach(_), _) => self.attached(session),
            (Hook::Gained { terms, .. }, _) => {
                let served = terms
                    .into_iter()
                    .map(|(slot, term)| (slot, Known::Served(term)));
                self.known.extend(served);
            }
            (Hook::Lost(slots), _) => {
                self.known
                    .extend(slots.into_iter().map(|slot| (slot, Known::Absent)));
            }
            (Hook::Release(_), batch) => {
                let (batch, positions) = batch.unwrap();
                let cursor = Some(session.instance.to_string());
                self.board.sealed.insert(batch, positions);
                self.board.moves.insert(
                    batch,
                    MoveProgress {
                        cursor,
                        ..MoveProgress::default()
                    },
                );
            }
            (Hook::Import { .. }, Some((batch, positions))) => {
                self.board.confirmed.insert(batch, positions);
                self.board.moves.insert(batch, MoveProgress::default());
            }
            (Hook::Import { slots, .. }, None) => {
                let prepared = Known::Prepared(pending.transition);
                self.known
                    .extend(slots.into_iter().map(|slot| (slot, prepared)));
            }
        }
    }

    fn attached(&mut self, session: Session) {
        let previous = self.session.replace(session);
        if previous.is_none_or(|previous| previous.instance != session.instance) {
            self.known.clear();
            let running = self.orders.iter().map(|order| order.batch.id);
            let called: Vec<_> = running.filter(|id| self.called.contains(id)).collect();
            called.into_iter().for_each(|batch| self.fail(batch));
        }
        self.known
            .retain(|_, known| !matches!(known, Known::Served(_)));
        self.must_attach = false;
    }

    /// Takes a response to the lease hook, which asks for the next lease.
    pub fn asked_by(&mut self, service: &Service, service_ms: u64) {
        self.asked = Some((service.session.instance, service_ms));
        self.must_attach |= self.session != Some(service.session);
    }

    pub fn grant(&mut self, now_ms: u64) -> Option<Grant> {
        let (instance, asked_ms) = self.asked.take()?;
        self.session
            .filter(|session| session.instance == instance)?;
        let is_successor = self.disk.holder.is_some_and(|holder| holder != instance);
        self.is_blocked = is_successor && now_ms < self.holder_until_ms;
        let name = (is_successor && !self.is_blocked).then(|| instance.to_string());
        let is_renewed = self
            .renewed
            .as_ref()
            .is_some_and(|known| known.is_none() || *known == name);
        self.is_blocked |= name.is_some() && !is_renewed;
        self.board.service.restarted_as = name;
        if self.is_blocked {
            return None;
        }
        let left_ms = self.window_until_ms.saturating_sub(now_ms);
        self.disk.holder = Some(instance);
        self.holder_until_ms = self.holder_until_ms.max(now_ms + left_ms + left_ms / 10);
        Some(Grant {
            instance,
            until_ms: asked_ms + left_ms,
        })
    }

    pub fn report(&self) -> Report {
        let mut report = Report {
            adopted: self.adopted(),
            ..self.board.clone()
        };
        if let Some(view) = &self.disk.view
            && let Some(transition) = &view.transition
        {
            let session = transition.session();
            for slot in transition
                .target
                .keys()
                .filter(|slot| self.is_incoming(view, **slot))
            {
                let is_prepared = self.known.get(slot) == Some(&Known::Prepared(session));
                report.slots.push(SlotReport {
                    slot: *slot,
                    session,
                    staged: true,
                    copied: is_prepared.then(Position::default),
                    ..SlotReport::default()
                });
            }
        }
        report
    }
}
