//! Runs servers and data nodes as processes, on loopback or in separate network namespaces.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use annulus_client::{AdminClient, AdminConfig, Client, Dial};
use annulus_ring::{Endpoint, RingName};
use annulus_security::Mode;
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    admin::Admin,
    command::{self, CommandOutput},
    judge::Recorder,
    network::{Network, Place},
    pki::{self, Pki},
    ports,
    process::Process,
    wait::until,
};

/// Timeout for an election, a process start or a registration on a busy machine.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a whole membership change.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(150);

/// A cluster of real processes, which are killed when it is dropped.
#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    /// The servers' addresses. The server at index `i` has ID `i + 1`.
    pub endpoints: Vec<String>,
    /// The server processes, in order of ID.
    pub servers: Vec<Process>,
    /// The data nodes, by name.
    pub nodes: BTreeMap<String, Node>,
    /// Set if each process has its own namespaces. Hosts are named `s1`, `s2`, .. or after their node.
    network: Option<Network>,
    tls: Option<Mode>,
    pki: OnceLock<Arc<Pki>>,
    /// Flags and their values for new data nodes.
    node_options: BTreeMap<String, String>,
    /// Runs new data nodes instead of `annulus kv serve`.
    node_program: Option<PathBuf>,
    // Dropped last, after the processes that write into it.
    dir: TempDir,
}

/// Optional cluster settings.
#[derive(Debug, Default)]
pub struct Setup {
    /// The contents of the configuration file that all servers use.
    pub config: String,
    /// Runs each process in its own namespaces on this network. By default they share loopback.
    pub network: Option<Network>,
    /// The TLS mode of all daemons. The default is plaintext.
    pub tls: Option<Mode>,
}

impl Setup {
    /// A cluster that requires TLS.
    #[must_use]
    pub fn secure() -> Self {
        Self {
            tls: Some(Mode::Require),
            ..Self::default()
        }
    }

    /// Configures the minimum time between two epochs of a ring.
    #[must_use]
    pub fn paced(self, epoch_interval: Duration) -> Self {
        let interval = epoch_interval.as_millis();
        Self {
            config: format!("[limits]\nepoch_interval_ms = {interval}\n"),
            ..self
        }
    }
}

/// A data node.
#[derive(Debug)]
pub struct Node {
    /// The node's process.
    pub process: Process,
    /// The node's listen address.
    pub endpoint: String,
    /// The node's data directory, as a path that the test can open.
    pub data_dir: PathBuf,
}

/// The settings of a data node to start.
#[derive(Clone, Debug, Default)]
pub struct NodePlan<'a> {
    /// The ring that the node registers with.
    pub ring: &'a str,
    /// The node's name.
    pub name: &'a str,
    /// The node's zone.
    pub zone: &'a str,
    /// The node's weight, if not the default.
    pub weight: Option<u32>,
    /// The limit on the node's copy rate, in bytes per second from each source.
    pub throttle: Option<u64>,
    /// An artificial delay before the node applies each replicated write.
    pub replicate_delay_ms: Option<u64>,
}

/// The settings of a ring to create.
#[derive(Clone, Copy, Debug)]
pub struct RingPlan<'a> {
    /// The ring's name.
    pub name: &'a str,
    /// The ring has `2^slot_bits` slots.
    pub slot_bits: u8,
    /// The soak period, such as `1s`.
    pub soak: &'a str,
    /// The grace period, such as `2s`.
    pub grace: &'a str,
}

impl<'a> RingPlan<'a> {
    /// A ring with 32 slots and short soak and grace periods.
    #[must_use]
    pub fn small(name: &'a str) -> Self {
        Self {
            name,
            slot_bits: 5,
            soak: "200ms",
            grace: "1s",
        }
    }
}

impl Cluster {
    /// Starts a cluster of three servers and waits for a leader.
    pub async fn start(binary: &str) -> Self {
        Self::start_with(binary, Setup::default()).await
    }

    /// Like [`Self::start`], with custom settings.
    pub async fn start_with(binary: &str, setup: Setup) -> Self {
        Self::initialize(Self::set_up(binary, 3, setup)).await
    }

    /// Like [`Self::start`], with a minimum time between two epochs of a ring, so that each transition
    /// step lasts at least that long.
    pub async fn start_paced(binary: &str, epoch_interval: Duration) -> Self {
        Self::start_with(binary, Setup::default().paced(epoch_interval)).await
    }

    /// Starts the servers that [`Self::set_up`] prepared, runs `cluster init` and waits for a leader.
    pub async fn initialize(mut cluster: Self) -> Self {
        cluster.start_servers();
        let mut args = vec!["cluster".to_owned(), "init".to_owned()];
        args.extend(
            (1..)
                .zip(&cluster.endpoints)
                .map(|(id, at)| format!("{id}={at}")),
        );
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        // Retry, because the servers may not be listening yet. If a successful response was lost, the
        // retry reports that the cluster is already initialized.
        until(
            STARTUP_TIMEOUT,
            "the control plane to be founded",
            || async {
                let ran = cluster.annulus(&args).await;
                let already = ran.code == 3 && ran.stderr.contains("already");
                if ran.code == 0 || already {
                    Ok(())
                } else {
                    Err(format!("{ran:?}"))
                }
            },
        )
        .await;
        cluster.leader().await;
        cluster
    }

    /// Prepares the server processes without starting them.
    ///
    /// # Panics
    /// If the temporary directory cannot be created or written.
    #[must_use]
    pub fn set_up(binary: &str, servers: usize, setup: Setup) -> Self {
        crate::cluster_limit::wait_for_turn();
        let dir = tempfile::Builder::new()
            .prefix("annulus-it-")
            .tempdir()
            .expect("a directory");
        let file = dir.path().join("server.toml");
        std::fs::write(&file, setup.config).expect("the directory takes a file");
        let mut cluster = Self {
            binary: PathBuf::from(binary),
            endpoints: Vec::new(),
            servers: Vec::new(),
            nodes: BTreeMap::new(),
            network: setup.network,
            tls: setup.tls,
            pki: OnceLock::new(),
            node_options: BTreeMap::new(),
            node_program: None,
            dir,
        };
        for id in 1..=servers {
            let name = format!("s{id}");
            let place = cluster.place(&name, &name);
            let args = [
                "serve".to_owned(),
                format!("--id={id}"),
                format!("--config={}", file.display()),
            ];
            let mut server = cluster.process(&name, &place, args.to_vec());
            cluster.secure(&mut server, &format!("server/{name}"), &place.endpoint);
            cluster.endpoints.push(place.endpoint);
            cluster.servers.push(server);
        }
        cluster
    }

    /// Assigns an address to the process `name`, and a data directory under `folder`.
    fn place(&self, name: &str, folder: &str) -> Place {
        let at = self.dir.path().join(folder);
        match &self.network {
            Some(network) => network.place(name, &at),
            None => Place {
                endpoint: ports::free_endpoint(),
                data_dir: at.clone(),
                seen_data_dir: at,
                enter: Vec::new(),
            },
        }
    }

    fn process(&self, name: &str, place: &Place, mut args: Vec<String>) -> Process {
        let data_dir = place.data_dir.display().to_string();
        let more = ["--listen", &place.endpoint, "--data-dir", &data_dir];
        args.extend(more.map(str::to_owned));
        if self.network.is_some() && self.tls != Some(Mode::Require) {
            args.push("--insecure".to_owned());
        }
        let mut process = Process::new(name, &self.binary, self.dir.path(), args);
        process.enter.clone_from(&place.enter);
        process
    }

    /// The cluster's CA, created on first use.
    pub fn pki(&self) -> &Arc<Pki> {
        self.pki
            .get_or_init(|| Arc::new(Pki::create(self.dir().join("certs"))))
    }

    /// Gives a daemon its certificate, if the cluster uses TLS.
    pub fn secure(&self, process: &mut Process, identity: &str, endpoint: &str) {
        if let Some(mode) = self.tls {
            if let (Some(_), Some((host, _))) = (&self.network, endpoint.rsplit_once(':')) {
                let _ = self.pki().tls_at(identity, &[host.to_owned()]);
            }
            self.pki().configure(process, identity, mode);
            self.pki().register(endpoint, identity);
        }
    }

    fn dial(&self, identity: &str) -> Dial {
        self.tls.map(|_| self.pki().tls(identity)).into()
    }

    /// Starts every server that is not running.
    pub fn start_servers(&mut self) {
        for server in &mut self.servers {
            if !server.is_running() {
                server.start();
            }
        }
    }

    /// Sends SIGKILL to all servers at once.
    pub async fn kill_servers(&mut self) {
        futures::future::join_all(self.servers.iter_mut().map(Process::kill)).await;
    }

    /// The cluster's temporary directory, which is deleted on drop.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The virtual network that connects the processes.
    ///
    /// # Panics
    /// If the cluster runs on loopback.
    #[must_use]
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("it was set up with a network")
    }

    /// The binary under test.
    #[must_use]
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Runs a command against all servers.
    pub async fn annulus(&self, args: &[&str]) -> CommandOutput {
        command::run(&self.binary, &self.endpoints, args).await
    }

    /// Runs a command against these endpoints.
    pub async fn annulus_at(&self, endpoints: &[String], args: &[&str]) -> CommandOutput {
        command::run(&self.binary, endpoints, args).await
    }

    /// Waits for a linearizable status read and returns the leader's index in [`Self::servers`].
    pub async fn leader(&self) -> usize {
        until(STARTUP_TIMEOUT, "a leader", || async {
            let ran = self
                .annulus(&["cluster", "status", "-o", "json", "--timeout", "3s"])
                .await;
            let status: Option<Value> = serde_json::from_str(&ran.stdout).ok();
            let leader =
                status.and_then(|status| status["leader_id"].as_str()?.parse::<usize>().ok());
            match leader {
                Some(id) if ran.code == 0 => Ok(id - 1),
                _ => Err(format!("{ran:?}")),
            }
        })
        .await
    }

    /// Creates a ring.
    pub async fn create_ring(&self, plan: RingPlan<'_>) {
        let RingPlan {
            name,
            slot_bits,
            soak,
            grace,
        } = plan;
        let bits = slot_bits.to_string();
        let args = [
            "ring",
            "create",
            name,
            "--slot-bits",
            &bits,
            "--soak",
            soak,
            "--grace",
            grace,
        ];
        let _ = self.annulus(&args).await.done();
    }

    /// Sets a flag for the data nodes that are added from now on.
    pub fn set_node_option(&mut self, flag: &str, value: &str) {
        self.node_options.insert(flag.to_owned(), value.to_owned());
    }

    /// Runs the data nodes that are added from now on with a program that is built on `annulus-node`.
    pub fn set_node_program(&mut self, program: &Path) {
        self.node_program = Some(program.to_owned());
    }

    /// Prepares a data node's process without starting it.
    #[must_use]
    pub fn plan(&self, plan: &NodePlan<'_>) -> Node {
        let NodePlan {
            ring,
            name,
            zone,
            weight,
            throttle,
            replicate_delay_ms,
        } = plan;
        let folder = format!("{ring}-{name}");
        let place = self.place(name, &folder);
        let mut args: Vec<String> = [
            "kv", "serve", "--ring", ring, "--node", name, "--zone", zone,
        ]
        .map(str::to_owned)
        .to_vec();
        let mut option = |flag: &str, value: String| args.extend([flag.to_owned(), value]);
        option("--endpoints", self.endpoints.join(","));
        for (flag, value) in &self.node_options {
            option(flag, value.clone());
        }
        if let Some(weight) = weight {
            option("--weight", weight.to_string());
        }
        if let Some(throttle) = throttle {
            option("--throttle", throttle.to_string());
        }
        if let Some(delay) = replicate_delay_ms {
            option("--replicate-delay-ms", delay.to_string());
        }
        let subcommand = if self.node_program.is_some() { 2 } else { 0 };
        let mut process = self.process(&folder, &place, args.split_off(subcommand));
        if let Some(program) = &self.node_program {
            process.set_binary(program);
        }
        self.secure(
            &mut process,
            &format!("node/{name}?ring={ring}"),
            &place.endpoint,
        );
        Node {
            process,
            endpoint: place.endpoint,
            data_dir: place.seen_data_dir,
        }
    }

    /// Starts a data node with an empty directory. Does not wait for the node to register.
    pub fn add_node(&mut self, plan: &NodePlan<'_>) {
        let mut node = self.plan(plan);
        node.process.start();
        self.nodes.insert(plan.name.to_owned(), node);
    }

    /// Starts one node per (name, zone) and waits until all are registered.
    pub async fn add_nodes(&mut self, ring: &str, nodes: &[(&str, &str)]) {
        for (name, zone) in nodes {
            self.add_node(&NodePlan {
                ring,
                name,
                zone,
                ..NodePlan::default()
            });
        }
        let names: Vec<&str> = nodes.iter().map(|(name, _)| *name).collect();
        self.registered(ring, &names).await;
    }

    /// Waits until all these nodes have a control stream to the leader.
    pub async fn registered(&self, ring: &str, names: &[&str]) {
        until(
            STARTUP_TIMEOUT,
            format!("{names:?} of ring {ring} to register"),
            || async {
                let ran = self.annulus(&["node", "list", ring, "-o", "json"]).await;
                let list: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
                let linked = |name: &str| {
                    let nodes = list["nodes"].as_array();
                    nodes.is_some_and(|nodes| {
                        nodes
                            .iter()
                            .any(|node| node["node"] == name && node["linked"] == true)
                    })
                };
                match names.iter().find(|name| !linked(name)) {
                    None => Ok(()),
                    Some(missing) => Err(format!("{missing} is missing in {ran:?}")),
                }
            },
        )
        .await;
    }

    /// Creates a ring, bootstraps it with these (name, zone) nodes and waits until they have adopted it.
    pub async fn bootstrap_new_ring(&mut self, plan: RingPlan<'_>, nodes: &[(&str, &str)]) {
        self.create_ring(plan).await;
        self.bootstrap(plan.name, nodes).await;
    }

    /// Like [`Self::bootstrap_new_ring`], for a ring that already exists.
    pub async fn bootstrap(&mut self, ring: &str, nodes: &[(&str, &str)]) {
        self.add_nodes(ring, nodes).await;
        let mut args = vec!["ring", "bootstrap", ring];
        args.extend(nodes.iter().map(|(name, _)| *name));
        let _ = self.annulus(&args).await.done();
        self.adopted(ring).await;
    }

    /// Waits until every member has adopted the ring's current epoch.
    pub async fn adopted(&self, ring: &str) {
        until(
            STARTUP_TIMEOUT,
            format!("all nodes of {ring} to adopt its epoch"),
            || async {
                let show = self.show(ring).await;
                let members = || {
                    show["nodes"]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .filter(|n| n["member"] == true)
                };
                let all = members().all(|node| node["adopted_epoch"] == show["epoch"]);
                if all && members().next().is_some() {
                    Ok(())
                } else {
                    Err(show["nodes"].to_string())
                }
            },
        )
        .await;
    }

    /// Returns the JSON output of `annulus ring show RING`, retrying until the command succeeds.
    pub async fn show(&self, ring: &str) -> Value {
        until(
            STARTUP_TIMEOUT,
            format!("an answer about ring {ring}"),
            || async {
                let ran = self.annulus(&["ring", "show", ring, "-o", "json"]).await;
                if ran.code == 0 {
                    Ok(ran.json())
                } else {
                    Err(format!("{ran:?}"))
                }
            },
        )
        .await
    }

    /// Returns the ring's current epoch.
    pub async fn epoch(&self, ring: &str) -> u64 {
        let show = self.show(ring).await;
        json_u64(&show["epoch"])
    }

    /// Returns a member's state, `registered` for a node that has not joined, or `None` for an unknown
    /// node.
    pub async fn state_of(&self, ring: &str, node: &str) -> Option<String> {
        let show = self.show(ring).await;
        let nodes = show["nodes"].as_array()?;
        let found = nodes.iter().find(|known| known["node"] == node)?;
        found["state"].as_str().map(str::to_owned)
    }

    /// Runs `annulus node KIND RING NODE --detach` and returns the change ID.
    pub async fn change(&self, kind: &str, ring: &str, node: &str) -> u64 {
        let ran = self
            .annulus(&["node", kind, ring, node, "--detach", "-o", "json"])
            .await;
        json_u64(&ran.json()["change_id"])
    }

    /// Waits until a change is in the `expected` state. Panics at once if the change ends in another state.
    pub async fn change_is(&self, ring: &str, change: u64, expected: &str) {
        until(
            CHANGE_TIMEOUT,
            format!("change {change} of ring {ring} to be {expected}"),
            || async {
                let show = self.show(ring).await;
                let id = change.to_string();
                let changes = show["changes"].as_array();
                let found = changes.and_then(|all| all.iter().find(|known| known["id"] == *id));
                let Some(found) = found else {
                    return Err(format!("not listed: {show}"));
                };
                match found["state"].as_str().unwrap_or_default() {
                    state if state == expected => Ok(()),
                    state @ ("done" | "aborted" | "refused") => {
                        panic!("change {change} ended {state}, expected {expected}: {found}")
                    }
                    _ => Err(format!("{found}, {}", show["transition"])),
                }
            },
        )
        .await;
    }

    /// Joins or drains a node and waits until the change is done.
    pub async fn run_change(&self, kind: &str, ring: &str, node: &str) {
        let change = self.change(kind, ring, node).await;
        self.change_is(ring, change, "done").await;
    }

    /// Returns a new client that has received its first snapshot of the ring.
    ///
    /// # Panics
    /// If no snapshot arrives within [`STARTUP_TIMEOUT`].
    pub async fn client(&self, ring: &str) -> Client {
        let client = Client::builder(ring)
            .endpoints(&self.endpoints)
            .name("a test")
            .dial(self.dial(pki::CLIENT))
            .connect_lazy();
        let client = client.expect("the settings make sense");
        client
            .ready(STARTUP_TIMEOUT)
            .await
            .expect("the ring is published");
        client
    }

    /// Returns an admin client for `ring` that records its requests and status reads in `seen`.
    ///
    /// # Panics
    /// If the ring name is invalid.
    #[must_use]
    pub fn admin(&self, ring: &str, seen: &Recorder) -> Admin {
        let endpoints = self.endpoints.iter().map(Endpoint::new);
        let endpoints = endpoints.collect::<Result<_, _>>().expect("addresses");
        let mut config = AdminConfig::new(endpoints);
        config.dial = self.dial(pki::ADMIN);
        Admin {
            client: AdminClient::start(config).expect("settings make sense"),
            ring: RingName::new(ring).expect("a ring's name"),
            seen: seen.clone(),
        }
    }

    /// Returns a data node's listen address.
    #[must_use]
    pub fn node_endpoint(&self, node: &str) -> String {
        self.nodes[node].endpoint.clone()
    }

    /// Searches every process's log for panics and state divergence.
    ///
    /// # Panics
    /// If a log reports either.
    pub fn assert_no_panics(&self) {
        for process in self.processes() {
            let log = process.log();
            assert!(
                !log.contains("panicked at") && !log.contains("has diverged"),
                "{} panicked or diverged\n{}",
                process.name,
                process.tail()
            );
        }
    }

    /// Iterates over the server processes, then the node processes.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.servers
            .iter()
            .chain(self.nodes.values().map(|node| &node.process))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.processes() {
                eprint!("{}", process.tail());
            }
            if std::env::var_os("ANNULUS_KEEP").is_some() {
                self.dir.disable_cleanup(true);
                eprintln!("kept: {}", self.dir.path().display());
            }
        }
    }
}

/// Parses a 64-bit integer, which the JSON output encodes as a string.
///
/// # Panics
/// If the value is not such a string.
#[must_use]
pub fn json_u64(value: &Value) -> u64 {
    let text = value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is no string"));
    text.parse()
        .unwrap_or_else(|error| panic!("{value}: {error}"))
}
