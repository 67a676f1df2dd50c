//! One server and a few `kv` nodes of one build, with a loaded ring.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use annulus_client::RouterConfig;
use annulus_kv::{KvClient, KvClientConfig};
use annulus_ring::{MemberState, NodeId, Slot, Snapshot, Step};
use annulus_tests::{
    cluster::{Cluster, NodePlan, Setup},
    ports,
    process::Process,
    wait::until_true,
};

use super::{
    Build, MB, TIMEOUT,
    data::{self, Data},
};
use crate::usage::Usage;

pub const RING: &str = "storage";
/// The first member, which is the only one in a ring with one replica.
pub const SOURCE: &str = "n1";
pub const JOINER: &str = "joiner";
/// The measured binary's `--memory`, which equals the baseline's fixed cache.
pub const BUDGET_MIB: u32 = 256;
/// Easing would slow copies down under a writer. No other throttle is on by default.
const NODE_CONFIG: &str = "ease_copies = false\n";
/// Nodes count as idle when they write less than a megabyte in this time.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// Short and constant, so that a pause is not rounded up to the client's next retry.
const RETRY_DELAY: Duration = Duration::from_millis(5);

pub struct Rig {
    cluster: Cluster,
    pub client: KvClient,
    is_baseline: bool,
    /// The joiner's metrics address.
    metrics: String,
}

impl Rig {
    /// Bootstraps a ring with one node for each replica, and loads it.
    pub async fn load(build: &Build, slot_bits: u8, replicas: usize, data: Data) -> Self {
        Self::load_with(build, slot_bits, replicas, data, &|_, _| {}).await
    }

    /// As [`Self::load`]. `configure` gets each node's process and data directory before it starts.
    pub async fn load_with(
        build: &Build,
        slot_bits: u8,
        replicas: usize,
        data: Data,
        configure: &dyn Fn(&mut Process, &Path),
    ) -> Self {
        let binary = build.path.to_str().expect("a UTF-8 path");
        let mut cluster = Cluster::initialize(Cluster::set_up(binary, 1, Setup::default())).await;
        let (bits, rf) = (
            format!("--slot-bits={slot_bits}"),
            format!("--rf={replicas}"),
        );
        let create = [
            "ring",
            "create",
            RING,
            &bits,
            &rf,
            "--soak=0s",
            "--grace=1s",
        ];
        let _ = cluster.annulus(&create).await.done();
        let members = &[SOURCE, "n2", "n3"][..replicas];
        for name in members {
            start_node(&mut cluster, build.is_baseline, name, configure).await;
        }
        let bootstrap = [&["ring", "bootstrap", RING][..], members].concat();
        let _ = cluster.annulus(&bootstrap).await.done();
        cluster.adopted(RING).await;
        let defaults = KvClientConfig::default();
        let config = KvClientConfig {
            router: RouterConfig {
                pause: (RETRY_DELAY, RETRY_DELAY),
                ..defaults.router
            },
            ..defaults
        };
        let client = KvClient::with_config(cluster.client(RING).await, config);
        data.load(&client).await;
        Self {
            cluster,
            client,
            is_baseline: build.is_baseline,
            metrics: ports::free_endpoint(),
        }
    }

    /// Starts [`JOINER`], which registers but does not join yet.
    pub async fn add_joiner(&mut self, configure: impl FnOnce(&mut Process)) {
        start_node(&mut self.cluster, self.is_baseline, JOINER, |process, _| {
            process.set_option("--metrics", &self.metrics);
            configure(process);
        })
        .await;
    }

    pub fn process(&mut self, node: &str) -> &mut Process {
        &mut self.cluster.nodes.get_mut(node).expect("a node").process
    }

    pub fn usage(&self, node: &str) -> Usage {
        Usage::of(&self.cluster.nodes[node].process)
    }

    pub fn dir(&self, node: &str) -> PathBuf {
        self.cluster.nodes[node].data_dir.clone()
    }

    /// Sends SIGKILL and starts the node again. Returns the killed process's usage.
    pub async fn restart(&mut self, node: &str) -> Usage {
        let usage = self.usage(node);
        self.process(node).kill().await;
        self.process(node).start();
        usage
    }

    /// Restarts the only member, and waits until it serves a linearizable read.
    pub async fn restart_source(&mut self) -> Usage {
        let usage = self.restart(SOURCE).await;
        assert!(data::read(&self.client, 0).await.is_some(), "a key is lost");
        usage
    }

    /// Waits until flushes and compactions have ended.
    pub async fn settle(&self) {
        let nodes = || self.cluster.nodes.keys();
        let written = || nodes().map(|node| self.usage(node).written).sum::<f64>();
        let began = Instant::now();
        loop {
            let before = written();
            tokio::time::sleep(IDLE_TIME).await;
            if written() - before < MB {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "idle nodes keep writing");
        }
    }

    /// Runs a command that waits for its change. The harness's own limit on commands is too short for that.
    pub async fn run(&self, args: &[&str]) {
        let mut command = tokio::process::Command::new(self.cluster.binary());
        command
            .args(args)
            .args(["--endpoints", &self.cluster.endpoints.join(",")])
            .kill_on_drop(true);
        let output = tokio::time::timeout(TIMEOUT, command.output()).await;
        let output = output.expect("the change ends").expect("the command runs");
        assert!(output.status.success(), "{output:?}");
    }

    pub async fn begin_join(&self) {
        self.cluster.change("join", RING, JOINER).await;
    }

    /// Whether the join is at or past `step`.
    pub fn has_reached(&self, step: Step) -> bool {
        let lookup = self.client.ring().current().expect("a ring");
        let snapshot = lookup.snapshot();
        match &snapshot.transition {
            Some(running) => running.step >= step,
            None => is_joined(snapshot),
        }
    }

    pub async fn reach(&self, step: Step) {
        until_true(TIMEOUT, format!("step {step:?}"), || self.has_reached(step)).await;
    }

    /// Waits until the join's transition has ended, so that the ring accepts any other change.
    pub async fn finish_join(&self) {
        until_true(TIMEOUT, "the end of the join", || {
            let lookup = self.client.ring().current().expect("a ring");
            lookup.snapshot().transition.is_none() && is_joined(lookup.snapshot())
        })
        .await;
    }

    /// The fraction of the slots that the joiner serves.
    pub fn joiner_share(&self) -> f64 {
        let lookup = self.client.ring().current().expect("a ring");
        let snapshot = lookup.snapshot();
        let handle = snapshot.member(&joiner()).expect("a member").handle;
        let serves = |slot: &Slot| lookup.read_list(*slot).contains(&handle);
        let table = &snapshot.layout.slots;
        table.slots().filter(serves).count() as f64 / table.slot_count() as f64
    }

    /// Waits until the joiner has received `bytes`, and returns how many it has by then.
    pub async fn await_copied(&self, bytes: f64) -> f64 {
        let mut copied = 0.0;
        until_true(TIMEOUT, "the copy to advance", || {
            copied = self.joiner_metric("annulus_agent_copied_bytes_total");
            copied >= bytes
        })
        .await;
        copied
    }

    fn joiner_metric(&self, name: &str) -> f64 {
        let mut stream = TcpStream::connect(&self.metrics).expect("a metrics listener");
        let mut page = String::new();
        stream
            .write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
            .and_then(|()| stream.read_to_string(&mut page))
            .expect("a metrics page");
        page.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
            .unwrap_or_else(|| panic!("the joiner has no metric {name}"))
    }

    /// Ends all processes, and then deletes their directories.
    pub async fn close(mut self) {
        self.cluster.assert_no_panics();
        for node in self.cluster.nodes.values_mut() {
            node.process.kill().await;
        }
        self.cluster.kill_servers().await;
    }
}

fn joiner() -> NodeId {
    NodeId::new(JOINER).expect("a valid name")
}

fn is_joined(snapshot: &Snapshot) -> bool {
    let member = snapshot.member(&joiner());
    member.is_some_and(|member| member.state == MemberState::Active)
}

/// Starts a node in a zone of its own, and waits until it has registered.
async fn start_node(
    cluster: &mut Cluster,
    is_baseline: bool,
    name: &str,
    configure: impl FnOnce(&mut Process, &Path),
) {
    let mut node = cluster.plan(&NodePlan {
        ring: RING,
        name,
        zone: name,
        ..NodePlan::default()
    });
    let config = cluster.dir().join("kv.toml");
    std::fs::write(&config, NODE_CONFIG).expect("a configuration file");
    let process = &mut node.process;
    process.set_option("--config", config.to_str().expect("a UTF-8 path"));
    if !is_baseline {
        process.set_option("--memory", &format!("{BUDGET_MIB}MiB"));
    }
    configure(process, &node.data_dir);
    process.start();
    cluster.nodes.insert(name.to_owned(), node);
    cluster.registered(RING, &[name]).await;
}
