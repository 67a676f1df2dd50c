//! The handle through which the rest of the server uses Raft.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use annulus_membership::{Outcome, Request};
use annulus_proto::v1;
use annulus_ring::{ClusterId, FeatureLevel};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::rt::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use super::contact::Contact;
use super::fatal::FatalSignal;
use super::log_snapshot::{self, LogSnapshots};
use super::log_store::{Loaded, LogStore, Writer, open_directory};
use super::machine::Machine;
use super::metrics::{Elections, Metrics};
use super::network::{Network, Peers};
use super::service::RaftService;
use super::standing::{Role, Voter};
use super::standing_feed::{PROGRESS_INTERVAL, StandingFeed};
use super::types::{Raft, TypeConfig, Vote};
use super::{
    Applied, Dial, InitError, Leader, ProposeError, ReadError, Shared, Standing, StartError,
    Timing, early_election, lock, propose, wire,
};

/// How often [`Standing`] is refreshed if Raft's metrics do not change.
const STATUS_REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// A source of Unix time in milliseconds, for timestamps that operators see.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl WallClock {
    /// The system clock.
    #[must_use]
    pub fn system() -> Self {
        Self::new(|| {
            std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .map_or(0, |since| {
                    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
                })
        })
    }

    /// A custom clock, for simulations.
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now_ms))
    }

    /// The current Unix time in milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

/// Where the Raft log is stored.
#[derive(Clone, Debug)]
pub enum Storage {
    /// In this directory, which is created if it is missing. Its parent must exist.
    Directory(PathBuf),
    /// In memory, for simulations. The data lives as long as any clone of the handle.
    Memory(super::MemoryStorage),
}

/// The settings with which a server starts Raft.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The server's ID, 1 or more. It must never be reused with another data directory.
    pub server_id: u64,
    /// Where the Raft log is stored.
    pub storage: Storage,
    /// Creates channels to the other servers.
    pub dial: Dial,
    /// The clock that timestamps log entries.
    pub wall_clock: WallClock,
    /// Entries between two log snapshots; default 5,000. A lower value starts faster but writes more.
    pub snapshot_every: u64,
    /// Entries kept from before the newest log snapshot; default 10,000, which is also the minimum in
    /// production. A follower that lags further receives the log snapshot.
    pub keep_log: u64,
    /// Heartbeat interval and election timeout.
    pub timing: Timing,
}

impl NodeConfig {
    /// Default settings for the given server ID and storage.
    #[must_use]
    pub fn new(server_id: u64, storage: Storage) -> Self {
        Self {
            server_id,
            storage,
            dial: Dial::tcp(),
            wall_clock: WallClock::system(),
            snapshot_every: 5_000,
            keep_log: 10_000,
            timing: Timing::DEFAULT,
        }
    }
}

/// One server's Raft instance. Clones are cheap and share their state.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    server_id: u64,
    raft: Raft,
    log: LogStore,
    shared: Arc<Shared>,
    peers: Peers,
    wall_clock: WallClock,
    contact: Mutex<Contact>,
    /// The last cluster that called this server as a member although its directory is empty, and when.
    lost: Mutex<Option<(ClusterId, Instant)>>,
    /// Held while this server joins a cluster or changes its servers.
    reconfiguring: tokio::sync::Mutex<()>,
    standing: watch::Sender<Standing>,
    fatal_signal: FatalSignal,
    stopping: AtomicBool,
    metrics: Metrics,
}

/// The methods return boxed futures. Otherwise every crate that awaits one would compile all of Raft
/// again.
impl Node {
    /// Opens the storage and starts Raft. A server that belongs to no cluster waits to be initialized.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::begin(config).boxed()
    }

    async fn begin(config: NodeConfig) -> Result<Self, StartError> {
        let (server_id, timing) = (config.server_id, config.timing);
        let fatal_signal = FatalSignal::new();
        let metrics = Metrics::default();
        let (loaded, writer, snapshots) = open(
            server_id,
            config.storage,
            fatal_signal.clone(),
            metrics.clone(),
        )
        .await?;
        let attestation = loaded.attestation.clone();
        let log = LogStore::new(loaded, writer);
        let shared = Arc::new(Shared::new());
        let machine = Machine::new(shared.clone(), snapshots, log.clone(), attestation);
        let peers = Peers::new(config.dial, log.cluster().clone(), shared.clone(), timing);
        let network = Network {
            server_id,
            peers: peers.clone(),
        };
        let settings = raft_config(config.snapshot_every, config.keep_log, timing)?;
        let raft = Raft::new(server_id, settings, network, log.clone(), machine).await;
        let raft = match raft {
            Ok(raft) => raft,
            Err(error) => {
                log.close().await;
                return Err(StartError::Raft {
                    reason: error.to_string(),
                });
            }
        };
        let node = Self {
            inner: Arc::new(Inner {
                server_id,
                raft,
                log,
                shared,
                peers,
                wall_clock: config.wall_clock,
                contact: Mutex::default(),
                lost: Mutex::new(None),
                reconfiguring: tokio::sync::Mutex::new(()),
                standing: watch::Sender::new(Standing::default()),
                fatal_signal,
                stopping: AtomicBool::new(false),
                metrics,
            }),
        };
        if let Err(reason) = node.inner.await_membership().await {
            node.shutdown().await;
            return Err(StartError::Raft { reason });
        }
        node.inner.standing.send_replace(node.standing());
        tokio::spawn(observe(Arc::downgrade(&node.inner)));
        tokio::spawn(monitor_leader(Arc::downgrade(&node.inner)));
        Ok(node)
    }

    /// This server's ID.
    #[must_use]
    pub fn server_id(&self) -> u64 {
        self.inner.server_id
    }

    /// The ID of this server's cluster. A member knows it even before it has applied any entry.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        let applied = self.inner.shared.read(|state, _| state.cluster_id);
        applied.or_else(|| self.log().cluster().get())
    }

    /// Waits for the list of voters, if this server has been given a cluster's ID. A majority completes the
    /// initialization, so the list can arrive after the operator was told that the cluster is ready.
    ///
    /// It never arrives if the initialization was interrupted. Half of `timeout` is left to report that.
    pub(crate) async fn await_voters(&self, timeout: Duration) {
        let mut standings = self.standings();
        let is_known = standings.borrow().initialised();
        if !is_known && self.log().cluster().get().is_some() {
            let known = standings.wait_for(Standing::initialised);
            let timeout = (timeout / 2).min(self.timing().leader_wait());
            let _ = tokio::time::timeout(timeout, known).await;
        }
    }

    /// Whether this server has applied the cluster ID, which is the last step of initialization.
    pub(crate) fn has_cluster_id(&self) -> bool {
        self.shared().read(|state, _| state.cluster_id.is_some())
    }

    /// This server's Raft timers.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.inner.peers.timing
    }

    /// Durably records that this empty server belongs to cluster `id`. Repeating the call is safe.
    ///
    /// # Errors
    /// The server already has Raft state, or belongs to another cluster, or to this one before or after a
    /// restore from a backup.
    pub(super) async fn enlist(&self, id: ClusterId, history: Option<u64>) -> Result<(), String> {
        let _lock = self.reconfiguring().lock().await;
        let log = &self.inner.log;
        match log.cluster().get() {
            Some(own) if own == id => self.check_history(history.unwrap_or_default()),
            // Fail even if that cluster never started: two concurrent initializations must not both
            // succeed.
            Some(own) => Err(format!("it already belongs to cluster {:032x}", own.0)),
            None if !log.is_pristine() => Err("it has Raft state but no cluster ID yet".to_owned()),
            None => log
                .set_cluster(id, history)
                .await
                .map_err(|error| error.to_string()),
        }
    }

    /// Rejects a peer with another history number. The number changes with each restore from a backup, so
    /// the two Raft logs are unrelated.
    pub(super) fn check_history(&self, theirs: u64) -> Result<(), String> {
        let id = self.server_id();
        let own = self.log().cluster().history().unwrap_or_default();
        if own == theirs {
            return Ok(());
        }
        Err(format!(
            "the cluster was restored: server {id} has history {own} and the caller has history {theirs}; stop the server with the lower number"
        ))
    }

    /// The existing cluster that treats this empty server as a member, if any: one that is adding it, or
    /// that recently sent it a Raft call.
    pub(super) fn claimed_by(&self) -> Option<ClusterId> {
        let identity = self.log().cluster();
        let lost = *lock(&self.inner.lost);
        let recent = lost.filter(|(_, at)| at.elapsed() < self.timing().leader_wait());
        identity
            .history()
            .and(identity.get())
            .or(recent.map(|(cluster, _)| cluster))
    }

    pub(super) fn reconfiguring(&self) -> &tokio::sync::Mutex<()> {
        &self.inner.reconfiguring
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    pub(super) fn log(&self) -> &LogStore {
        &self.inner.log
    }

    /// Records that `cluster` treats this empty server as a member, and logs an error the first time.
    pub(super) fn lost_directory(&self, cluster: ClusterId) {
        let mut lost = lock(&self.inner.lost);
        if lost.replace((cluster, Instant::now())).is_none() {
            tracing::error!(
                server = self.inner.server_id,
                cluster = %format_args!("{:032x}", cluster.0),
                "this server is a cluster member, but its data directory is empty, so it will \
                 not vote or accept entries; restart it with its original directory, or replace \
                 it with a server that has a new id"
            );
        }
    }

    /// Initializes a cluster of `servers`, a map from ID to endpoint that includes this server. Repeating
    /// the call with the same servers returns the same cluster ID.
    ///
    /// # Errors
    /// See [`InitError`].
    pub fn init(
        &self,
        servers: BTreeMap<u64, String>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<ClusterId, InitError>> {
        self.init_at(servers, None, deadline)
    }

    /// [`Self::init`] at the given feature level; by default the highest that all servers support.
    ///
    /// # Errors
    /// See [`InitError`].
    pub fn init_at(
        &self,
        servers: BTreeMap<u64, String>,
        level: Option<FeatureLevel>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<ClusterId, InitError>> {
        super::init::init(self, servers, level, deadline).boxed()
    }

    /// Proposes `request`, forwarding it to the leader if necessary. Completes when the leader has
    /// committed and applied the entry.
    ///
    /// A request that the state machine rejects gets no log entry. A repeated request ID gets the same
    /// outcome as before.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(
        &self,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        propose::propose(self, request, deadline).boxed()
    }

    /// Waits until this server has applied every entry that was committed before the call, and returns
    /// that read index. A follower gets the index from the leader.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn linearize(&self, deadline: Duration) -> BoxFuture<'_, Result<u64, ReadError>> {
        propose::linearize(self, deadline).boxed()
    }

    /// The leader's commit index, which this server may not have applied yet. `None` if no leader confirmed
    /// it within `timeout`.
    pub(crate) fn read_index(&self, timeout: Duration) -> BoxFuture<'_, Option<u64>> {
        let read = async move {
            let read = propose::read_index(self, Instant::now() + timeout).await;
            read.ok().flatten().map(|read| read.index)
        };
        read.boxed()
    }

    /// The replicated state and the snapshot store.
    #[must_use]
    pub fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    /// Same as [`Shared::applied`].
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.inner.shared.applied()
    }

    /// This server's current Raft status: its role, the leader and the membership.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.inner.current_standing()
    }

    /// Subscribes to [`Self::standing`]. A change caused only by time, such as losing contact with the
    /// leader, may be reported up to half a second late. A change of only log indexes is visible at once,
    /// but may wake subscribers up to 20 ms late.
    #[must_use]
    pub fn standings(&self) -> watch::Receiver<Standing> {
        self.inner.standing.subscribe()
    }

    /// The time since this server last had contact with the leader or, as leader, with a majority. `None`
    /// if it has had none since it started.
    #[must_use]
    pub fn last_heard(&self) -> Option<Duration> {
        self.inner
            .last_heard(&self.inner.raft.metrics().borrow_watched())
    }

    /// On the leader, the time since each other server last responded, including to heartbeats. Omits
    /// servers that have not responded to this leader. Empty on a follower.
    #[must_use]
    pub fn answered(&self) -> BTreeMap<u64, Duration> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics.heartbeat.iter().flatten();
        others
            .filter(|(id, _)| **id != self.inner.server_id)
            .filter_map(|(id, at)| Some((*id, at.as_ref()?.elapsed())))
            .collect()
    }

    /// The gRPC service that the other servers call, with its message size limits set.
    #[must_use]
    pub fn service(&self) -> v1::raft_server::RaftServer<RaftService> {
        v1::raft_server::RaftServer::new(RaftService::new(self.clone()))
            .max_decoding_message_size(wire::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(wire::MAX_MESSAGE_BYTES)
    }

    /// Transfers the leadership to server `to`. Has no effect on a follower.
    ///
    /// # Errors
    /// Raft has stopped on this server.
    pub fn transfer_leader(&self, to: u64) -> BoxFuture<'_, Result<(), ProposeError>> {
        let transfer = async move {
            let transfer = self.inner.raft.trigger().transfer_leader(to).await;
            transfer.map_err(|error| ProposeError::Fatal {
                reason: error.to_string(),
            })
        };
        transfer.boxed()
    }

    /// Waits until Raft or its storage has failed permanently, and returns the reason. The process must
    /// then log the reason last and exit with a nonzero status.
    pub async fn fatal(&self) -> String {
        self.inner.fatal_signal.wait().await
    }

    /// Stops Raft and closes the storage. On completion, the data directory is unlocked.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        let shutdown = async move {
            self.inner.stopping.store(true, Ordering::Relaxed);
            if let Err(error) = self.inner.raft.shutdown().await {
                tracing::warn!(%error, "Raft did not shut down cleanly");
            }
            self.inner.log.close().await;
        };
        shutdown.boxed()
    }

    /// The first, last and last purged index of the log, for tests and status.
    #[must_use]
    pub fn log_range(&self) -> (Option<u64>, Option<u64>, Option<u64>) {
        self.inner.log.range()
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    /// This server's vote, which names the leader once it is committed.
    pub(super) fn vote(&self) -> Vote {
        self.inner.raft.metrics().borrow_watched().vote
    }

    pub(super) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    pub(super) fn heard_leader(&self) {
        self.contact().record_message(self.timing());
    }

    pub(super) fn contact(&self) -> MutexGuard<'_, Contact> {
        lock(&self.inner.contact)
    }

    pub(super) fn fatal_reason(&self) -> Option<String> {
        let stopping = self.inner.stopping.load(Ordering::Relaxed);
        self.inner
            .fatal_signal
            .reason()
            .or_else(|| stopping.then(|| "shutdown was requested".to_owned()))
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.inner.wall_clock.now_ms()
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("server_id", &self.inner.server_id)
            .finish_non_exhaustive()
    }
}

impl Inner {
    /// Waits until Raft's metrics show the stored membership. Until then, a member of a cluster would
    /// appear uninitialized.
    async fn await_membership(&self) -> Result<(), String> {
        // Not `is_initialized`: a joining server can hold a vote before it has any membership.
        let initialised = self
            .raft
            .with_raft_state(|state| state.membership_state.effective().nodes().next().is_some())
            .await
            .map_err(|error| error.to_string())?;
        let mut metrics = self.raft.metrics();
        let has_members = |metrics: &RaftMetrics<TypeConfig>| {
            let membership = metrics.membership_config.membership();
            membership.nodes().next().is_some()
        };
        while initialised && !has_members(&metrics.borrow_watched()) {
            metrics
                .changed()
                .await
                .map_err(|_| "Raft stopped during startup".to_owned())?;
        }
        Ok(())
    }

    fn last_heard(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
        if metrics.state == ServerState::Leader {
            // A sole voter is a majority by itself, and never receives an acknowledgment.
            let mut voters = metrics.membership_config.membership().voter_ids();
            if voters.next() == Some(self.server_id) && voters.next().is_none() {
                return Some(Duration::ZERO);
            }
            return metrics
                .last_quorum_acked
                .as_ref()
                .map(|acked| acked.elapsed());
        }
        lock(&self.contact).silence()
    }

    fn current_standing(&self) -> Standing {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let fresh = self
            .last_heard(&metrics)
            .is_some_and(|ago| ago < self.peers.timing.leader_silence());
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let servers = membership.nodes().map(|(id, node)| {
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|all| all.get(id).copied());
            let matched = matched.flatten().map(|id| id.index);
            let server = Voter {
                endpoint: node.addr.clone(),
                voter: voters.contains(id),
                matched,
            };
            (*id, server)
        });
        let servers: BTreeMap<u64, Voter> = servers.collect();
        let leader = metrics.current_leader.filter(|_| fresh).and_then(|id| {
            let endpoint = servers.get(&id)?.endpoint.clone();
            Some(Leader { id, endpoint })
        });
        let role = match metrics.state {
            ServerState::Leader if fresh => Role::Leader,
            ServerState::Leader | ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Follower,
            ServerState::Learner if servers.is_empty() => Role::Waiting,
            ServerState::Learner => Role::Follower,
            ServerState::Shutdown => Role::Waiting,
        };
        Standing {
            server_id: self.server_id,
            role,
            term: metrics.current_term,
            leader,
            servers,
            last_log_index: metrics.last_log_index,
            applied_index: metrics.last_applied.map(|id| id.index),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            purged_index: metrics.purged.map(|id| id.index),
        }
    }
}

type Opened = (Loaded, Writer, LogSnapshots);

async fn open(
    server_id: u64,
    storage: Storage,
    fatal_signal: FatalSignal,
    metrics: Metrics,
) -> Result<Opened, StartError> {
    match storage {
        Storage::Memory(memory) => {
            let loaded = memory.load();
            let loaded = loaded.map_err(|error| StartError::damaged(&error.path, &error.reason))?;
            let snapshots = LogSnapshots::Memory(memory.clone());
            Ok((loaded, Writer::inline(memory), snapshots))
        }
        Storage::Directory(dir) => {
            let opening = tokio::task::spawn_blocking(move || {
                open_here(server_id, &dir, fatal_signal, metrics)
            });
            opening.await.unwrap_or_else(|panic| {
                Err(StartError::Raft {
                    reason: panic.to_string(),
                })
            })
        }
    }
}

fn open_here(
    server_id: u64,
    dir: &Path,
    fatal_signal: FatalSignal,
    metrics: Metrics,
) -> Result<Opened, StartError> {
    let (store, loaded) = open_directory(dir, server_id)?;
    let snapshots = LogSnapshots::directory(dir.join("snapshots"))?;
    let newest = snapshots.newest()?;
    let newest = newest.map(|bytes| log_snapshot::decode(&bytes)).transpose();
    let newest = newest.map_err(|error| {
        error
            .within("the newest log snapshot")
            .at(&snapshots.path())
    })?;
    // A log snapshot must cover all purged entries, or they are lost.
    let covered = newest.as_ref().and_then(|newest| newest.meta.last_log_id);
    if loaded.purged > covered {
        let reason = format!(
            "the log starts after entry {}, but the newest log snapshot ends at {}",
            loaded.purged.map_or(0, |id| id.index),
            covered.map_or_else(|| "nothing".to_owned(), |id| id.index.to_string()),
        );
        return Err(StartError::damaged(&snapshots.path(), reason));
    }
    let inside = newest.and_then(|newest| newest.state.cluster_id);
    if let (Some(beside), Some(inside)) = (loaded.cluster_id, inside)
        && beside != inside
    {
        let reason = format!(
            "the log snapshot belongs to cluster {inside:?}, but the log belongs to {beside:?}"
        );
        return Err(StartError::damaged(&snapshots.path(), reason));
    }
    let writer =
        Writer::spawn(store, fatal_signal, metrics).map_err(|error| StartError::io(dir, error))?;
    Ok((loaded, writer, snapshots))
}

fn raft_config(
    snapshot_every: u64,
    keep_log: u64,
    timing: Timing,
) -> Result<Arc<openraft::Config>, StartError> {
    let config = openraft::Config {
        cluster_name: "annulus".to_owned(),
        enable_pre_vote: Some(true),
        // A restarted leader must be elected again, because its committed index may not have been synced.
        enable_leader_restore: Some(false),
        max_payload_entries: 512,
        install_snapshot_timeout: 600_000,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(snapshot_every),
        max_in_snapshot_log_to_keep: keep_log,
        replication_lag_threshold: keep_log.max(snapshot_every) + 1,
        ..timing.openraft()
    };
    let config = config.validate();
    config.map(Arc::new).map_err(|error| StartError::Raft {
        reason: error.to_string(),
    })
}

/// Runs [`early_election::check`] until the node stops.
async fn monitor_leader(node: Weak<Inner>) {
    loop {
        let wait = match node.upgrade().map(|inner| Node { inner }) {
            Some(node) if node.fatal_reason().is_none() => early_election::check(&node).await,
            _ => return,
        };
        tokio::time::sleep(wait).await;
    }
}

/// Runs until the node stops. Publishes changes of [`Standing`], raises the fatal signal if Raft stops
/// unexpectedly, and stores the cluster ID once it is known.
async fn observe(node: Weak<Inner>) {
    let Some(mut metrics) = node.upgrade().map(|inner| inner.raft.metrics()) else {
        return;
    };
    let mut elections = Elections::default();
    let mut feed = StandingFeed::default();
    loop {
        {
            let Some(inner) = node.upgrade() else { return };
            let standing = inner.current_standing();
            elections.observe(&standing, &inner.metrics);
            inner.peers.set_addresses(&standing.servers);
            feed.publish(&inner.standing, standing);
            let running = metrics.borrow_watched().running_state.clone();
            if let Err(fatal) = running {
                if !inner.stopping.load(Ordering::Relaxed) {
                    inner.fatal_signal.raise(format!("Raft stopped: {fatal}"));
                }
                return;
            }
            if inner.log.cluster().get().is_none() {
                let cluster = inner.shared.read(|state, _| state.cluster_id);
                if let Some(cluster) = cluster
                    && let Err(error) = inner.log.set_cluster(cluster, None).await
                {
                    tracing::warn!(%error, "cannot record the cluster ID in the log store");
                }
            }
        }
        let refresh = if feed.is_pending() {
            PROGRESS_INTERVAL
        } else {
            STATUS_REFRESH_INTERVAL
        };
        tokio::select! {
            biased;
            changed = metrics.changed() => {
                if changed.is_err() {
                    // The metrics channel closed without a final report, so openraft's core task
                    // panicked.
                    if let Some(inner) = node.upgrade()
                        && !inner.stopping.load(Ordering::Relaxed)
                    {
                        inner.fatal_signal.raise("Raft stopped: its core task panicked".to_owned());
                    }
                    return;
                }
            }
            () = tokio::time::sleep(refresh) => {}
        }
    }
}
