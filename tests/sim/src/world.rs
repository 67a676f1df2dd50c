//! One simulated cluster.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, UNIX_EPOCH},
};

use crate::judge::Recorder;
use annulus_client::AdminConfig;
use annulus_control_plane::raft::{MemoryStorage, NodeConfig, Storage, backup};
use annulus_ring::{Endpoint, Epoch, NodeId, RingName, Zone};
use tempfile::TempDir;

use crate::{
    audit::Audit,
    backup::Backup,
    canary,
    clock::{Clock, Skew},
    copies::Copies,
    disk::Disk,
    export,
    faults::Fault,
    layouts::Layouts,
    load::{ClientPlan, key},
    net,
    operator::{OperatorPlan, SharedState},
    peek::{BalanceProgress, Ownership, Peek, RingProgress},
    prober::Prober,
    process::{NodePlan, ServerPlan},
    record::Record,
    supervisor::Supervisor,
    voters::Voters,
    watcher::watch,
};

/// The simulated hosts and the state that survives their restarts.
pub struct World<'a> {
    /// The turmoil simulation.
    pub sim: turmoil::Sim<'a>,
    /// The history for the checker.
    pub seen: Recorder,
    /// The run's event log.
    pub record: Record,
    /// The current servers, in the order of their installation.
    pub servers: Vec<ServerPlan>,
    /// The bound on the Raft log of the servers that are installed from now on.
    pub max_log_bytes: usize,
    /// All data nodes, including those that are not ring members.
    pub nodes: Vec<NodePlan>,
    /// Hosts that read raw watch streams.
    pub readers: Vec<String>,
    /// Copies of the nodes' directories, by host.
    pub backups: BTreeMap<String, Backup>,
    /// State shared with the operator and the clients.
    pub shared: SharedState,
    /// The desired set of Raft voters.
    voters: Voters,
    /// What each control-plane host runs when it boots.
    installed: BTreeMap<String, Rc<RefCell<Option<ServerPlan>>>>,
    /// The only ring.
    pub ring: RingName,
    seed: u64,
    /// The IDs of all started clients.
    clients: Vec<u32>,
    dir: TempDir,
}

/// The minimum and maximum message latency without faults.
const LATENCY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(8));
/// The sync latency without faults.
const SYNC: Duration = Duration::from_millis(1);
/// The ID of a server that starts from a backup.
const RESTORED_ID: u64 = 9;
/// The simulated time of one step.
pub const TICK: Duration = Duration::from_millis(5);

impl World<'_> {
    /// Creates an empty cluster and seeds this thread's RNGs, so the thread must run no other simulation.
    ///
    /// # Panics
    /// If a temporary directory cannot be created.
    #[must_use]
    pub fn new(seed: u64, record: Record) -> Self {
        let memory = PathBuf::from("/dev/shm");
        // Create the directory before seeding the RNGs, so that runs with equal seeds get different
        // names.
        let dir = match memory.is_dir() {
            true => tempfile::tempdir_in(memory),
            false => tempfile::tempdir(),
        };
        annulus_control_plane::raft::seed_this_thread(seed);
        annulus_agent::simulated::seed_this_thread(seed);
        let sim = turmoil::Builder::new()
            .simulation_duration(Duration::from_secs(7_200))
            .epoch(UNIX_EPOCH + Duration::from_secs(1_800_000_000))
            .min_message_latency(LATENCY.0)
            .max_message_latency(LATENCY.1)
            .tick_duration(TICK)
            .tcp_capacity(4_096)
            .rng_seed(seed)
            .build();
        Self {
            sim,
            seen: Recorder::of(format!("cargo x sim {seed}")),
            record,
            servers: Vec::new(),
            max_log_bytes: NodeConfig::DEFAULT_MAX_LOG_BYTES,
            nodes: Vec::new(),
            readers: Vec::new(),
            backups: BTreeMap::new(),
            voters: Voters::default(),
            installed: BTreeMap::new(),
            ring: RingName::new("ring").expect("a valid name"),
            shared: SharedState::default(),
            seed,
            clients: Vec::new(),
            dir: dir.expect("a directory"),
        }
    }

    /// Endpoints of the control plane.
    #[must_use]
    pub fn control(&self) -> Vec<Endpoint> {
        let hosts = self.servers.iter().map(ServerPlan::host);
        hosts.map(|host| net::endpoint(&host)).collect()
    }

    /// A directory for the nodes' files, which is deleted with the world.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts one more server.
    pub fn add_server(&mut self) {
        let id = self.servers.len() as u64 + 1;
        self.install_server(&format!("server-{id}"), id, MemoryStorage::default());
    }

    /// Starts a server on `host`, in place of any that runs there.
    pub fn install_server(&mut self, host: &str, id: u64, log: MemoryStorage) {
        let plan = ServerPlan {
            id,
            host: host.to_owned(),
            log,
            max_log_bytes: self.max_log_bytes,
            clock: Clock::default(),
            voters: self.voters.clone(),
            record: self.record.clone(),
            peek: Peek::default(),
        };
        plan.log.set_sync(SYNC);
        self.boot(host, Some(plan));
    }

    /// Leaves `host` up without a server, so that it refuses connections.
    pub fn vacate(&mut self, host: &str) {
        self.boot(host, None);
    }

    /// Replaces all servers with one that starts from `backup`.
    pub(crate) fn restore_servers(&mut self, backup: backup::Backup) -> Result<(), String> {
        let hosts = self.server_hosts();
        hosts.iter().for_each(|host| self.vacate(host));
        let log = MemoryStorage::default();
        let target = backup::Target {
            storage: Storage::Memory(log.clone()),
            server_id: RESTORED_ID,
            advertise: net::endpoint(&hosts[0]).to_string(),
            now_ms: self.true_ms().unsigned_abs(),
        };
        backup.restore(&target).map_err(|error| error.to_string())?;
        self.install_server(&hosts[0], RESTORED_ID, log);
        Ok(())
    }

    fn boot(&mut self, host: &str, plan: Option<ServerPlan>) {
        self.servers.retain(|server| server.host != host);
        self.servers.extend(plan.clone());
        if let Some(installed) = self.installed.get(host) {
            installed.replace(plan);
            return self.bounce(host);
        }
        let installed = Rc::new(RefCell::new(plan));
        self.installed
            .insert(host.to_owned(), Rc::clone(&installed));
        self.sim.host(host, move || {
            let plan = installed.borrow().clone();
            async move {
                match plan {
                    Some(plan) => plan.run().await,
                    None => std::future::pending().await,
                }
            }
        });
    }

    /// Starts one more data node.
    pub fn add_node(&mut self) {
        let number = self.nodes.len() + 1;
        let name = NodeId::new(format!("n{number}")).expect("a valid name");
        let plan = NodePlan {
            copies: Copies::of(name.clone(), self.seen.clone()),
            dir: self.dir.path().join(name.to_string()),
            name,
            zone: Zone::new(format!("z{}", number % 3)).expect("a valid name"),
            ring: self.ring.clone(),
            control: self.control(),
            disk: Disk::default(),
            supervisor: Supervisor::default(),
            shared: self.shared.clone(),
            record: self.record.clone(),
        };
        plan.disk.set_sync(SYNC);
        self.nodes.push(plan.clone());
        self.sim
            .host(plan.name.to_string(), move || plan.clone().run());
    }

    /// Starts a client.
    pub fn add_client(&mut self) {
        let plan = self.next_client();
        self.sim.host(plan.host(), move || plan.clone().run());
    }

    /// Starts a client that runs `program`, and returns its host.
    pub fn add_program<F>(&mut self, program: impl Fn(ClientPlan) -> F + 'static) -> String
    where
        F: Future<Output = turmoil::Result> + 'static,
    {
        let plan = self.next_client();
        let host = plan.host();
        self.sim.host(host.clone(), move || program(plan.clone()));
        host
    }

    /// Starts a reader of raw watch streams.
    pub fn add_watcher(&mut self) {
        let plan = self.next_client();
        self.readers.push(plan.host());
        self.sim.host(plan.host(), move || watch(plan.clone()));
    }

    /// Starts a client that sends requests directly to data nodes, ignoring ownership.
    pub fn add_prober(&mut self) {
        let plan = self.next_client();
        self.sim.host(plan.host(), move || {
            let plan = plan.clone();
            async move {
                let prober = Prober {
                    client: plan.watch()?,
                    dial: net::client_dial(),
                    keys: (0..plan.keys).map(|at| key(at).into_bytes()).collect(),
                    pause: plan.pause,
                    seed: plan.seed,
                    seen: plan.seen.clone(),
                };
                Ok(prober.run().await?)
            }
        });
    }

    /// Starts the client that measures availability by writing to every slot during the long failure.
    pub fn add_canary(&mut self) {
        let (plan, admin) = (self.next_client(), self.admin_config());
        self.sim.host(plan.host(), move || {
            canary::run(plan.clone(), admin.clone())
        });
    }

    /// Starts the client that exports the ring.
    pub fn add_exporter(&mut self, layouts: Layouts) {
        let plan = self.next_client();
        self.shared.with(|state| state.exports = true);
        self.sim
            .host(plan.host(), move || export::run(plan.clone(), layouts));
    }

    /// Copies every node's directory.
    ///
    /// # Panics
    /// If a directory cannot be read.
    pub fn back_up(&mut self) {
        self.say("BACKUP");
        for node in &self.nodes {
            let backup = Backup::of(node).expect("a readable directory");
            self.backups.insert(node.name.to_string(), backup);
        }
    }

    /// Whether `host` has a backup of its current directory. The leader refuses one of an earlier incarnation.
    #[must_use]
    pub fn can_restore(&self, host: &str) -> bool {
        let (Some(node), Some(backup)) = (self.node(host), self.backups.get(host)) else {
            return false;
        };
        let id = |backup: &Backup| backup.directory_id(&self.ring, node);
        Backup::of(node).is_ok_and(|current| id(&current) == id(backup))
    }

    fn restore(&mut self, host: &str, random: &mut fastrand::Rng) {
        self.stop(host, random);
        if let (Some(node), Some(backup)) = (self.node(host), self.backups.get(host)) {
            backup.restore(node).expect("a writable directory");
            self.shared
                .with(|state| state.end_replica_counts(&self.seen));
        }
    }

    fn next_client(&mut self) -> ClientPlan {
        let id = self.clients.last().map_or(1, |last| last + 1);
        self.clients.push(id);
        self.client(id)
    }

    /// Returns a client's configuration without starting the client.
    #[must_use]
    pub fn client(&self, id: u32) -> ClientPlan {
        ClientPlan {
            id,
            ring: self.ring.clone(),
            control: self.control(),
            seed: self.seed << 8 | u64::from(id),
            keys: 12,
            pause: Duration::from_millis(100),
            seen: self.seen.clone(),
            record: self.record.clone(),
            shared: self.shared.clone(),
        }
    }

    /// Starts the operator, which bootstraps the ring on the first `initial_members` nodes.
    pub fn add_operator(&mut self, initial_members: usize, layouts: Layouts) {
        let names = self.nodes.iter().map(|node| node.name.to_string());
        let plan = OperatorPlan {
            admin: AdminConfig {
                endpoints: self
                    .installed
                    .keys()
                    .map(|host| net::endpoint(host))
                    .collect(),
                ..self.admin_config()
            },
            ring: self.ring.clone(),
            servers: (1..).zip(self.control()).collect(),
            initial_members: names.take(initial_members).collect(),
            layouts,
            seed: self.seed ^ 0x09e4,
            seen: self.seen.clone(),
            record: self.record.clone(),
            shared: self.shared.clone(),
        };
        self.sim.host("operator", move || plan.clone().run());
    }

    /// Returns the settings for an admin client on a simulated host.
    #[must_use]
    pub fn admin_config(&self) -> AdminConfig {
        AdminConfig {
            dial: net::client_dial(),
            deadline: Duration::from_secs(4),
            try_timeout: Duration::from_secs(2),
            patience: Duration::from_millis(300),
            pause: (Duration::from_millis(50), Duration::from_millis(400)),
            seed: Some(self.seed),
            ..AdminConfig::new(self.control())
        }
    }

    /// Advances the simulation by `time`.
    ///
    /// # Errors
    /// A simulated process failed.
    pub fn run_for(&mut self, time: Duration) -> turmoil::Result {
        let until = self.sim.elapsed() + time;
        while self.sim.elapsed() < until {
            self.sim.step()?;
        }
        Ok(())
    }

    /// Adds a line from the test driver to the event log.
    pub fn say(&self, what: &str) {
        self.record.say_at(self.sim.elapsed(), "world", what);
    }

    /// Hosts of the control plane.
    #[must_use]
    pub fn server_hosts(&self) -> Vec<String> {
        self.servers.iter().map(ServerPlan::host).collect()
    }

    /// Hosts of data nodes.
    #[must_use]
    pub fn node_hosts(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|node| node.name.to_string())
            .collect()
    }

    fn all_hosts(&self) -> Vec<String> {
        let clients = self.clients.iter().map(|id| self.client(*id).host());
        let mut hosts: Vec<_> = self.installed.keys().cloned().collect();
        hosts.extend(self.node_hosts());
        hosts.extend(clients.chain(["operator".to_owned()]));
        hosts
    }

    /// The leader's host.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        let leader = self.servers.iter().find(|server| server.peek.leads())?;
        Some(leader.host())
    }

    pub(crate) fn leader_peek(&self) -> Option<&Peek> {
        let mut peeks = self.servers.iter().map(|server| &server.peek);
        peeks.find(|peek| peek.leads())
    }

    /// The balancer's progress according to the leader, or none at all without a leader.
    #[must_use]
    pub fn balance(&self) -> BalanceProgress {
        let progress = self.leader_peek().and_then(|peek| peek.balance(&self.ring));
        progress.unwrap_or_default()
    }

    /// The leader's owners and open batches, if there is a leader.
    #[must_use]
    pub fn ownership(&self) -> Option<Ownership> {
        self.leader_peek()?.ownership(&self.ring)
    }

    /// What the ring is doing according to the leader; see [`Peek::activity`].
    #[must_use]
    pub fn activity(&self) -> BTreeSet<&'static str> {
        let activity = self
            .leader_peek()
            .and_then(|peek| peek.activity(&self.ring));
        activity.unwrap_or_default()
    }

    /// A change of the running transition.
    #[must_use]
    pub fn running_change(&self) -> Option<u64> {
        self.leader_peek()?.running_change(&self.ring)
    }

    /// Returns the ring's progress according to the most up-to-date server.
    #[must_use]
    pub fn progress(&self) -> RingProgress {
        let places = self
            .servers
            .iter()
            .map(|server| server.peek.progress(&self.ring));
        places.max().unwrap_or_default()
    }

    pub(crate) fn others(&self, host: &str) -> Vec<String> {
        let mut hosts = self.all_hosts();
        hosts.retain(|other| other != host);
        hosts
    }

    /// Injects a fault.
    pub fn begin(&mut self, fault: &Fault, random: &mut fastrand::Rng) {
        match fault {
            Fault::Partition(a, b) => self.sim.partition(a.as_str(), b.as_str()),
            Fault::OneWayPartition(from, to) => {
                self.sim.partition_oneway(from.as_str(), to.as_str())
            }
            Fault::Isolated(host) => self.isolate(host),
            Fault::Held(a, b) => self.sim.hold(a.as_str(), b.as_str()),
            Fault::HighLatency(host, latency) => {
                for other in self.others(host) {
                    self.sim
                        .set_link_max_message_latency(host.as_str(), other.as_str(), *latency);
                }
            }
            Fault::Lossy(a, b) => self.sim.set_link_fail_rate(a.as_str(), b.as_str(), 0.2),
            Fault::Killed(host) => self.stop(host, random),
            Fault::Terminated(host) => {
                if let Some(node) = self.node(host) {
                    node.supervisor.terminate();
                }
            }
            Fault::PowerCut(host) | Fault::LongOutage(host) | Fault::Vanished(host) => {
                self.isolate(host);
                self.stop(host, random);
            }
            Fault::FullDisk(host) => {
                if let Some(server) = self.server(host) {
                    server.log.set_failing(true);
                    server.peek.close();
                }
                self.bounce(host);
            }
            Fault::FullNodeDisk(host) => self.set_full(host, true),
            Fault::Clock(host, skew) => self.set_clock(host, *skew),
            Fault::VotedOut(host) => self.vote(Some(host)),
            Fault::NoOutbound(host) => net::block_outbound(self.sim.lookup(host.as_str()), true),
            Fault::StalledDisk(host, time) => {
                if let Some(node) = self.node(host) {
                    node.disk.stall_until(self.sim.elapsed() + *time);
                }
            }
            Fault::OldDirectory(host) => self.restore(host, random),
            Fault::FailedCommits(host) => self.fail_commits(host, true),
            Fault::LapsedLease(host) => {
                // A write is then likely to be on its way to the disk when the window expires.
                self.set_sync(host, Duration::from_millis(200));
                for server in self.server_hosts() {
                    self.sim.partition(host.as_str(), server);
                }
            }
            Fault::SlowDisk(host, takes) => self.set_sync(host, *takes),
            Fault::FailedSync(host, seed) => {
                if let Some(node) = self.node(host) {
                    node.disk.fail_next_sync((*seed).into());
                }
                if let Some(server) = self.server(host) {
                    server.log.fail_next_sync();
                }
            }
            Fault::TornCommit(host, after) => {
                if let Some(node) = self.node(host) {
                    node.disk.fail_after(*after);
                }
                if let Some(server) = self.server(host) {
                    server.log.set_failing(true);
                }
            }
        }
    }

    /// Ends a fault.
    pub fn end(&mut self, fault: &Fault, random: &mut fastrand::Rng) {
        match fault {
            Fault::Partition(a, b) => self.sim.repair(a.as_str(), b.as_str()),
            Fault::OneWayPartition(from, to) => self.sim.repair_oneway(from.as_str(), to.as_str()),
            Fault::Isolated(host) => self.rejoin(host),
            Fault::Held(a, b) => self.sim.release(a.as_str(), b.as_str()),
            Fault::HighLatency(host, _) => {
                for other in self.others(host) {
                    self.sim
                        .set_link_max_message_latency(host.as_str(), other.as_str(), LATENCY.1);
                }
            }
            Fault::Lossy(a, b) => self.sim.set_link_fail_rate(a.as_str(), b.as_str(), 0.0),
            Fault::Killed(host) | Fault::Terminated(host) | Fault::OldDirectory(host) => {
                self.start(host, random)
            }
            Fault::NoOutbound(host) => net::block_outbound(self.sim.lookup(host.as_str()), false),
            Fault::StalledDisk(host, _) => {
                let until = self
                    .node(host)
                    .map(|node| node.disk.stall_until(Duration::ZERO));
                if until > Some(self.sim.elapsed()) {
                    self.start(host, random);
                }
            }
            Fault::PowerCut(host) | Fault::LongOutage(host) | Fault::Vanished(host) => {
                self.rejoin(host);
                self.start(host, random);
            }
            Fault::FullDisk(host) => self.start(host, random),
            Fault::FullNodeDisk(host) => self.set_full(host, false),
            Fault::Clock(host, _) => self.set_clock(host, Skew::default()),
            Fault::VotedOut(_) => self.vote(None),
            Fault::FailedCommits(host) => self.fail_commits(host, false),
            Fault::LapsedLease(host) => {
                self.set_sync(host, SYNC);
                self.rejoin(host);
            }
            Fault::SlowDisk(host, _) => self.set_sync(host, SYNC),
            // Restart even if no write has failed yet, which clears the pending disk failure.
            Fault::TornCommit(host, _) => self.start(host, random),
            Fault::FailedSync(host, _) => {
                if let Some(node) = self.node(host) {
                    node.disk.close();
                    node.supervisor.reset();
                }
                if let Some(server) = self.server(host) {
                    server.log.set_failing(false);
                }
                self.bounce(host);
            }
        }
    }

    pub(crate) fn node(&self, host: &str) -> Option<&NodePlan> {
        self.nodes.iter().find(|node| node.name.to_string() == host)
    }

    /// Whether a data node's process runs and reports itself ready.
    pub fn is_ready(&mut self, host: &str) -> bool {
        self.sim.is_host_running(host)
            && self
                .node(host)
                .is_some_and(|node| node.supervisor.is_ready())
    }

    fn server(&self, host: &str) -> Option<&ServerPlan> {
        self.servers.iter().find(|server| server.host() == host)
    }

    fn isolate(&mut self, host: &str) {
        for other in self.others(host) {
            self.sim.partition(host, other.as_str());
        }
    }

    fn rejoin(&mut self, host: &str) {
        for other in self.others(host) {
            self.sim.repair(host, other.as_str());
        }
    }

    fn set_sync(&self, host: &str, takes: Duration) {
        if let Some(server) = self.server(host) {
            server.log.set_sync(takes);
        }
        if let Some(node) = self.node(host) {
            node.disk.set_sync(takes);
        }
    }

    fn set_full(&self, host: &str, is_full: bool) {
        if let Some(node) = self.node(host) {
            node.disk.set_full(is_full);
        }
    }

    fn fail_commits(&self, host: &str, fails: bool) {
        if let Some(node) = self.node(host) {
            node.disk.set_fails_commits(fails);
        }
    }

    fn set_clock(&self, host: &str, skew: Skew) {
        if let Some(server) = self.server(host) {
            server.clock.set(skew);
        }
    }

    /// Requests that every server except `but` be a voter.
    fn vote(&self, but: Option<&str>) {
        let servers = self.servers.iter();
        let servers = servers.filter(|server| Some(&*server.host()) != but);
        let servers = servers.map(|server| (server.id, net::endpoint(&server.host()).to_string()));
        self.voters.set(servers.collect());
    }

    /// Whether every server sees all servers as voters.
    #[must_use]
    pub fn all_vote(&self) -> bool {
        let all: BTreeSet<u64> = self.servers.iter().map(|server| server.id).collect();
        self.servers
            .iter()
            .all(|server| server.peek.voting() == all)
    }

    /// Returns the true simulated wall-clock time, in milliseconds.
    #[must_use]
    pub fn true_ms(&self) -> i64 {
        i64::try_from(self.sim.since_epoch().as_millis()).unwrap_or(i64::MAX)
    }

    fn stop(&mut self, host: &str, random: &mut fastrand::Rng) {
        if let Some(node) = self.node(host) {
            // Power off the disk first, so that the process cannot flush anything while it is dropped.
            node.disk.cut(random);
        }
        if let Some(server) = self.server(host) {
            server.peek.close();
        }
        self.crash(host);
    }

    /// Starts or restarts a host's process. A data node may lose its unsynced writes.
    fn start(&mut self, host: &str, random: &mut fastrand::Rng) {
        if let Some(node) = self.node(host) {
            node.disk.cut(random);
            node.supervisor.reset();
        }
        if let Some(server) = self.server(host) {
            server.log.set_failing(false);
        }
        self.bounce(host);
    }

    /// Kills a host's process without touching its disk.
    pub fn crash(&mut self, host: &str) {
        net::ending(|| self.sim.crash(host));
    }

    /// Starts or restarts a host's process without touching its disk.
    pub fn bounce(&mut self, host: &str) {
        net::ending(|| self.sim.bounce(host));
    }

    /// Restarts a data node with an empty disk.
    pub fn wipe_and_restart(&mut self, host: &str, random: &mut fastrand::Rng) {
        self.stop(host, random);
        self.backups.remove(host);
        if let Some(node) = self.node(host) {
            node.copies.lost();
            node.disk.wipe();
            // The directory does not exist if the node never started.
            let _ = std::fs::remove_dir_all(&node.dir);
        }
        self.start(host, random);
    }

    /// Restarts every server and node process that has exited, as a supervisor would.
    pub fn revive(&mut self, random: &mut fastrand::Rng) {
        let mut hosts = self.server_hosts();
        hosts.extend(self.node_hosts());
        for host in hosts {
            if !self.sim.is_host_running(host.as_str()) {
                self.start(&host, random);
            }
        }
    }

    /// Returns the epoch by which each client currently routes.
    #[must_use]
    pub fn held(&self) -> Vec<Epoch> {
        self.shared
            .with(|state| state.held.values().copied().collect())
    }

    /// Starts the final audit. The simulation ends when the audit does.
    pub fn add_audit(&mut self) {
        let audit = Audit {
            reader: self.client(99),
            admin: self.admin_config(),
            ring: self.ring.clone(),
            seen: self.seen.clone(),
        };
        self.sim.client("client-99", audit.run());
    }
}
