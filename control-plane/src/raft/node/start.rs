//! Opens a server's storage and starts Raft on it.

use std::path::Path;
use std::sync::{Arc, atomic::AtomicBool};

use openraft::{RaftMetrics, rt::WatchReceiver as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Inner, Node, NodeConfig, Storage, compaction, monitor};
use crate::raft::fatal::FatalSignal;
use crate::raft::log_snapshot::{self, LogSnapshots};
use crate::raft::log_store::{Loaded, LogStore, Writer, open_directory};
use crate::raft::machine::Machine;
use crate::raft::machine_proxy::MachineProxy;
use crate::raft::network::{Network, Peers};
use crate::raft::thread::{Runtimes, run_on};
use crate::raft::types::{Raft, TypeConfig};
use crate::raft::{Metrics, Shared, Standing, StartError, Timing, floor};

impl Node {
    pub(super) async fn begin(config: NodeConfig) -> Result<Self, StartError> {
        let (server_id, timing) = (config.server_id, config.timing);
        let fatal_signal = FatalSignal::new();
        let metrics = Metrics::default();
        let settings = raft_config(config.snapshot_every, config.keep_log, timing)?;
        let is_in_memory = matches!(config.storage, Storage::Memory(_));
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
        let started = start_raft(settings, network, log.clone(), machine, is_in_memory).await;
        let (raft, runtimes) = match started {
            Ok(started) => started,
            Err(reason) => {
                log.close().await;
                return Err(StartError::Raft { reason });
            }
        };
        let node = Self {
            inner: Arc::new(Inner {
                server_id,
                raft,
                diverged_log_limit: compaction::diverged_limit(log.bytes(), config.max_log_bytes),
                log,
                shared,
                peers,
                wall_clock: config.wall_clock,
                contact: Mutex::default(),
                lost: Mutex::new(None),
                reconfiguring: tokio::sync::Mutex::new(()),
                standing: watch::Sender::new(Standing::default()),
                roles: watch::Sender::new(Standing::default()),
                fatal_signal,
                stopping: AtomicBool::new(false),
                close_streams: CancellationToken::new(),
                stalled: AtomicBool::new(false),
                metrics,
                runtimes,
            }),
        };
        if let Err(reason) = node.inner.await_membership().await {
            node.shutdown().await;
            return Err(StartError::Raft { reason });
        }
        if floor::is_below(&node) {
            node.raft().runtime_config().elect(false);
            if let Err(reason) = floor::check_peers(&node).await {
                node.shutdown().await;
                return Err(StartError::OldPeer { reason });
            }
            node.update_candidacy();
        }
        node.inner.standing.send_replace(node.standing());
        node.inner.roles.send_replace(node.standing());
        monitor::spawn(&node, is_in_memory);
        let compacting = compaction::run(Arc::downgrade(&node.inner), config.max_log_bytes);
        node.runtimes().raft.spawn(compacting);
        Ok(node)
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

/// Starts openraft, on its own thread unless the log is in memory.
async fn start_raft(
    settings: Arc<openraft::Config>,
    network: Network,
    log: LogStore,
    machine: Machine,
    is_in_memory: bool,
) -> Result<(Raft, Runtimes), String> {
    let runtimes = if is_in_memory {
        Runtimes::shared()
    } else {
        let started = Runtimes::start().await;
        started.map_err(|error| format!("cannot start the Raft thread: {error}"))?
    };
    let machine = MachineProxy::new(machine, runtimes.server.clone());
    let start = Raft::new(network.server_id, settings, network, log, machine);
    let reason = match run_on(&runtimes.raft, start).await {
        Ok(Ok(raft)) => return Ok((raft, runtimes)),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    runtimes.stop();
    Err(reason)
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
