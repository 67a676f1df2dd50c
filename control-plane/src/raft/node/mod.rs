//! The handle through which the rest of the server uses Raft.

mod compaction;
mod config;
mod monitor;
mod start;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_membership::{Outcome, Request};
use annulus_proto::v1;
use annulus_ring::{ClusterId, FeatureLevel};
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::rt::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pub use self::config::{NodeConfig, Storage, WallClock};
use super::contact::Contact;
use super::fatal::FatalSignal;
use super::log_store::LogStore;
use super::metrics::Metrics;
use super::network::Peers;
use super::service::RaftService;
use super::standing::{Role, Voter};
use super::thread::Runtimes;
use super::types::{Raft, TypeConfig, Vote};
use super::{
    Applied, InitError, Leader, ProposeError, ReadError, Shared, Standing, StartError, Timing,
    propose, wire,
};

/// A leader transfers its leadership only to a server that responded within this time.
const MAX_SUCCESSOR_SILENCE: Duration = Duration::from_secs(5);

/// One server's Raft instance. Clones are cheap and share their state.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    server_id: u64,
    raft: Raft,
    log: LogStore,
    /// See [`compaction::diverged_limit`].
    diverged_log_limit: usize,
    shared: Arc<Shared>,
    peers: Peers,
    wall_clock: WallClock,
    contact: Mutex<Contact>,
    /// The last cluster that called this server as a member although its directory is empty, and when.
    lost: Mutex<Option<(ClusterId, Instant)>>,
    /// Held while this server joins a cluster or changes its servers.
    reconfiguring: tokio::sync::Mutex<()>,
    standing: watch::Sender<Standing>,
    roles: watch::Sender<Standing>,
    fatal_signal: FatalSignal,
    stopping: AtomicBool,
    /// Ends the streams of appends that this server receives.
    close_streams: CancellationToken,
    /// Whether the server's runtime has stopped running tasks (`stall`).
    stalled: AtomicBool,
    metrics: Metrics,
    runtimes: Runtimes,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.runtimes.stop();
    }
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
        let lost = *self.inner.lost.lock();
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
        let mut lost = self.inner.lost.lock();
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
    /// leader, may be reported up to half a second late. A change of only log indexes may be reported
    /// 10 ms late.
    #[must_use]
    pub fn standings(&self) -> watch::Receiver<Standing> {
        self.inner.standing.subscribe()
    }

    /// Like [`Self::standings`], but log progress is no change, so its indexes are outdated. A call that waits for
    /// long uses this, or every commit would wake it.
    pub(crate) fn roles(&self) -> watch::Receiver<Standing> {
        self.inner.roles.subscribe()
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

    /// On the leader, the responsive voter with the longest log, other than this server.
    pub(crate) fn successor(&self) -> Option<u64> {
        let (standing, answered) = (self.standing(), self.answered());
        let others = standing.servers.iter().filter(|(id, server)| {
            let is_live = answered
                .get(id)
                .is_some_and(|ago| *ago < MAX_SUCCESSOR_SILENCE);
            server.voter && is_live
        });
        let (successor, _) = others.max_by_key(|(_, server)| server.matched)?;
        standing.is_leader().then_some(*successor)
    }

    /// Why this server must not become the leader, if it must not.
    pub(super) fn cannot_lead(&self) -> Option<&'static str> {
        if self.shared().wrong_at().is_some() {
            Some("this server has diverged and cannot lead")
        } else if self.inner.stalled.load(Ordering::Relaxed) {
            Some("this server is stalled and cannot lead")
        } else {
            None
        }
    }

    /// Lets openraft start elections only if this server can lead.
    pub(super) fn update_candidacy(&self) {
        let can_lead = self.cannot_lead().is_none();
        self.raft().runtime_config().elect(can_lead);
    }

    pub(super) fn set_stalled(&self, is_stalled: bool) {
        self.inner.stalled.store(is_stalled, Ordering::Relaxed);
        self.update_candidacy();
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

    /// Ends the leader's streams of appends. A listener that waits for its open calls would otherwise never stop.
    pub(crate) fn close_streams(&self) {
        self.inner.close_streams.cancel();
    }

    pub(super) fn streams_closed(&self) -> WaitForCancellationFutureOwned {
        self.inner.close_streams.clone().cancelled_owned()
    }

    /// Stops Raft and closes the storage. On completion, the data directory is unlocked.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        let shutdown = async move {
            self.inner.stopping.store(true, Ordering::Relaxed);
            self.close_streams();
            if let Err(error) = self.inner.raft.shutdown().await {
                tracing::warn!(%error, "Raft did not shut down cleanly");
            }
            self.inner.log.close().await;
            self.inner.runtimes.stop();
            self.inner.runtimes.stopped().await;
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

    pub(super) fn runtimes(&self) -> &Runtimes {
        &self.inner.runtimes
    }

    pub(super) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    pub(super) fn heard_leader(&self) {
        self.contact().record_message(self.timing());
    }

    pub(super) fn contact(&self) -> MutexGuard<'_, Contact> {
        self.inner.contact.lock()
    }

    /// Ends the server.
    pub(super) fn fail(&self, reason: String) {
        self.inner.fatal_signal.raise(reason);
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
        self.contact.lock().silence()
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
