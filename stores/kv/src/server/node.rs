//! The state shared by a data node's services and background tasks.

use std::{
    collections::{BTreeSet, HashMap},
    future::Future,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use annulus_agent::{Shadow, guard::EpochGuard};
use annulus_client::{Channels, Dial};
use annulus_daemon::{Health, budget::Budget};
use annulus_ring::{Endpoint, Epoch, NodeId, Slot};
use futures::FutureExt;
use parking_lot::RwLock;
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    metrics::Metrics,
    server::{
        backpressure::{self, Backpressure, Shares},
        full_peers::FullPeers,
        lane::Lanes,
        overload::Bottleneck,
        peers::PeerQueues,
    },
    store::Store,
    tags::{Notices, Transactions},
};

/// Settings of the data path.
#[derive(Default)]
pub(crate) struct Settings {
    /// How connections to other nodes are made.
    pub dial: Dial,
    /// The address that this node advertised to the control plane.
    pub endpoint: Option<Endpoint>,
    /// See [`crate::store::StoreOptions::memory_bytes`].
    pub memory_bytes: Option<u64>,
    /// For tests: a delay before this node handles replicated writes.
    pub replicate_delay: Duration,
    /// For tests: overrides how long a request waits for a handover to finish.
    pub handover_wait: Option<Duration>,
    /// Receives the results of linearizable reads, to compare with incoming replicas during a move.
    pub shadow: Option<Shadow>,
    /// Called when a live replica has a gap in its writes.
    pub repair: Option<Repair>,
    /// Called when this node's data directory turns out to have lost writes.
    pub step_back: Option<StepBack>,
    /// Called after each replication call, with whether it reached the peer.
    pub replicated: Option<Replicated>,
}

/// Requests a repair of a slot's live replica.
pub(crate) type Repair = Box<dyn Fn(Slot) + Send + Sync>;

/// Reports the outcome of a replication call.
pub(crate) type Replicated = Box<dyn Fn(&NodeId, bool) + Send + Sync>;

/// Asks the agent to give up ownership of this node's slots.
pub(crate) type StepBack = Box<dyn Fn() + Send + Sync>;

/// Why a wait ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Interrupted {
    #[error("before the deadline")]
    Deadline,
    #[error("before this node stopped")]
    Stopping,
}

/// One data node's data path, without its server and its agent.
pub(crate) struct Node {
    pub guard: EpochGuard,
    pub store: Store,
    pub settings: Settings,
    pub channels: Channels,
    pub lanes: Lanes,
    pub full_peers: FullPeers,
    pub transactions: Transactions,
    pub metrics: Metrics,
    /// The number of unacknowledged writes.
    pub pending: AtomicUsize,
    /// Limits the number of batched writes in progress; see [`backpressure`].
    pub batch_window: Semaphore,
    pub backpressure: Backpressure,
    /// The memory of clients' calls.
    pub budget: Budget,
    pub health: Health,
    pub notices: Arc<Notices>,
    peers: RwLock<HashMap<NodeId, Arc<PeerQueues>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    runtime: tokio::runtime::Handle,
}

impl Node {
    /// Starts the node's tasks on the current tokio runtime.
    pub fn start(guard: EpochGuard, store: Store, settings: Settings) -> Arc<Self> {
        let stop = CancellationToken::new();
        let notices = Arc::new(Notices::new(guard.clone()));
        store.show_notices(&notices);
        let (shares, noted) = (Shares::of(settings.memory_bytes), notices.clone());
        let on_refusal = move || noted.overload.note_refusal(Bottleneck::Memory);
        let node = Arc::new(Self {
            backpressure: Backpressure::new(shares),
            budget: Budget::new(shares.calls, on_refusal),
            notices,
            guard,
            store,
            channels: Channels::new(settings.dial.clone()),
            settings,
            lanes: Lanes::default(),
            full_peers: FullPeers::default(),
            transactions: Transactions::default(),
            metrics: Metrics::default(),
            pending: AtomicUsize::new(0),
            batch_window: Semaphore::new(backpressure::WINDOW),
            peers: RwLock::default(),
            tasks: TaskTracker::new(),
            health: Health::new(stop.clone()),
            stop,
            runtime: tokio::runtime::Handle::current(),
        });
        node.spawn(node.clone().follow());
        node.spawn(node.clone().publish_idle_slots());
        node
    }

    /// The epoch of the node's current view.
    pub fn epoch(&self) -> Epoch {
        self.guard.view().epoch()
    }

    /// Runs a task until the node stops. Can be called from threads outside the runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (stop, health) = (self.stop.clone(), self.health.clone());
        let task = async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                ended = AssertUnwindSafe(task).catch_unwind() => if ended.is_err() {
                    health.fail("a background task panicked".to_owned());
                }
            }
        };
        self.tasks.spawn_on(task, &self.runtime);
    }

    /// The outgoing queues for a peer. The first call starts the tasks that send them.
    pub fn peer_queues(self: &Arc<Self>, peer: &NodeId) -> Arc<PeerQueues> {
        if let Some(queues) = self.peers.read().get(peer) {
            return queues.clone();
        }
        let mut peers = self.peers.write();
        if let Some(queues) = peers.get(peer) {
            return queues.clone();
        }
        let queues = PeerQueues::new(peer.clone());
        peers.insert(peer.clone(), queues.clone());
        self.spawn(self.clone().replicate(queues.clone()));
        self.spawn(self.clone().run_confirmations(queues.clone()));
        queues
    }

    /// Whether the peers' queues exceed their memory, and one of `bytes` has more than its part of that.
    pub fn exceeds_backlog(&self, bytes: usize) -> bool {
        let (peers, limit) = (self.peers.read(), self.backpressure.shares.backlog);
        let total = || peers.values().map(|queues| queues.bytes()).sum::<usize>();
        bytes * peers.len() > limit && total() > limit
    }

    /// Drops the queues, tasks and connections for nodes that are no longer members.
    pub fn forget_former_peers(&self) {
        self.backpressure.forget_idle();
        let mut peers = self.peers.write();
        // Read the view under the lock, so that it is no older than the one that any queue was created for.
        let view = self.guard.view();
        let Some(lookup) = &view.lookup else { return };
        peers.retain(|peer, queues| {
            let is_member = view.endpoint(peer).is_some();
            if !is_member {
                queues.close();
            }
            is_member
        });
        drop(peers);
        let members = lookup.snapshot().members.iter();
        let endpoints = BTreeSet::from_iter(members.map(|member| &member.endpoint));
        self.channels
            .retain(|endpoint| endpoints.contains(endpoint));
    }

    /// Waits for `work` until the deadline, or until the node stops.
    pub async fn wait<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, Interrupted> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = self.stop.cancelled() => Err(Interrupted::Stopping),
            () = tokio::time::sleep_until(deadline) => Err(Interrupted::Deadline),
        }
    }

    /// Brings the gauges up to date.
    pub fn measure(&self) {
        let peers = self.peers.read();
        let backlog: usize = peers.values().map(|queues| queues.backlog()).sum();
        let pending = self.pending.load(Ordering::Relaxed);
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.metrics.backlog.set(gauge(backlog));
        self.metrics.pending.set(gauge(pending));
        self.metrics.call_bytes.set(gauge(self.budget.used()));
    }

    /// Tells tasks and waiting requests to end.
    pub fn begin_stop(&self) {
        self.health.begin_stop();
        self.stop.cancel();
    }

    /// Stops the tasks and drops pending writes, whose outcomes stay unknown.
    pub async fn stop(&self) {
        self.begin_stop();
        self.tasks.close();
        self.tasks.wait().await;
        // A slot's state and its pending writes refer to each other. Break those cycles, which would
        // keep the store open.
        for lane in self.lanes.all() {
            lane.close();
        }
        self.peers.write().clear();
    }
}
