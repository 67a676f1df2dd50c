//! Admits or rejects requests under the current epoch, and tracks those in flight.
//!
//! ```text
//!   admit(place, stamp, intent) --> Admission (holds a token) -- dropped when the request is over
//!   adopt(view) --> swap; later requests see the new view
//!              '--> drained(): no token older than the view on the slots it changed
//! ```
//!
//! A request reads the view and is counted under the same per-slot lock. After a view swap, every request
//! admitted under an older view is therefore already counted, and draining cannot miss one.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use annulus_proto::v1::{LostSlots, RefillTerms, StoreReset, WarmUpLoss};
use annulus_ring::{Epoch, FeatureLevel, Generation, Handle, SessionId, Slot, admission::Verdict};
use arc_swap::ArcSwap;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use crate::{
    guard::{
        latency::Served,
        meter::Metered,
        trust::Trust,
        window::{Moment, Window},
    },
    store::Copy,
    types::{metrics::Metrics, policy::RingPolicy},
};

pub(crate) mod addressed;
mod flight;
pub mod grpc;
pub(crate) mod latency;
pub(crate) mod meter;
mod observer;
mod reset;
#[cfg(test)]
mod tests;
pub(crate) mod trust;
pub(crate) mod window;

use flight::{Flight, Tag, Token};
use parking_lot::Mutex;

pub use annulus_ring::admission::{
    Group, Intent, NodeView, Peer, Place, Refusal, ReplicaStamp, SourceStamp, Stamp,
};

/// How long a request waits for an epoch that its sender has seen and this node has not.
pub const BEHIND_WAIT: Duration = Duration::from_millis(500);

/// The first level at which no owner revives records.
pub(crate) const REWRITE_LEVEL: FeatureLevel = FeatureLevel(9);

/// Permission to run one request under one view. Keep it until the request has finally succeeded or
/// failed. While it exists, this node does not acknowledge an epoch that changes the slot.
#[derive(Debug)]
pub struct Admission {
    /// The generation under which the request was admitted.
    pub generation: Generation,
    /// The epoch under which the request was admitted. Stamp replicated writes with it.
    pub epoch: Epoch,
    /// The slot's ownership term, in which the owner assigns positions.
    pub reign: Epoch,
    /// The request's slot.
    pub slot: Slot,
    /// This node's handle.
    pub own: Handle,
    /// The nodes that must receive a write, **including this node**, owner first.
    pub write_set: Vec<Peer>,
    /// The nodes that serve reads, **including this node**, owner first.
    pub read_set: Vec<Peer>,
    /// The write quorums. A write is acknowledged when all are satisfied. There are two during a
    /// transition's joint step, soak and rollback, and otherwise one.
    pub groups: Vec<Group>,
    /// How many nodes of the read set, including this one, must confirm the ownership term for a
    /// linearizable read. This is the read set's w.
    pub confirmations: usize,
    guard: EpochGuard,
    token: Token,
}

impl Admission {
    /// The write set without this node.
    pub fn replicas(&self) -> impl Iterator<Item = &Peer> {
        self.write_set.iter().filter(|peer| peer.handle != self.own)
    }

    /// The read set without this node.
    pub fn readers(&self) -> impl Iterator<Item = &Peer> {
        self.read_set.iter().filter(|peer| peer.handle != self.own)
    }

    /// Makes this request count as `cost` for the balancer, instead of 1. Call it at most once per
    /// request, at any time. All nodes of a ring must use the same unit, and 0 counts as 1.
    pub fn charge(&self, cost: u32) {
        // Admission has already charged 1.
        self.add_cost(cost.saturating_sub(1));
    }

    fn add_cost(&self, cost: u32) {
        self.token.charge(cost, self.read_set.len() == 1);
    }

    /// Whether a write that `holders` have stored durably meets every write quorum.
    #[must_use]
    pub fn satisfied(&self, holders: &[Handle]) -> bool {
        self.groups.iter().all(|group| group.satisfied(holders))
    }

    /// Checks that this node may still respond. Its safety window may have expired since admission, and
    /// another node may own the slot by now. Call this just before responding, after a quorum has stored
    /// the write or confirmed the read.
    ///
    /// # Errors
    /// [`Refusal::WindowOver`]. The outcome of a write is then unknown, and depends on the next owner.
    pub fn may_answer(&self) -> Result<(), Refusal> {
        let answer = self.guard.in_window(self.slot);
        answer.map_err(|refusal| self.guard.refused(refusal))
    }

    /// Whether the slot has changed since admission. If so, call [`Self::restamp`].
    #[must_use]
    pub fn outdated(&self) -> bool {
        self.guard.inner.view.load().last_change(self.slot) > self.epoch
    }

    /// Readmits the request under the current view, with the same position and the new replica sets. Drop
    /// the old admission once the new one is in use. A seal does not block this, because requests
    /// admitted before it must finish for the owner to drain.
    ///
    /// # Errors
    /// [`Refusal`] if this node is no longer the owner in the same ownership term. Fail the write then.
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

/// Permission to store one replicated write in one replica. Keep it until the record is durable.
#[derive(Debug)]
pub struct ReplicaAdmission {
    /// The epoch under which the write was admitted.
    pub epoch: Epoch,
    /// The slot's current ownership term.
    pub reign: Epoch,
    /// The write's slot.
    pub slot: Slot,
    /// The replica in which to store the write.
    pub copy: Copy,
    _token: Token,
}

/// Admits or rejects requests, and tracks those in flight. Clones are cheap and share their state.
#[derive(Clone, Debug)]
pub struct EpochGuard {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    view: ArcSwap<NodeView>,
    changes: watch::Sender<Arc<NodeView>>,
    flight: Arc<Flight>,
    /// See [`EpochGuard::busy_slots`].
    busy: watch::Sender<BTreeSet<Slot>>,
    metrics: Arc<Metrics>,
    terms: ArcSwap<RingPolicy>,
    /// Whether the node has had no control stream for longer than `AgentConfig::silence`.
    isolated: AtomicBool,
    feature_level: AtomicU32,
    may_rewrite: AtomicBool,
    window: Window,
    trust: ArcSwap<Trust>,
    requests: Counter,
    stale_requests: Counter,
    warm_up_loss: Mutex<Option<WarmUpLoss>>,
    down_epoch: Mutex<Option<Epoch>>,
    kept_generation: Mutex<Option<Generation>>,
    store_reset: Mutex<Option<StoreReset>>,
    lost_slots: watch::Sender<Option<LostSlots>>,
    observer: observer::Observer,
}

impl EpochGuard {
    /// Creates a guard without an agent, for a store's own tests. Supply views with [`Self::adopt`].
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
            busy: watch::Sender::new(BTreeSet::new()),
            metrics,
            terms: ArcSwap::from_pointee(RingPolicy::default()),
            isolated: AtomicBool::new(false),
            feature_level: AtomicU32::new(FeatureLevel::FIRST.0),
            may_rewrite: AtomicBool::new(false),
            window: Window::default(),
            trust: ArcSwap::default(),
            requests: Counter::default(),
            stale_requests: Counter::default(),
            warm_up_loss: Mutex::default(),
            down_epoch: Mutex::default(),
            kept_generation: Mutex::default(),
            store_reset: Mutex::default(),
            lost_slots: watch::Sender::new(None),
            observer: observer::Observer::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    pub(crate) fn observer(&self) -> &observer::Observer {
        &self.inner.observer
    }

    /// The ring's policy, from the adopted view.
    pub(crate) fn terms(&self) -> RingPolicy {
        **self.inner.terms.load()
    }

    /// Whether the ring is a cache ring. False until the first view arrives.
    #[must_use]
    pub fn is_cache(&self) -> bool {
        self.terms().may_lose_entries()
    }

    /// The highest feature level that this node has seen its cluster at.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        FeatureLevel(self.inner.feature_level.load(Ordering::Relaxed))
    }

    /// Only the agent calls this, apart from a store's tests on a detached guard.
    pub fn raise_feature_level(&self, level: FeatureLevel) {
        self.inner
            .feature_level
            .fetch_max(level.0, Ordering::Relaxed);
        self.follow_level(level);
    }

    /// The last argument of [`RangeStore::open_term`](crate::RangeStore::open_term). False below feature level 9, where
    /// a later owner may be of 0.7.0. It would serve a newer value at a position below the rewritten record's.
    #[must_use]
    pub fn may_rewrite(&self) -> bool {
        self.inner.may_rewrite.load(Ordering::Relaxed)
    }

    /// Takes the leader's level, which falls if the servers are restored from an older backup.
    pub(crate) fn follow_level(&self, level: FeatureLevel) {
        let may_rewrite = level >= REWRITE_LEVEL;
        self.inner.may_rewrite.store(may_rewrite, Ordering::Relaxed);
    }

    /// Whether the ring is exclusive. False until the first view arrives.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.terms().has_leases()
    }

    /// The time limit of a cache's warm-up. Zero without a warm-up, and until the first view arrives.
    #[must_use]
    pub fn warm_up_limit(&self) -> std::time::Duration {
        self.terms().warm_up_limit
    }

    /// Whether incoming replicas are filled before the switch. False only in a cache ring without a
    /// warm-up.
    #[must_use]
    pub fn copies_slots(&self) -> bool {
        self.terms().copies
    }

    /// The epoch that marked this cache node down, for the view last passed to `begin_epoch`. `None` if the node is
    /// up, or if the epoch is unknown, as before feature level 4.
    #[must_use]
    pub fn down_epoch(&self) -> Option<Epoch> {
        *self.inner.down_epoch.lock()
    }

    pub(crate) fn set_down_epoch(&self, epoch: Option<Epoch>) {
        *self.inner.down_epoch.lock() = epoch;
    }

    /// The state of the ring's refills, for the view last passed to `begin_epoch`. `None` if it refills no replicas.
    #[must_use]
    pub fn refill_terms(&self) -> Option<RefillTerms> {
        self.terms().refill
    }

    /// The slots whose entries this cache node has lost, if its store tells.
    pub(crate) fn lost_slots(&self) -> &watch::Sender<Option<LostSlots>> {
        &self.inner.lost_slots
    }

    /// The oldest earlier generation whose cache entries are still valid, for the view last passed to `begin_epoch`.
    /// `None` if the ring was never recovered, or if its last recovery may have left stale entries.
    #[must_use]
    pub fn kept_generation(&self) -> Option<Generation> {
        *self.inner.kept_generation.lock()
    }

    pub(crate) fn set_kept_generation(&self, generation: Option<Generation>) {
        *self.inner.kept_generation.lock() = generation;
    }

    /// What this cache node has failed to move in the last session in which that happened.
    pub(crate) fn warm_up_loss(&self) -> Option<WarmUpLoss> {
        *self.inner.warm_up_loss.lock()
    }

    /// Applies `add` to the loss of `session`, unless a later session has one.
    pub(crate) fn add_warm_up_loss(&self, session: SessionId, add: impl FnOnce(&mut WarmUpLoss)) {
        let mut known = self.inner.warm_up_loss.lock();
        known.take_if(|loss| loss.session < session.0);
        let loss = known.get_or_insert(WarmUpLoss {
            session: session.0,
            ..WarmUpLoss::default()
        });
        if loss.session == session.0 {
            add(loss);
        }
    }

    pub(crate) fn set_terms(&self, terms: RingPolicy) {
        self.inner.terms.store(Arc::new(terms));
    }

    /// Starts a safety window of this length now, for a store's own tests of [`Admission::may_answer`]. A
    /// window of zero has already expired.
    pub fn confirm_for(&self, window: Duration) {
        let safety_window = Some(window);
        self.set_terms(RingPolicy {
            safety_window,
            ..self.terms()
        });
        self.renewed(Moment::now());
    }

    /// Records whether the node is cut off from the control plane. Returns the previous value.
    pub(crate) fn isolate(&self, isolated: bool) -> bool {
        self.inner.isolated.swap(isolated, Ordering::Relaxed)
    }

    /// Restarts the safety window from the time at which a confirmed heartbeat was sent.
    pub(crate) fn renewed(&self, sent: Moment) {
        self.inner.window.renewed(sent);
    }

    /// How long the safety window stays open without another heartbeat. Zero if the ring has none.
    pub(crate) fn window_left(&self) -> Duration {
        let window = self.terms().safety_window.unwrap_or_default();
        self.inner.window.left(window, Moment::now())
    }

    /// Fails if the safety window has expired.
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

    /// Fails if the node is cut off from the control plane and the ring's policy forbids serving then.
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

    /// Whether the ring may hold records that an owner of 0.7.0 or earlier served at an earlier term's position.
    /// That ends once every node has compared its replicas at feature level 9, which [`Self::changes`] signals.
    #[must_use]
    pub fn may_hold_revived_records(&self) -> bool {
        !self.inner.trust.load().is_ring_compared
    }

    /// Sets the opposite of [`Self::may_hold_revived_records`], for a store's own tests on a detached guard.
    pub fn assume_compared(&self, is_compared: bool) {
        self.change_trust(|trust| trust.is_ring_compared = is_compared);
    }

    /// Fails if the node has restarted without a leader, and has not resumed the slot.
    fn check_resumed(&self, view: &NodeView, slot: Slot) -> Result<(), Refusal> {
        if self.inner.trust.load().takes_part(view, slot) {
            return Ok(());
        }
        let epoch = view.epoch();
        Err(Refusal::Isolated { epoch, slot })
    }

    fn check_trust(&self, view: &NodeView, slot: Slot) -> Result<(), Verdict> {
        self.check_resumed(view, slot)?;
        let trust = self.inner.trust.load();
        let refusal = || Refusal::Sealed {
            epoch: view.epoch(),
            slot,
        };
        if trust.is_old(view, slot) {
            // Without a failover, no retry will succeed soon.
            let epoch = view.epoch();
            return Err(Verdict::No(match trust::acknowledges_alone(view, slot) {
                true => Refusal::NoCopy { epoch, slot },
                false => refusal(),
            }));
        }
        if trust.is_unproven(view, slot) && !self.terms().may_lose_entries() {
            return Err(Verdict::Later(refusal()));
        }
        if trust.must_inherit(view, slot) {
            return Err(Verdict::Later(refusal()));
        }
        Ok(())
    }

    /// Resolves when all of `slots` are trusted.
    pub(crate) fn trusted(&self, slots: Vec<Slot>) -> impl Future<Output = ()> + Send + use<> {
        let guard = self.clone();
        async move {
            let mut changes = guard.changes();
            while !slots.iter().all(|slot| guard.is_trusted(*slot)) {
                // Cannot fail, because `guard` keeps the sender alive.
                drop(changes.changed().await);
            }
        }
    }

    /// The current view, against which requests are checked.
    #[must_use]
    pub fn view(&self) -> Arc<NodeView> {
        self.inner.view.load_full()
    }

    /// Subscribes to view changes; a slow receiver sees only the newest. Call [`Admission::restamp`]
    /// for requests in flight on slots with a newer `last_change`, or this node never acknowledges the
    /// epoch.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Arc<NodeView>> {
        self.inner.changes.subscribe()
    }

    /// Swaps in `view` and assigns its `seq`. Only the agent calls this, apart from a store's tests on a
    /// detached guard. Await [`Self::drained`] with the returned view's `seq` before acknowledging it.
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
        let view = adopted.expect("send_modify ran the closure");
        self.inner.busy.send_if_modified(|busy| {
            let is_busy = |slot: &Slot| busy.contains(slot) || self.inner.flight.has_owned(*slot);
            let next: BTreeSet<Slot> = view.seals.keys().copied().filter(is_busy).collect();
            // Notify even if the set is the same, because a slot may now be sealed by another batch.
            !std::mem::replace(busy, next).is_empty() || !busy.is_empty()
        });
        view
    }

    /// Subscribes to the sealed slots that had a write or linearizable read in flight at the seal, or
    /// have rejected one since.
    pub(crate) fn busy_slots(&self) -> watch::Receiver<BTreeSet<Slot>> {
        self.inner.busy.subscribe()
    }

    /// Resolves when `slots` have no request in flight that was admitted by a view before `seq`.
    pub fn drained(&self, slots: Vec<Slot>, seq: u64) -> impl Future<Output = ()> + Send + use<> {
        self.drained_of(slots.into_iter().map(|slot| (slot, seq)).collect())
    }

    /// Like [`Self::drained`], with a separate `seq` per slot: that of the view that changed it. Later
    /// requests already use the current replica sets, so they may wait for a quorum indefinitely.
    pub(crate) fn drained_of(
        &self,
        changed: BTreeMap<Slot, u64>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let slots = changed.keys().copied().collect();
        let older =
            move |slot: Slot, tag: Tag| changed.get(&slot).is_some_and(|seq| tag.seq < *seq);
        self.inner.flight.finished(slots, older)
    }

    /// The slots that [`Self::drained_of`] still waits for.
    pub(crate) fn not_drained(&self, changed: &BTreeMap<Slot, u64>) -> Vec<Slot> {
        self.inner.flight.older(changed)
    }

    /// Resolves when no write or linearizable read is in flight on `slots`. Adopt a view that seals them
    /// first, or new requests can delay this forever.
    pub fn quiet(&self, slots: Vec<Slot>) -> impl Future<Output = ()> + Send + use<> {
        self.inner.flight.finished(slots, |_, tag| tag.owned)
    }

    /// The slots that this node owns in the current view, in order.
    pub(crate) fn owned_slots(&self) -> Vec<Slot> {
        let view = self.view();
        let (Some(lookup), Some(own)) = (&view.lookup, view.own) else {
            return Vec::new();
        };
        let mut slots = annulus_ring::copies::live_slots(lookup.snapshot(), own);
        slots.retain(|slot| view.owns(*slot));
        slots
    }

    /// Every slot of the current view.
    pub(crate) fn slots(&self) -> Vec<Slot> {
        let slots = (0..self.view().slot_count()).filter_map(|slot| u32::try_from(slot).ok());
        slots.map(Slot).collect()
    }

    /// Admits a client's request.
    ///
    /// The owner also serves a client with an old epoch, which learns the new one from the response. On a
    /// durable ring with w > rf / 2, it serves one with a newer epoch too, because the write quorum
    /// rejects a deposed owner. Other requests with a newer epoch wait for it, up to [`BEHIND_WAIT`]. On
    /// [`Refusal::Converted`], the slots were renumbered, so locate the key again.
    ///
    /// # Errors
    /// [`Refusal`]. The request then does not count as in flight.
    pub async fn admit(
        &self,
        place: Place,
        stamp: Stamp,
        intent: Intent,
    ) -> Result<Admission, Refusal> {
        let judge = |view: &NodeView| self.judge_client(view, place, stamp, intent);
        let mut result = self.admit_by(place.slot, intent, judge).await;
        if let Ok(admission) = &mut result {
            admission.token.count_request();
            admission.add_cost(1);
            self.inner.requests.inc();
        }
        if matches!(result, Err(Refusal::Sealed { .. })) {
            self.inner
                .busy
                .send_if_modified(|busy| busy.insert(place.slot));
        }
        let current = match &result {
            Ok(admission) => (admission.generation, admission.epoch),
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

    fn judge_client(
        &self,
        view: &NodeView,
        place: Place,
        stamp: Stamp,
        intent: Intent,
    ) -> Result<(), Verdict> {
        if view.serves_newer(stamp) && self.terms().fences_failovers() {
            let verdict = view.judge(place, view.stamp(), intent);
            // While the client's epoch can still arrive, it gives a better answer than a rejection.
            let is_served = verdict.is_ok() && view.owns(place.slot);
            if is_served || self.inner.isolated.load(Ordering::Relaxed) {
                return verdict;
            }
        }
        view.judge(place, stamp, intent)
    }

    /// As [`Self::admit`], for the store's own background work, which does not count as load. It always
    /// waits for the epoch of `stamp`.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn admit_internal(
        &self,
        place: Place,
        stamp: Stamp,
        intent: Intent,
    ) -> Result<Admission, Refusal> {
        let judge = |view: &NodeView| view.judge(place, stamp, intent);
        self.admit_by(place.slot, intent, judge).await
    }

    async fn admit_by(
        &self,
        slot: Slot,
        intent: Intent,
        judge: impl Fn(&NodeView) -> Result<(), Verdict>,
    ) -> Result<Admission, Refusal> {
        let owned = intent != Intent::ReadAny;
        self.in_touch(slot)
            .map_err(|refusal| self.refused(refusal))?;
        let admit = || {
            if owned {
                self.in_window(slot)?;
            }
            self.locked(slot, owned, |view, token| {
                judge(view)?;
                self.check_resumed(view, slot)?;
                if owned {
                    self.check_trust(view, slot)?;
                } else if self.inner.trust.load().is_old(view, slot) {
                    let epoch = view.epoch();
                    return Err(Refusal::NoCopy { epoch, slot }.into());
                }
                Ok(self.admission(view, slot, token)?)
            })
        };
        self.admit_or_wait(admit).await
    }

    /// Admits a write that the owner replicates to this node's live or staging replica. Waits up to
    /// [`BEHIND_WAIT`] if the owner has a newer epoch.
    ///
    /// # Errors
    /// [`Refusal`]. If the stamp is stale, the owner must restamp the write instead of resending it.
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
                self.check_resumed(view, slot)?;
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
        self.admit_or_wait(admit).await
    }

    /// Confirms the owner's term for a linearizable read. Succeeds if this node is in the read set, knows
    /// no newer term, has not sealed this one, and `epoch` is no older than the slot's last change. A
    /// read needs w confirmations, including one from the owner's own guard.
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
            let view = self.inner.view.load();
            view.judge_voter(slot, reign, epoch)?;
            Ok(self.check_resumed(&view, slot)?)
        };
        self.admit_or_wait(confirm).await
    }

    /// Admits a peer's read of a slot's records. This node must be the owner in the requested term, and
    /// the peer must be a replica, or an incoming replica of the running session. A sealed owner still
    /// serves these reads, because its successor needs them to catch up.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn admit_source(&self, slot: Slot, stamp: SourceStamp) -> Result<(), Refusal> {
        self.admit_or_wait(|| -> Result<(), Verdict> {
            let view = self.inner.view.load();
            view.await_epoch(stamp.generation, stamp.epoch)?;
            view.judge_source(slot, &stamp)?;
            self.check_trust(&view, slot)
        })
        .await
    }

    /// Admits a read of a slot's tail by the successor in a failover. This node must have sealed the
    /// slot's current ownership term.
    ///
    /// # Errors
    /// [`Refusal`].
    pub(crate) async fn admit_fenced(&self, slot: Slot, stamp: SourceStamp) -> Result<(), Refusal> {
        self.admit_or_wait(|| -> Result<(), Verdict> {
            let view = self.inner.view.load();
            view.await_epoch(stamp.generation, stamp.epoch)?;
            view.judge_fenced(slot, &stamp)?;
            self.check_trust(&view, slot)
        })
        .await
    }

    /// Admits a read of a cache's replica by the slot's owner, once no write of an earlier term can reach it.
    pub(crate) async fn admit_heir(&self, slot: Slot, stamp: &SourceStamp) -> Result<(), Refusal> {
        self.await_epoch(stamp).await?;
        let (view, asked) = (self.view(), stamp.reign);
        let (epoch, reign) = (view.epoch(), view.reign(slot));
        if slot.index() >= view.slot_count() || asked != reign {
            return Err(Refusal::Deposed {
                epoch,
                slot,
                reign,
                asked,
            });
        }
        let owner = view.read_set(slot).into_iter().next();
        if view.own.is_none() || owner.is_none_or(|member| member.node_id != stamp.node) {
            return Err(Refusal::NotMember { epoch, slot });
        }
        let sets = view.sets(slot);
        if !(sets.old.iter().chain(sets.read_set().iter())).any(|handle| Some(*handle) == view.own)
        {
            return Err(Refusal::NoCopy { epoch, slot });
        }
        self.check_resumed(&view, slot)?;
        self.drained(vec![slot], view.seq).await;
        Ok(())
    }

    /// Whether replicas fetch the writes that they have missed.
    pub(crate) fn repairs_replicas(&self) -> bool {
        self.terms().writes_to_quorum() || self.trust().repairs_cache
    }

    /// Waits up to [`BEHIND_WAIT`] for the epoch of a peer's request.
    pub(crate) async fn await_epoch(&self, stamp: &SourceStamp) -> Result<(), Refusal> {
        let check = || self.view().await_epoch(stamp.generation, stamp.epoch);
        self.admit_or_wait(check).await
    }

    /// Whether `reign` is still the slot's ownership term.
    pub(crate) fn serves_reign(&self, slot: Slot, reign: Epoch) -> bool {
        self.inner.view.load().reign(slot) == reign
    }

    /// The number and total latency of the writes and linearizable reads that ended since the last call.
    pub(crate) fn take_served(&self) -> Served {
        self.inner.flight.take_served()
    }

    /// Client requests since startup: those admitted, and those with an outdated epoch.
    pub(crate) fn request_totals(&self) -> (u64, u64) {
        (self.inner.requests.get(), self.inner.stale_requests.get())
    }

    /// The load of client requests since the last call. O(slots).
    pub(crate) fn take_metered(&self) -> Metered {
        self.inner.flight.take_metered()
    }

    /// Counts a request that the store forwarded to the owner.
    pub fn count_forwarded(&self) {
        self.inner.metrics.forwarded.inc();
    }

    /// Repeats `judge` on every view change while it returns `Verdict::Later`, for up to [`BEHIND_WAIT`].
    async fn admit_or_wait<T>(&self, judge: impl Fn() -> Result<T, Verdict>) -> Result<T, Refusal> {
        match judge() {
            Ok(done) => return Ok(done),
            Err(Verdict::No(refusal)) => return Err(self.refused(refusal)),
            Err(Verdict::Later(_)) => {}
        }
        let mut changes = self.changes();
        let deadline = tokio::time::Instant::now() + BEHIND_WAIT;
        loop {
            // Check again before waiting, because the view may have changed before the subscription.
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

    /// Counts the request as in flight, then runs `judge` with the view under which it was counted.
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
