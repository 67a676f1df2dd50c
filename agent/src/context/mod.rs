//! State shared by all tasks of one agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    num::NonZeroU64,
    sync::Arc,
};

use annulus_client::{Addressee, Channels, DialError, security::KeptChannel};
use annulus_ring::{Endpoint, NodeId, Slot};
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::sync::{
    Notify, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, Semaphore, mpsc, oneshot, watch,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::{
    context::{
        assignment::Assignment, board::Board, damage::Damage, faults::Faults, fetches::Fetches,
        intake::Intake, outage::Outage, reachability::Detours, read_back::ReadBacks,
        restart::Restart, space::DiskSpace, suspect::SuspectReplicas, telemetry::Telemetry,
        throttle::Throttles, tombstone_ages::TombstoneAges,
    },
    guard::{EpochGuard, NodeView},
    identity::{IdentityFile, marks::MarkFile, view_log::ViewLog},
    store::{Clock, Copy, Finish, RangeStore, Record, StoreError, Watermark},
    types::{
        blocking::{Panicked, Pool},
        config::AgentConfig,
        directive::Directive,
        metrics::Metrics,
        simulated,
        slot_set::SlotSet,
        status::AgentStatus,
    },
};

pub(crate) mod assignment;
pub(crate) mod board;
pub(crate) mod damage;
mod faults;
pub(crate) mod fetches;
pub(crate) mod intake;
pub(crate) mod outage;
mod reachability;
pub(crate) mod read_back;
mod restart;
pub(crate) mod space;
mod suspect;
pub(crate) mod telemetry;
pub(crate) mod throttle;
pub(crate) mod tombstone_ages;

/// The maximum number of read transactions that are open for peers at once, for whole slots and again
/// for tails.
const SERVED_AT_ONCE: usize = 16;
/// Bytes of finished transfers that may wait for a sync.
const UNSYNCED_BYTES: usize = 16 << 20;
/// The minimum size charged per transfer, so that at most 1,024 transfers wait for a sync.
const TRANSFER_BYTES: usize = 16 << 10;
/// The maximum number of replicas that are scanned for digests at once.
const SCANS_AT_ONCE: usize = 2;
/// The maximum number of store calls of one kind that run at once.
const CALLS_AT_ONCE: usize = 16;

/// The leader at the other end of the open control stream.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub endpoint: Endpoint,
    pub channel: Channel,
}

/// An owner's request that this node catch up on `slots`, ahead of or after a tombstone collection.
#[derive(Debug)]
pub(crate) struct CatchUp {
    pub slots: Vec<Slot>,
    /// Also compare digests.
    pub verify: bool,
    /// Receives the slots that caught up.
    pub done: oneshot::Sender<Vec<Slot>>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub config: AgentConfig,
    pub identity: IdentityFile,
    pub marks: MarkFile,
    pub faults: Faults,
    pub restart: Restart,
    pub outage: Outage,
    pub view_log: ViewLog,
    pub store: StoreHandle,
    pub space: DiskSpace,
    pub guard: EpochGuard,
    pub board: Board,
    pub metrics: Arc<Metrics>,
    pub telemetry: Telemetry,
    pub throttles: Throttles,
    pub channels: Channels,
    pub serving: Arc<Semaphore>,
    /// For reads of whole slots, which can last for hours and must not hold up a failover's tail.
    pub serving_whole: Arc<Semaphore>,
    pub scans: Semaphore,
    pub read_backs: ReadBacks,
    pub damage: Damage,
    pub tombstone_ages: parking_lot::Mutex<TombstoneAges>,
    /// The newest directive whose epoch this node has adopted.
    pub directive: watch::Sender<Arc<Directive>>,
    /// What the service of an exclusive ring must do. `None` on other rings, and while the node must not serve.
    pub assignment: watch::Sender<Option<Arc<Assignment>>>,
    pub leader: watch::Sender<Option<Leader>>,
    /// Slots whose live replica the store asked to have repaired.
    repair_requests: Mutex<BTreeSet<Slot>>,
    pub repair_requested: Notify,
    /// Makes the control stream repeat its handshake, after a loss of membership or a renumbering of
    /// slots.
    pub rejected: Notify,
    /// Signals that the store lacks a write that this node acknowledged.
    pub step_back: Notify,
    /// Signals that the directory was restored from an old copy, so missing replicas may be recreated.
    pub found_old: Notify,
    pub status: watch::Sender<AgentStatus>,
    /// The error that epoch adoption is retrying, if any.
    pub adoption_error: watch::Sender<Option<String>>,
    pub stop: CancellationToken,
    pub numbering: SlotNumbering,
    /// Staging replicas that failed a shadow read or are damaged.
    pub suspects: SuspectReplicas,
    pub detours: Detours,
    pub fetches: Fetches,
    /// The clocks of the nodes from which this one has copied values with deadlines.
    pub clocks: Mutex<BTreeMap<NodeId, Arc<Clock>>>,
    /// Set while this node takes part in a repartition.
    pub intake: ArcSwapOption<Intake>,
    pub catch_ups: mpsc::Sender<CatchUp>,
}

impl Shared {
    pub(crate) fn new(
        config: AgentConfig,
        identity: IdentityFile,
        marks: MarkFile,
        store: Arc<dyn RangeStore>,
        guard: EpochGuard,
        metrics: Arc<Metrics>,
        catch_ups: mpsc::Sender<CatchUp>,
    ) -> Self {
        let known = identity.get();
        guard.change_trust(|trust| {
            trust.reset();
            trust.old = marks.get().old.clone();
        });
        let board = Board::default();
        board.adopted(known.adopted);
        // The handshake can precede the first sample.
        let telemetry = Telemetry::default();
        telemetry.sample.send_modify(|sample| {
            sample.load.doubling_empties_store = !store.follows_doubling();
        });
        board.limit(config.copy_limits.bytes_in.map_or(0, NonZeroU64::get));
        let status = AgentStatus {
            incarnation: known.incarnation,
            adopted: known.adopted,
            ..AgentStatus::default()
        };
        Self {
            throttles: Throttles::new(config.copy_limits),
            restart: Restart::new(known.held, identity.is_new()),
            identity,
            marks,
            faults: Faults::default(),
            outage: Outage::default(),
            view_log: ViewLog::new(&config.dir),
            store: StoreHandle::new(store),
            space: DiskSpace::default(),
            guard,
            board,
            metrics,
            telemetry,
            channels: Channels::new(config.dial.for_nodes(&config.ring)),
            serving: Arc::new(Semaphore::new(SERVED_AT_ONCE)),
            serving_whole: Arc::new(Semaphore::new(SERVED_AT_ONCE)),
            scans: Semaphore::new(SCANS_AT_ONCE),
            read_backs: ReadBacks::default(),
            clocks: Mutex::default(),
            damage: Damage::default(),
            tombstone_ages: TombstoneAges::load(&config.dir).into(),
            directive: watch::Sender::default(),
            assignment: watch::Sender::new(None),
            leader: watch::Sender::new(None),
            repair_requests: Mutex::default(),
            repair_requested: Notify::new(),
            rejected: Notify::new(),
            step_back: Notify::new(),
            found_old: Notify::new(),
            status: watch::Sender::new(status),
            adoption_error: watch::Sender::default(),
            stop: CancellationToken::new(),
            numbering: SlotNumbering::default(),
            suspects: SuspectReplicas::default(),
            detours: Detours::default(),
            fetches: Fetches::default(),
            intake: ArcSwapOption::empty(),
            catch_ups,
            config,
        }
    }

    /// Throttles transfers while they slow down this node's requests, until the agent stops.
    pub(crate) async fn adapt_rate(self: Arc<Self>) {
        let easing = self.throttles.adapt_rate(&self.guard, &self.metrics);
        self.stop.run_until_cancelled(easing).await;
    }

    /// Changes which replicas are known to come from a restored directory. The next
    /// [`Self::save_marks`] makes it durable.
    pub(crate) fn change_old(&self, change: impl FnOnce(&mut SlotSet)) {
        let mut marks = self.marks.get();
        let before = marks.old.clone();
        change(&mut marks.old);
        if marks.old != before {
            self.guard
                .change_trust(|trust| trust.old = marks.old.clone());
            self.board.touch();
        }
    }

    /// Records single replicas as old. The peers may still find that the whole directory is.
    pub(crate) fn add_old(&self, view: &NodeView, slots: impl IntoIterator<Item = Slot>) {
        {
            let mut marks = self.marks.get();
            let is_first = marks.old.slots.is_empty();
            marks.is_old_in_part |= is_first;
        }
        self.change_old(|old| old.add(view, slots));
    }

    /// Advances and syncs this directory's mark, and returns it.
    pub(crate) async fn save_marks(self: &Arc<Self>) -> Result<u64, String> {
        let shared = self.clone();
        let saved = simulated::blocking(move || shared.marks.advance()).await;
        (saved.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
    }

    /// The slots whose replica is missing, was restored and is not yet repaired, or serves nothing until
    /// some peer answers. O(slots) if there are any.
    pub(crate) fn untrusted(&self) -> BTreeSet<Slot> {
        let (view, trust) = (self.guard.view(), self.guard.trust());
        let mut slots = BTreeSet::clone(&view.unheld);
        slots.extend(trust.unwitnessed(&view));
        if trust.old.slots.is_empty() {
            return slots;
        }
        slots.extend(trust.old_slots(&view));
        if view.own.is_none() || trust.resumed.is_some() {
            // The node does not know its present slots yet. An empty answer would end its rebuild.
            match self.identity.get().cut {
                Some(cut) if trust.old == SlotSet::all() => {
                    slots.extend((0..1 << cut.slot_bits).map(Slot));
                }
                Some(_) | None => slots.extend(&trust.old.slots),
            }
        }
        slots
    }

    /// The cluster of the current view, as sent in requests.
    pub(crate) fn cluster_id(&self) -> Option<bytes::Bytes> {
        let id = self.guard.view().lookup.as_ref()?.snapshot().cluster_id;
        Some(annulus_proto::convert::id128_bytes(id.0))
    }

    /// A channel to another data node of this ring, kept for the next call.
    pub(crate) fn channel(&self, endpoint: &Endpoint) -> Result<KeptChannel, DialError> {
        let view = self.guard.view();
        self.channels
            .addressed(endpoint, Addressee::peer(&view, None))
    }

    /// On a cache ring, waits for a permit to store copied entries. Keep it until the store call has returned.
    pub(crate) async fn restore_permit(&self) -> Option<throttle::StreamPermit> {
        match self.guard.terms().warms_up() {
            true => Some(self.throttles.restore_permit().await),
            false => None,
        }
    }

    pub(crate) fn want_repair(&self, slot: Slot) {
        self.repair_requests.lock().insert(slot);
        self.repair_requested.notify_one();
    }

    pub(crate) fn take_repair_requests(&self) -> BTreeSet<Slot> {
        std::mem::take(&mut *self.repair_requests.lock())
    }
}

/// A lock on the slot numbering. A task that uses a slot number across awaits holds it, so that a new
/// hash or slot count cannot renumber the slots in between.
///
/// ```text
///   hold()   --> shared guard: the numbering stays; release it when `over` is canceled
///   change() --> cancels the holders, waits for them, and returns the exclusive guard
/// ```
#[derive(Debug, Default)]
pub(crate) struct SlotNumbering {
    names: Arc<RwLock<()>>,
    over: Mutex<CancellationToken>,
}

/// Keeps the slots from being renumbered while it exists.
#[derive(Debug)]
pub(crate) struct NumberingGuard {
    _names: OwnedRwLockReadGuard<()>,
    /// Canceled when the slots are about to be renumbered. The holder should then abandon its work.
    pub over: CancellationToken,
}

impl SlotNumbering {
    /// Takes a shared lock, waiting for any renumbering in progress.
    pub(crate) async fn hold(&self) -> NumberingGuard {
        let names = self.names.clone().read_owned().await;
        NumberingGuard {
            _names: names,
            over: self.over.lock().clone(),
        }
    }

    /// Runs `work` under a shared lock, and returns `None` if a renumbering of slots cancels it. `work`
    /// may be dropped at any await. The renumbering still waits for a store call that `work` has
    /// started.
    pub(crate) async fn until_renumbered<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let held = self.hold().await;
        held.over.run_until_cancelled(work).await
    }

    /// Cancels all holders and takes the exclusive lock.
    pub(crate) async fn change(&self) -> OwnedRwLockWriteGuard<()> {
        self.over.lock().cancel();
        let alone = self.names.clone().write_owned().await;
        // Replace the token only now, so that a task that has just locked still sees the cancellation.
        *self.over.lock() = CancellationToken::new();
        alone
    }
}

/// The store, called on blocking threads.
#[derive(Clone)]
pub(crate) struct StoreHandle {
    store: Arc<dyn RangeStore>,
    /// Read-locked by every running store call, even after its caller was canceled.
    calls: Arc<RwLock<()>>,
    /// One permit per byte that may wait for a sync.
    unsynced: Arc<Semaphore>,
    pool: Arc<Pool>,
    /// A store may throttle the writes of a copy, which must not hold up a failover's tail.
    staging_pool: Arc<Pool>,
}

impl std::fmt::Debug for StoreHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoreHandle")
    }
}

fn answer<T>(joined: Result<Result<T, StoreError>, Panicked>) -> Result<T, StoreError> {
    joined.unwrap_or_else(|error| {
        Err(StoreError::Backend {
            doing: "run a store call",
            source: error.into(),
        })
    })
}

impl StoreHandle {
    fn new(store: Arc<dyn RangeStore>) -> Self {
        Self {
            store,
            calls: Arc::default(),
            unsynced: Arc::new(Semaphore::new(UNSYNCED_BYTES)),
            pool: Arc::new(Pool::new(CALLS_AT_ONCE)),
            staging_pool: Arc::new(Pool::new(CALLS_AT_ONCE)),
        }
    }

    /// Runs `call` with the store on a blocking thread; see [`Pool::run`].
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn RangeStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.call_for(Copy::Live, call).await
    }

    /// As [`Self::call`], for code that writes to both live and staging replicas.
    pub(crate) async fn call_for<T: Send + 'static>(
        &self,
        copy: Copy,
        call: impl FnOnce(&dyn RangeStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let pool = match copy {
            Copy::Staging(_) => &self.staging_pool,
            _ => &self.pool,
        };
        let (store, running) = (self.store.clone(), self.calls.clone().read_owned().await);
        let call = move || {
            let _running = running;
            call(&*store)
        };
        answer(pool.run(call).await)
    }

    pub(crate) async fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError> {
        self.call(move |store| store.watermark(slot, copy)).await
    }

    /// Runs [`RangeStore::finish`] and waits until it is durable. `permits` are released as soon as the
    /// store has accepted the work.
    pub(crate) async fn finish(
        &self,
        finish: Finish,
        permits: impl Send + 'static,
    ) -> Result<(), StoreError> {
        let bytes: usize = finish.records.iter().map(Record::payload_bytes).sum();
        let room = self
            .unsynced
            .clone()
            .acquire_many_owned(bytes.clamp(TRANSFER_BYTES, UNSYNCED_BYTES) as u32)
            .await;
        let (sender, result) = tokio::sync::oneshot::channel();
        self.call_for(finish.copy, move |store| {
            store.finish(
                finish,
                Box::new(move |result| drop((sender.send(result), room))),
            );
            drop(permits);
            Ok(())
        })
        .await?;
        result.await.map_err(|error| StoreError::Backend {
            doing: "finish a transfer",
            source: error.into(),
        })?
    }

    /// As [`Self::call`], while no other call runs.
    pub(crate) async fn call_alone<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn RangeStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (store, alone) = (self.store.clone(), self.calls.clone().write_owned().await);
        let call = move || {
            let _alone = alone;
            call(&*store)
        };
        answer(self.pool.run(call).await)
    }

    /// The store without locking, for calls that are safe while slots are renumbered.
    pub(crate) fn inner(&self) -> Arc<dyn RangeStore> {
        self.store.clone()
    }

    /// The store, for the caller's own blocking thread, and a guard to hold during the calls.
    pub(crate) async fn borrow(&self) -> (Arc<dyn RangeStore>, OwnedRwLockReadGuard<()>) {
        (self.store.clone(), self.calls.clone().read_owned().await)
    }
}
