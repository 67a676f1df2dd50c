//! Runs real servers and data nodes on simulated hosts.

use std::{
    num::{NonZeroU32, NonZeroU64},
    path::PathBuf,
    time::Duration,
};

use annulus_control_plane::{
    Config, Ended, Server, Wiring,
    raft::{MemoryStorage, Storage, WallClock},
};
use annulus_kv::{CopyLimits, KvConfig, store::Store};
use annulus_ring::{Endpoint, NodeId, RingName, Zone};

use crate::{
    clock::Clock, copies::Copies, damage, disk::Disk, net, operator::SharedState, peek::Peek,
    reads, record::Record, refill, replicas, supervisor::Supervisor, unreadable, voters::Voters,
};

/// How often a node checks whether the test driver wants something done to its store.
const STORE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The configuration of one control-plane server, reused across restarts.
#[derive(Clone, Debug)]
pub struct ServerPlan {
    /// The server's ID, starting at 1.
    pub id: u64,
    /// The server's host name.
    pub host: String,
    /// The server's Raft log, which survives restarts.
    pub log: MemoryStorage,
    /// The size above which the server compacts its log.
    pub max_log_bytes: usize,
    /// The host's wall clock.
    pub clock: Clock,
    /// The desired set of Raft voters.
    pub voters: Voters,
    /// The run's event log.
    pub record: Record,
    /// Gives the test driver access to the server's state.
    pub peek: Peek,
}

impl ServerPlan {
    /// Returns the server's host name.
    #[must_use]
    pub fn host(&self) -> String {
        self.host.clone()
    }

    /// Runs the server until it stops or fails.
    ///
    /// # Errors
    /// The server cannot listen on its port.
    pub async fn run(self) -> turmoil::Result {
        let id = NonZeroU64::new(self.id).expect("servers are numbered from 1");
        let mut config = Config::new(id, net::local_address(), PathBuf::new());
        config.advertise = Some(net::endpoint(&self.host()));
        config.log.snapshot_every = NonZeroU64::new(40).expect("40 is not 0");
        let ms = |ms| NonZeroU32::new(ms).expect("no setting is 0");
        config.limits.epoch_interval_ms = ms(20);
        config.watch.progress_ms = ms(500);
        config.watch.behind_ms = ms(1_500);
        config.watch.ahead_ms = ms(500);
        config.link.fresh_ms = ms(1_500);
        config.link.silent_ms = ms(4_000);
        let clock = self.clock.clone();
        let wiring = Wiring {
            dial: net::server_dial(),
            max_log_bytes: self.max_log_bytes,
            storage: Some(Storage::Memory(self.log.clone())),
            wall_clock: WallClock::new(move || {
                let since = turmoil::since_epoch().unwrap_or_default();
                clock.shows(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
            }),
        };
        let incoming = net::listen().await?;
        let started = Server::start_on(config, wiring, incoming, net::local_address()).await;
        let server = match started {
            Ok(server) => server,
            // A full disk can fail startup. A server that never starts is caught by the final liveness
            // checks.
            Err(error) => {
                self.record
                    .say(&self.host(), &format!("does not start: {error}"));
                return Ok(());
            }
        };
        self.record.say(&self.host(), "started");
        self.peek.at(server.node());
        let ended = tokio::select! {
            biased;
            ended = server.ended() => ended,
            () = self.voters.reconcile(server.node()) => return Ok(()),
        };
        match ended {
            Ended::Stopped => self.record.say(&self.host(), "stopped"),
            Ended::Failed(why) => self.record.say(&self.host(), &format!("failed: {why}")),
        }
        Ok(())
    }
}

/// The configuration of one data node, reused across restarts.
#[derive(Clone, Debug)]
pub struct NodePlan {
    /// The node's name, which is also its host name.
    pub name: NodeId,
    /// The node's failure domain.
    pub zone: Zone,
    /// The ring that the node serves.
    pub ring: RingName,
    /// Servers of the control plane.
    pub control: Vec<Endpoint>,
    /// The store's disk, which survives restarts.
    pub disk: Disk,
    /// The directory in which the agent persists the node's identity.
    pub dir: PathBuf,
    /// Tracks the replicas that the node holds.
    pub copies: Copies,
    /// Carries stop signals to the process, and its readiness back.
    pub supervisor: Supervisor,
    /// State shared with the test driver.
    pub shared: SharedState,
    /// The run's event log.
    pub record: Record,
}

impl NodePlan {
    /// Runs the node until its store fails or it is told to stop.
    ///
    /// # Errors
    /// The node cannot start.
    pub async fn run(self) -> turmoil::Result {
        // A simulated crash does not end the OS process, so the agent's file lock must be removed here.
        match std::fs::remove_file(self.dir.join("agent/lock")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let mut config = KvConfig::new(
            self.dir.clone(),
            net::local_address(),
            self.ring.clone(),
            self.name.clone(),
            self.zone.clone(),
            self.control.clone(),
        );
        config.dial = net::client_dial();
        // Adaptive copy throttling reads the real clock, which would make runs nondeterministic.
        config.copy_limits = CopyLimits {
            eases: false,
            ..CopyLimits::default()
        };
        let pace = {
            let disk = self.disk.clone();
            move || disk.sync_takes()
        };
        let store = Store::open_simulated(self.disk.open(), pace)?;
        let incoming = net::listen().await?;
        let host = self.name.to_string();
        let server = annulus_kv::Server::start_on(
            &config,
            net::endpoint(&host),
            store,
            incoming,
            net::local_address(),
        )?;
        self.record.say(&host, "started");
        let ended = tokio::select! {
            biased;
            fault = server.failed() => Err(fault),
            handed = self.supervisor.run(&server) => Ok(handed),
            () = async {
                self.copies.watch(&server).await;
                std::future::pending().await
            } => return Ok(()),
            () = async {
                loop {
                    tokio::time::sleep(STORE_POLL_INTERVAL).await;
                    server.store().pretend_full(self.disk.is_full());
                    server.store().fail_commits(self.disk.fails_commits());
                    damage::step(&self, &server);
                    unreadable::step(&self, &server);
                    refill::step(&self, &server);
                    replicas::list(&self, &server);
                    reads::step(&self, &server).await;
                }
            } => return Ok(()),
        };
        match ended {
            Err(fault) => self
                .record
                .say(&host, &format!("its store failed: {fault}")),
            Ok(handed) => {
                server.shutdown().await;
                self.record.say(&host, &format!("stopped: {handed}"));
            }
        }
        Ok(())
    }
}
