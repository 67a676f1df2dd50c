//! What all parts of one agent share.

use std::{
    collections::BTreeSet,
    future::Future,
    num::NonZeroU64,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use annulus_client::{Addressee, Channels, DialError, security::KeptChannel};
use annulus_ring::{Endpoint, Slot};
use arc_swap::ArcSwapOption;
use tokio::sync::{
    Notify, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, Semaphore, mpsc, oneshot, watch,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::{
    context::{
        board::Board, faults::Faults, intake::Intake, reachability::Detours, suspect::Doubts,
        telemetry::Telemetry, throttle::Throttles,
    },
    guard::{EpochGuard, trust::shared_slots},
    identity::{IdentityFile, marks::MarkFile, view_log::ViewLog},
    store::{Finish, RangeStore, Record, StoreError},
    types::{
        config::AgentConfig, directive::Directive, metrics::Metrics, simulated, slot_set::SlotSet,
        status::AgentStatus,
    },
};

pub(crate) mod board;
mod faults;
pub(crate) mod intake;
mod reachability;
mod suspect;
pub(crate) mod telemetry;
pub(crate) mod throttle;

/// Read transactions that this node keeps open for others at once.
const SERVED_AT_ONCE: usize = 16;
/// Bytes of finished transfers that may wait for a sync.
const UNSYNCED_BYTES: usize = 16 << 20;
/// The least that one transfer counts for, so that at most 1,024 wait.
const TRANSFER_BYTES: usize = 16 << 10;
/// Copies digested at once.
const SCANS_AT_ONCE: usize = 2;

/// The leader that the open link leads to.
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
    /// Receives the slots for which it succeeded.
    pub done: oneshot::Sender<Vec<Slot>>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub config: AgentConfig,
    pub identity: IdentityFile,
    pub marks: MarkFile,
    pub faults: Faults,
    pub view_log: ViewLog,
    pub store: StoreHandle,
    pub guard: EpochGuard,
    pub board: Board,
    pub metrics: Arc<Metrics>,
    pub telemetry: Telemetry,
    pub throttles: Throttles,
    pub channels: Channels,
    pub serving: Arc<Semaphore>,
    pub scans: Semaphore,
    /// The newest directive whose epoch this node has adopted.
    pub directive: watch::Sender<Arc<Directive>>,
    pub leader: watch::Sender<Option<Leader>>,
    /// Live copies that the store asked to have repaired.
    wanted: Mutex<BTreeSet<Slot>>,
    pub wanted_changed: Notify,
    /// The node was a member and no longer is: the link says Hello again.
    pub rejected: Notify,
    /// The store is older than what this node acknowledged.
    pub step_back: Notify,
    /// The directory was found to be old, so missing replicas may be rebuilt.
    pub condemned: Notify,
    pub status: watch::Sender<AgentStatus>,
    /// The error that epoch adoption is retrying, if any.
    pub adoption_error: watch::Sender<Option<String>>,
    pub stop: CancellationToken,
    pub coordinates: Coordinates,
    /// Hidden copies that would have answered a client wrongly.
    pub doubts: Doubts,
    pub detours: Detours,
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
        board.limit(config.copy_limits.bytes_in.map_or(0, NonZeroU64::get));
        let status = AgentStatus {
            incarnation: known.incarnation,
            adopted: known.adopted,
            ..AgentStatus::default()
        };
        Self {
            throttles: Throttles::new(config.copy_limits),
            identity,
            marks,
            faults: Faults::default(),
            view_log: ViewLog::new(&config.dir),
            store: StoreHandle::new(store),
            guard,
            board,
            metrics,
            telemetry: Telemetry::default(),
            channels: Channels::new(config.dial.for_nodes(&config.ring)),
            serving: Arc::new(Semaphore::new(SERVED_AT_ONCE)),
            scans: Semaphore::new(SCANS_AT_ONCE),
            directive: watch::Sender::default(),
            leader: watch::Sender::new(None),
            wanted: Mutex::default(),
            wanted_changed: Notify::new(),
            rejected: Notify::new(),
            step_back: Notify::new(),
            condemned: Notify::new(),
            status: watch::Sender::new(status),
            adoption_error: watch::Sender::default(),
            stop: CancellationToken::new(),
            coordinates: Coordinates::default(),
            doubts: Doubts::default(),
            detours: Detours::default(),
            intake: ArcSwapOption::empty(),
            catch_ups,
            config,
        }
    }

    /// Throttles transfers while they slow down this node's requests, until the agent stops.
    pub(crate) async fn ease_off(self: Arc<Self>) {
        let easing = self.throttles.ease_off(&self.guard, &self.metrics);
        self.stop.run_until_cancelled(easing).await;
    }

    /// Changes which replicas are known to be old. The next [`Self::save_marks`] makes it durable.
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

    /// Syncs the marks, and returns this directory's new one.
    pub(crate) async fn save_marks(self: &Arc<Self>) -> Result<u64, String> {
        let shared = self.clone();
        let saved = simulated::blocking(move || shared.marks.advance()).await;
        (saved.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
    }

    /// The slots whose replica is old or missing. O(slots) if there are any.
    pub(crate) fn untrusted(&self) -> BTreeSet<Slot> {
        let (view, trust) = (self.guard.view(), self.guard.trust());
        let mut slots = BTreeSet::clone(&view.unheld);
        if !trust.old.slots.is_empty() {
            slots.extend(shared_slots(&view).filter(|slot| trust.is_old(&view, *slot)));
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

    pub(crate) fn want_repair(&self, slot: Slot) {
        self.wanted
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(slot);
        self.wanted_changed.notify_one();
    }

    pub(crate) fn take_wanted(&self) -> BTreeSet<Slot> {
        std::mem::take(&mut *self.wanted.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// How keys find their slots, as a thing to hold on to: whoever names a slot in more than one step
/// holds it, so that between two steps the name does not become another slot's.
///
/// ```text
///   hold() --> HeldNames: names stay      change() --> nobody holds; no call of the store runs
///     '-- over(): give up, or they wait for you
/// ```
#[derive(Debug, Default)]
pub(crate) struct Coordinates {
    names: Arc<RwLock<()>>,
    over: Mutex<CancellationToken>,
}

/// While this lives, slots keep their names.
#[derive(Debug)]
pub(crate) struct HeldNames {
    _names: OwnedRwLockReadGuard<()>,
    over: CancellationToken,
}

impl HeldNames {
    /// What is to be left half done when the names change.
    pub(crate) fn over(&self) -> &CancellationToken {
        &self.over
    }
}

impl Coordinates {
    /// Waits while they change.
    pub(crate) async fn hold(&self) -> HeldNames {
        let names = self.names.clone().read_owned().await;
        HeldNames {
            _names: names,
            over: self.over().clone(),
        }
    }

    /// Runs `work` for as long as names stay; none if they changed first. `work` may be left at any
    /// await, and a call of the store that it made is waited for by whoever changes them.
    pub(crate) async fn meanwhile<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let held = self.hold().await;
        held.over.run_until_cancelled(work).await
    }

    /// Has everybody let go, and keeps them out while the answer lives.
    pub(crate) async fn change(&self) -> OwnedRwLockWriteGuard<()> {
        self.over().cancel();
        let alone = self.names.clone().write_owned().await;
        // Not before: who got hold of the names just now must still see that it is to let go.
        *self.over() = CancellationToken::new();
        alone
    }

    fn over(&self) -> MutexGuard<'_, CancellationToken> {
        self.over.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The store, called on blocking threads.
#[derive(Clone)]
pub(crate) struct StoreHandle {
    store: Arc<dyn RangeStore>,
    /// Held by every call while it runs, also when nobody waits for it any more.
    calls: Arc<RwLock<()>>,
    /// One permit per byte that may wait for a sync.
    unsynced: Arc<Semaphore>,
}

impl std::fmt::Debug for StoreHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoreHandle")
    }
}

fn answer<T>(
    joined: Result<Result<T, StoreError>, tokio::task::JoinError>,
) -> Result<T, StoreError> {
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
        }
    }

    /// Runs one call (or several) on a blocking thread.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn RangeStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (store, running) = (self.store.clone(), self.calls.clone().read_owned().await);
        let call = move || {
            let _running = running;
            call(&*store)
        };
        answer(simulated::blocking(call).await)
    }

    /// Runs [`RangeStore::finish`] and waits until it is durable. `turn` is released as soon as the
    /// store has accepted the work.
    pub(crate) async fn finish(
        &self,
        finish: Finish,
        turn: Option<throttle::Turn>,
    ) -> Result<(), StoreError> {
        let bytes: usize = finish.records.iter().map(Record::payload_bytes).sum();
        let room = self
            .unsynced
            .clone()
            .acquire_many_owned(bytes.clamp(TRANSFER_BYTES, UNSYNCED_BYTES) as u32)
            .await;
        let (sender, result) = tokio::sync::oneshot::channel();
        self.call(move |store| {
            store.finish(
                finish,
                Box::new(move |result| drop((sender.send(result), room))),
            );
            drop(turn);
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
        answer(simulated::blocking(call).await)
    }

    /// For calls that name no slot.
    pub(crate) fn inner(&self) -> Arc<dyn RangeStore> {
        self.store.clone()
    }

    /// For calls on a blocking thread of the caller's own: the store, and what to keep until they are
    /// over.
    pub(crate) async fn borrow(&self) -> (Arc<dyn RangeStore>, OwnedRwLockReadGuard<()>) {
        (self.store.clone(), self.calls.clone().read_owned().await)
    }
}
