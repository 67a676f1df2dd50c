//! Raft nodes in this process, with real loopback TCP and real directories.

pub mod cables;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cables::Cables;

use annulus_control_plane::raft::{Node, NodeConfig, StartError, Storage};
use annulus_membership::{Command, Outcome, Request, RequestId};
use annulus_test_support::ports;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;

/// Longer than any operation in these tests takes on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Running {
    pub node: Node,
    stop: oneshot::Sender<()>,
    serving: tokio::task::JoinHandle<()>,
}

pub struct Cluster {
    dir: tempfile::TempDir,
    pub addresses: BTreeMap<u64, SocketAddr>,
    pub running: BTreeMap<u64, Running>,
    pub snapshot_every: u64,
    pub keep_log: u64,
    pub max_log_bytes: usize,
    /// Replaces the directories of these servers.
    pub storage: BTreeMap<u64, Storage>,
    /// Set by tests that partition the network.
    pub cables: Option<Arc<Cables>>,
}

/// Polls `holds` until it returns a value.
pub async fn eventually<T>(what: &str, mut holds: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = holds() {
            return found;
        }
        assert!(began.elapsed() < TIMEOUT, "never came: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn tick(id: u128, elapsed_ms: u64) -> Request {
    Request {
        request_id: Some(RequestId(id)),
        command: Command::Tick { elapsed_ms },
    }
}

impl Cluster {
    /// Allocates addresses and directories for `count` servers, without starting them.
    pub async fn new(count: u64) -> Self {
        annulus_test_support::cluster_limit::wait_for_turn();
        // `RUST_LOG` enables logging. Another test in this binary may have installed the subscriber
        // already.
        let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "off".to_owned());
        let logs = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr);
        let _ = logs.try_init();
        let mut addresses = BTreeMap::new();
        for id in 1..=count {
            addresses.insert(id, ports::free_endpoint().parse().unwrap());
        }
        Self {
            dir: tempfile::tempdir().unwrap(),
            addresses,
            running: BTreeMap::new(),
            snapshot_every: 5_000,
            keep_log: 10_000,
            max_log_bytes: 32 << 20,
            storage: BTreeMap::new(),
            cables: None,
        }
    }

    pub fn directory(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("server-{id}"))
    }

    pub async fn try_start(&mut self, id: u64) -> Result<(), StartError> {
        let mut config = NodeConfig::new(id, Storage::Directory(self.directory(id)));
        config.snapshot_every = self.snapshot_every;
        config.keep_log = self.keep_log;
        config.max_log_bytes = self.max_log_bytes;
        if let Some(storage) = self.storage.get(&id) {
            config.storage = storage.clone();
        }
        if let Some(cables) = &self.cables {
            config.dial = cables.dial(id, &self.addresses);
        }
        let node = Node::start(config).await?;
        let listener = TcpListener::bind(self.addresses[&id]).await.unwrap();
        let service = node.service();
        let (stop, stopped) = oneshot::channel::<()>();
        let serving = tokio::spawn(async move {
            let served = Server::builder()
                .add_service(service)
                .serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
                    // Stop on the signal, or when the cluster is dropped.
                    let _ = stopped.await;
                });
            served.await.unwrap();
        });
        self.running.insert(
            id,
            Running {
                node,
                stop,
                serving,
            },
        );
        Ok(())
    }

    pub async fn start(&mut self, id: u64) {
        self.try_start(id).await.unwrap();
    }

    pub async fn stop(&mut self, id: u64) {
        let Running {
            node,
            stop,
            serving,
        } = self.running.remove(&id).unwrap();
        // Close the server's open connections too. Otherwise they would keep answering peers, which a
        // dead process would not do.
        let _ = stop.send(());
        node.shutdown().await;
        tokio::time::timeout(TIMEOUT, serving)
            .await
            .unwrap()
            .unwrap();
    }

    pub async fn stop_all(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }

    pub fn node(&self, id: u64) -> Node {
        self.running[&id].node.clone()
    }

    pub fn servers(&self) -> BTreeMap<u64, String> {
        self.addresses
            .iter()
            .map(|(id, address)| (*id, address.to_string()))
            .collect()
    }

    /// Starts all servers and bootstraps the cluster.
    pub async fn found(&mut self) -> annulus_ring::ClusterId {
        for id in self.addresses.keys().copied().collect::<Vec<_>>() {
            self.start(id).await;
        }
        self.node(1).init(self.servers(), TIMEOUT).await.unwrap()
    }

    pub async fn leader(&self) -> u64 {
        eventually("a leader", || {
            self.running
                .iter()
                .find(|(_, running)| running.node.standing().is_leader())
                .map(|(id, _)| *id)
        })
        .await
    }

    pub async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.running.keys().find(|id| **id != leader).unwrap()
    }

    /// Waits until all running servers have applied the same entries and have equal states.
    pub async fn all_equal(&self) {
        let began = Instant::now();
        loop {
            let mut states = Vec::new();
            for running in self.running.values() {
                // An error means that there is no leader yet. Compare the states anyway.
                let _ = running.node.linearize(Duration::from_secs(5)).await;
                let state = running
                    .node
                    .shared()
                    .read(|state, shelf| serde_json::to_string(&(state, shelf)).unwrap());
                states.push((running.node.applied().borrow().index, state));
            }
            if states.windows(2).all(|pair| pair[0] == pair[1]) {
                return;
            }
            if began.elapsed() > TIMEOUT {
                for (running, state) in self.running.values().zip(states) {
                    println!("{:?}\n{state:?}", running.node.standing());
                }
                panic!("never came: equal states at all servers");
            }
        }
    }
}

/// Proposes a command until it is decided. The request ID makes retries across leader changes safe.
pub async fn decided(node: &Node, command: Command) -> Outcome {
    let request = Request {
        request_id: Some(RequestId(fastrand::u128(..))),
        command,
    };
    let began = Instant::now();
    loop {
        match node.propose(request.clone(), TIMEOUT).await {
            Ok(outcome) => return outcome,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "{error}"),
        }
    }
}

/// Proposes `count` concurrent entries that each advance ring time by 1 ms.
pub async fn write_ticks(node: &Node, count: usize) {
    let ticks = (0..count).map(|_| decided(node, Command::Tick { elapsed_ms: 1 }));
    let outcomes = futures::future::join_all(ticks).await;
    assert!(outcomes.iter().all(applied), "{outcomes:?}");
}

pub fn ring_time(node: &Node) -> u64 {
    node.shared().read(|state, _| state.ring_time_ms)
}

pub fn applied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Applied(_))
}
