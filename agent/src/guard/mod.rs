//! Who may do what under which epoch: admission of requests, and what is still in flight.
//!
//! ```text
//!   admit(place, stamp, intent) --> Admission (holds a token) -- dropped when the request is over
//!   adopt(view) --> swap; later requests see the new view
//!              '--> drained(): no token older than the view on the slots it changed
//! ```
//!
//! A token is counted under the lock of its slot, in which the view is read too. So after a swap
//! every token that was given by an older view is already counted, and "drained" means drained.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_ring::{Epoch, Generation, Handle, Slot, admission::Verdict};
use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use crate::{
    guard::{
        strain::Served,
        trust::Trust,
        window::{Moment, Window},
    },
    store::Copy,
    types::{metrics::Metrics, policy::Terms},
};

pub(crate) mod addressed;
mod flight;
pub mod grpc;
pub(crate) mod strain;
#[cfg(test)]
mod tests;
pub(crate) mod trust;
pub(crate) mod window;

use flight::{Flight, Tag, Token};

pub use annulus_ring::admission::{
    Group, Intent, NodeView, Peer, Place, Refusal, ReplicaStamp, SourceStamp, Stamp,
};

/// How long a request waits for an epoch that its sender has seen and this node has not.
pub const BEHIND_WAIT: Duration = Duration::from_millis(500);

/// Leave to carry out one request, under one view. Keep it until the request is over (for a write:
/// acknowledged or failed for good): while it lives, this node does not ack an epoch that changes
/// the slot.
#[derive(Debug)]
pub struct Admission {
    /// The generation admitted under.
    pub generation: Generation,
    /// The epoch admitted under: stamp what is sent to replicas with it.
    pub epoch: Epoch,
    /// The owner's reign: that of positions to assign.
    pub reign: Epoch,
    /// Which slot.
    pub slot: Slot,
    /// This node.
    pub own: Handle,
    /// Everybody who must receive a write, **this node included**; owner first.
    pub write_set: Vec<Peer>,
    /// The read set, **this node included**; owner first.
    pub read_set: Vec<Peer>,
    /// A write is acknowledged when every one of these is satisfied. One, or two while a
    /// transition is joint or switched.
    pub groups: Vec<Group>,
    /// Members of the read set, this node included, that must confirm the reign for an exact read:
    /// w of the list that is read.
    pub confirmations: usize,
    guard: EpochGuard,
    token: Token,
}

impl Admission {
    /// The others who must receive a write.
    pub fn replicas(&self) -> impl Iterator<Item = &Peer> {
        self.write_set.iter().filter(|peer| peer.handle != self.own)
    }

    /// The others of the read set.
    pub fn readers(&self) -> impl Iterator<Item = &Peer> {
        self.read_set.iter().filter(|peer| peer.handle != self.own)
    }

    /// Whether these members, all of which hold the write durably, make it acknowledged.
    #[must_use]
    pub fn satisfied(&self, holders: &[Handle]) -> bool {
        self.groups.iter().all(|group| group.satisfied(holders))
    }

    /// Whether this node may still answer: its safety window may have run out since it admitted the
    /// request, and somebody else own the range. To be asked last, once enough members hold a write
    /// or confirmed a read, right before the answer (story F11).
    ///
    /// # Errors
    /// [`Refusal::WindowOver`]: whether a write counts is for the next owner to say.
    pub fn may_answer(&self) -> Result<(), Refusal> {
        let answer = self.guard.in_window(self.slot);
        answer.map_err(|refusal| self.guard.refused(refusal))
    }

    /// Whether the guard's present view has changed the slot since: then `restamp`.
    #[must_use]
    pub fn outdated(&self) -> bool {
        self.guard.inner.view.load().last_change(self.slot) > self.epoch
    }

    /// The same request under the present view: same position, new sets. The old admission is
    /// dropped by the caller once the new one is in use. A seal does not hinder what was admitted
    /// before it: it must finish, or the owner never drains.
    ///
    /// # Errors
    /// [`Refusal`] if this node is no longer the owner in the same reign: the write is failed.
    pub fn restamp(&self) -> Result<Self, Refusal> {
        self.guard.locked(self.slot, true, |view, token| {
            view.judge_owner(self.slot, None, None)?;
            let reign = view.reign(self.slot);
            if reign != self.reign {
                let epoch = view.epoch();
                return Err(Refusal::Deposed {
                    epoch,
                    slot: self.slot,
                    reign,
                    asked: self.reign,
                });
            }
            self.guard.admission(view, self.slot, token)
        })
    }
}

/// Leave to store one replicated write in one copy. Keep it until the record is durable.
#[derive(Debug)]
pub struct ReplicaAdmission {
    /// The epoch admitted under.
    pub epoch: Epoch,
    /// The reign that runs.
    pub reign: Epoch,
    /// Which slot.
    pub slot: Slot,
    /// Into which copy.
    pub copy: Copy,
    _token: Token,
}

/// Admits, refuses and counts. Cheap to clone; all clones are one guard.
#[derive(Clone, Debug)]
pub struct EpochGuard {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    view: ArcSwap<NodeView>,
    changes: watch::Sender<Arc<NodeView>>,
    flight: Arc<Flight>,
    metrics: Arc<Metrics>,
    terms: ArcSwap<Terms>,
    /// Nothing was heard of the control plane for the link's silence.
    isolated: AtomicBool,
    window: Window,
    trust: ArcSwap<Trust>,
    requests: Counter,
    stale_requests: Counter,
}

impl EpochGuard {
    /// A guard that no agent drives: for a store's own tests. Views are given by [`Self::adopt`].
    #[must_use]
    pub fn detached(view: NodeView) -> Self {
        Self::new(view, Arc::default())
    }

    pub(crate) fn new(view: NodeView, metrics: Arc<Metrics>) -> Self {
        let flight = Arc::new(Flight::of(view.slot_count()));
        let view = Arc::new(view);
        let inner = Inner {
            changes: watch::Sender::new(view.clone()),
            view: ArcSwap::from(view),
            flight,
            metrics,
            terms: ArcSwap::from_pointee(Terms::default()),
            isolated: AtomicBool::new(false),
            window: Window::default(),
            trust: ArcSwap::default(),
            requests: Counter::default(),
            stale_requests: Counter::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// The ring's settings, as the adopted view brought them.
    pub(crate) fn terms(&self) -> Terms {
        **self.inner.terms.load()
    }

    /// Whether the ring is a cache ring. False until the first view arrives.
    #[must_use]
    pub fn is_cache(&self) -> bool {
        self.terms().is_cache()
    }

    /// Whether incoming replicas are filled before the switch. False only in a cache ring without a
    /// warm-up.
    #[must_use]
    pub fn copies_slots(&self) -> bool {
        self.terms().copies
    }

    pub(crate) fn set_terms(&self, terms: Terms) {
        self.inner.terms.store(Arc::new(terms));
    }

    /// The ring's safety window, for a store's own tests of [`Admission::may_answer`]: this node was
    /// confirmed a moment ago, and a window of zero is over.
    pub fn confirm_for(&self, window: Duration) {
        let safety_window = Some(window);
        self.set_terms(Terms {
            safety_window,
            ..self.terms()
        });
        self.renewed(Moment::now());
    }

    /// Notes whether the control plane is heard; what was noted before.
    pub(crate) fn isolate(&self, isolated: bool) -> bool {
        self.inner.isolated.swap(isolated, Ordering::Relaxed)
    }

    /// A renewal that was sent then was confirmed: the safety window is counted anew.
    pub(crate) fn renewed(&self, sent: Moment) {
        self.inner.window.renewed(sent);
    }

    /// Whether this node may still admit and acknowledge.
    fn in_window(&self, slot: Slot) -> Result<(), Refusal> {
        let Some(window) = self.terms().safety_window else {
            return Ok(());
        };
        if !self.inner.window.is_over(window, Moment::now()) {
            return Ok(());
        }
        let epoch = self.inner.view.load().epoch();
        Err(Refusal::WindowOver { epoch, slot })
    }

    /// Clients are served while the control plane is heard, and beyond that if the ring says so.
    fn in_touch(&self, slot: Slot) -> Result<(), Refusal> {
        if self.terms().serves_when_isolated || !self.inner.isolated.load(Ordering::Relaxed) {
            return Ok(());
        }
        let epoch = self.inner.view.load().epoch();
        Err(Refusal::Isolated { epoch, slot })
    }

    pub(crate) fn trust(&self) -> Arc<Trust> {
        self.inner.trust.load_full()
    }

    /// Changes which replicas are trusted, and wakes the subscribers of [`Self::changes`].
    pub(crate) fn change_trust(&self, change: impl FnOnce(&mut Trust)) {
        self.inner.changes.send_modify(|_| {
            let mut trust = Trust::clone(&self.trust());
            change(&mut trust);
            self.inner.trust.store(Arc::new(trust));
        });
    }

    /// Whether this node's replica is known to hold every write that it acknowledged. After a start,
    /// this is false until peers have confirmed it, and it stays false for a restored directory until
    /// the replica is repaired. [`Self::changes`] signals when it changes.
    #[must_use]
    pub fn is_trusted(&self, slot: Slot) -> bool {
        self.check_trust(&self.inner.view.load(), slot).is_ok()
    }

    fn check_trust(&self, view: &NodeView, slot: Slot) -> Result<(), Verdict> {
        let trust = self.inner.trust.load();
        let refusal = || Refusal::Sealed {
            epoch: view.epoch(),
            slot,
        };
        if trust.is_old(view, slot) {
            return Err(Verdict::No(refusal()));
        }
        if trust.is_unproven(view, slot) && !self.is_cache() {
            return Err(Verdict::Later(refusal()));
        }
        Ok(())
    }

    /// Done when all of `slots` are trusted.
    pub(crate) fn trusted(&self, slots: Vec<Slot>) -> impl Future<Output = ()> + Send + use<> {
        let guard = self.clone();
        async move {
            let mut changes = guard.changes();
            while !slots.iter().all(|slot| guard.is_trusted(*slot)) {
                // The guard holds the sender.
                drop(changes.changed().await);
            }
        }
    }

    /// The view that requests are judged by now.
    #[must_use]
    pub fn view(&self) -> Arc<NodeView> {
        self.inner.view.load_full()
    }

    /// Every swap of the view, newest only: re-stamp what is in flight on slots with a newer
    /// `last_change`, or this node never drains.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Arc<NodeView>> {
        self.inner.changes.subscribe()
    }

    /// Swaps the view; its `seq` is given here. Only the agent calls this (and tests of a store,
    /// on a detached guard). Await [`Self::drained`] with the view's own `seq` before acking it.
    pub fn adopt(&self, mut view: NodeView) -> Arc<NodeView> {
        let mut adopted = None;
        self.inner.changes.send_modify(|slot| {
            view.seq = slot.seq + 1;
            if view.slot_count() != slot.slot_count() {
                self.inner.flight.resize(view.slot_count());
            }
            let view = Arc::new(view);
            self.inner.view.store(view.clone());
            adopted = Some(view.clone());
            *slot = view;
        });
        adopted.expect("send_modify ran the closure")
    }

    /// Done when nothing is in flight on `slots` that was admitted by a view before `seq`.
    pub fn drained(&self, slots: Vec<Slot>, seq: u64) -> impl Future<Output = ()> + Send + use<> {
        self.drained_of(slots.into_iter().map(|slot| (slot, seq)).collect())
    }

    /// Done when nothing is in flight that was admitted before the view in which its slot changed.
    /// What was admitted since has the present sets, and may wait for a quorum as long as it likes.
    pub(crate) fn drained_of(
        &self,
        changed: BTreeMap<Slot, u64>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let slots = changed.keys().copied().collect();
        let older =
            move |slot: Slot, tag: Tag| changed.get(&slot).is_some_and(|seq| tag.seq < *seq);
        self.inner.flight.landed(slots, older)
    }

    /// What [`Self::drained_of`] still waits for.
    pub(crate) fn not_drained(&self, changed: &BTreeMap<Slot, u64>) -> Vec<Slot> {
        self.inner.flight.older(changed)
    }

    /// Done when no write or exact read is in flight on `slots`. Ends only where no new one is
    /// admitted: after a view with seals on them was adopted.
    pub fn quiet(&self, slots: Vec<Slot>) -> impl Future<Output = ()> + Send + use<> {
        self.inner.flight.landed(slots, |_, tag| tag.owned)
    }

    /// Every slot of the present view.
    pub(crate) fn slots(&self) -> Vec<Slot> {
        let slots = (0..self.view().slot_count()).filter_map(|slot| u32::try_from(slot).ok());
        slots.map(Slot).collect()
    }

    /// Admits a client's request; waits up to [`BEHIND_WAIT`] for an epoch that the client has.
    ///
    /// A client with an old epoch is served at the right owner: the answer's epoch tells it. Where a
    /// conversion came between the view that named the slot and this, locate the key again.
    ///
    /// # Errors
    /// [`Refusal`]; nothing was counted then.
    pub async fn admit(
        &self,
        place: Place,
        stamp: Stamp,
        intent: Intent,
    ) -> Result<Admission, Refusal> {
        let result = self.admit_internal(place, stamp, intent).await;
        let current = match &result {
            Ok(admission) => {
                admission.token.count_request();
                self.inner.requests.inc();
                (admission.generation, admission.epoch)
            }
            // The store retries these, which would count a request twice.
            Err(Refusal::Sealed { .. } | Refusal::Converted { .. }) => return result,
            Err(refusal) => (self.view().generation(), refusal.epoch()),
        };
        // Epoch 0 marks a caller that has no snapshot.
        if stamp.epoch > Epoch(0) && (stamp.generation, stamp.epoch) < current {
            self.inner.stale_requests.inc();
        }
        result
    }

    /// As [`Self::admit`], for the store's own background work, which does not count as load.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn admit_internal(
        &self,
        place: Place,
        stamp: Stamp,
        intent: Intent,
    ) -> Result<Admission, Refusal> {
        let slot = place.slot;
        let owned = intent != Intent::ReadAny;
        self.in_touch(slot)
            .map_err(|refusal| self.refused(refusal))?;
        let admit = || {
            if owned {
                self.in_window(slot)?;
            }
            self.locked(slot, owned, |view, token| {
                view.judge(place, stamp, intent)?;
                if owned {
                    self.check_trust(view, slot)?;
                } else if self.inner.trust.load().is_old(view, slot) {
                    let epoch = view.epoch();
                    return Err(Refusal::NoCopy { epoch, slot }.into());
                }
                Ok(self.admission(view, slot, token)?)
            })
        };
        self.patiently(admit).await
    }

    /// Admits a write that an owner sends to this replica or gainer; waits up to [`BEHIND_WAIT`]
    /// for an epoch that the owner has.
    ///
    /// # Errors
    /// [`Refusal`]; a refusal for age is never simply retried by the owner, but re-stamped.
    pub async fn admit_replica(
        &self,
        slot: Slot,
        stamp: ReplicaStamp,
    ) -> Result<ReplicaAdmission, Refusal> {
        let admit = || {
            self.in_window(slot)?;
            self.locked(slot, false, |view, token| {
                view.await_epoch(stamp.generation, stamp.epoch)?;
                let copy = view.judge_replica(slot, stamp)?;
                let (epoch, reign) = (view.epoch(), view.reign(slot));
                Ok(ReplicaAdmission {
                    epoch,
                    reign,
                    slot,
                    copy,
                    _token: token,
                })
            })
        };
        self.patiently(admit).await
    }

    /// Whether this member of the read set knows no newer reign than the asking owner's, under an
    /// epoch that is not older than the slot's last change. What an exact read asks of w members
    /// (the owner asks itself here too).
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn confirm_reign(
        &self,
        slot: Slot,
        reign: Epoch,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        let confirm = || -> Result<(), Verdict> {
            self.in_window(slot)?;
            self.inner.view.load().judge_voter(slot, reign, epoch)
        };
        self.patiently(confirm).await
    }

    /// Whether another node may have this one's records of a slot: only from the owner that serves
    /// in the very reign that is asked for, and only for a member or the running session's gainer.
    /// A sealed owner answers: its successor needs it to.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn admit_source(&self, slot: Slot, stamp: SourceStamp) -> Result<(), Refusal> {
        self.patiently(|| -> Result<(), Verdict> {
            let view = self.inner.view.load();
            view.await_epoch(stamp.generation, stamp.epoch)?;
            view.judge_source(slot, &stamp)?;
            self.check_trust(&view, slot)
        })
        .await
    }

    /// Whether the successor of a failover may have this member's records of a slot: only while
    /// this member refuses the owner's present reign.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn admit_fenced(&self, slot: Slot, stamp: SourceStamp) -> Result<(), Refusal> {
        self.patiently(|| -> Result<(), Verdict> {
            let view = self.inner.view.load();
            view.await_epoch(stamp.generation, stamp.epoch)?;
            view.judge_fenced(slot, &stamp)?;
            self.check_trust(&view, slot)
        })
        .await
    }

    /// Waits up to [`BEHIND_WAIT`] for the epoch of a peer's request.
    pub(crate) async fn await_epoch(&self, stamp: &SourceStamp) -> Result<(), Refusal> {
        self.patiently(|| {
            self.inner
                .view
                .load()
                .await_epoch(stamp.generation, stamp.epoch)
        })
        .await
    }

    /// Whether a slot's reign is still this one.
    pub(crate) fn serves_reign(&self, slot: Slot, reign: Epoch) -> bool {
        self.inner.view.load().reign(slot) == reign
    }

    /// Writes and exact reads that ended since this was last asked.
    pub(crate) fn take_served(&self) -> Served {
        self.inner.flight.take_served()
    }

    /// Client requests since startup: those admitted, and those with an outdated epoch.
    pub(crate) fn request_totals(&self) -> (u64, u64) {
        (self.inner.requests.get(), self.inner.stale_requests.get())
    }

    /// Client requests admitted since the last call, for each slot that had any. O(slots).
    pub(crate) fn take_slot_requests(&self) -> Vec<(Slot, u64)> {
        self.inner.flight.take_slot_requests()
    }

    /// Counts a request that the store forwarded to the owner.
    pub fn count_forwarded(&self) {
        self.inner.metrics.forwarded.inc();
    }

    /// Runs `judge` until it no longer says "later" or the wait is over.
    async fn patiently<T>(&self, judge: impl Fn() -> Result<T, Verdict>) -> Result<T, Refusal> {
        match judge() {
            Ok(done) => return Ok(done),
            Err(Verdict::No(refusal)) => return Err(self.refused(refusal)),
            Err(Verdict::Later(_)) => {}
        }
        let mut changes = self.changes();
        let deadline = tokio::time::Instant::now() + BEHIND_WAIT;
        loop {
            // Judged again first: the view may have been swapped before the subscription.
            let refusal = match judge() {
                Ok(done) => return Ok(done),
                Err(Verdict::No(refusal)) => return Err(self.refused(refusal)),
                Err(Verdict::Later(refusal)) => refusal,
            };
            match tokio::time::timeout_at(deadline, changes.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return Err(self.refused(refusal)),
            }
        }
    }

    fn refused(&self, refusal: Refusal) -> Refusal {
        self.inner.metrics.count_refusal(refusal.kind());
        refusal
    }

    /// Judges under the slot's lock, with a token that is counted already.
    fn locked<T, E: From<Refusal>>(
        &self,
        slot: Slot,
        owned: bool,
        judge: impl Fn(&NodeView, Token) -> Result<T, E>,
    ) -> Result<T, E> {
        let load = || self.inner.view.load_full();
        let (view, token) = self.inner.flight.enter(slot, owned, load);
        judge(&view, token)
    }

    fn admission(&self, view: &NodeView, slot: Slot, token: Token) -> Result<Admission, Refusal> {
        let Some(own) = view.own else {
            return Err(Refusal::NotMember {
                epoch: view.epoch(),
                slot,
            });
        };
        Ok(Admission {
            generation: view.generation(),
            epoch: view.epoch(),
            reign: view.reign(slot),
            slot,
            own,
            write_set: view.write_set(slot),
            read_set: view.read_set(slot),
            groups: view.groups(slot),
            confirmations: view.confirmations(slot),
            guard: self.clone(),
            token,
        })
    }
}
