//! Three servers in one process on loopback, and the requests that tests send them.

pub mod work;

use std::{
    future::Future,
    num::{NonZeroU32, NonZeroU64},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use annulus_control_plane::{Config, Server, Wiring, raft::Dial};
use annulus_proto::v1::{
    self, admin_client::AdminClient, watch_client::WatchClient, watch_event::Event,
};
use annulus_test_support::ports;
use bytes::Bytes;
use prost::Message;
use tokio::net::TcpListener;
use tonic::{
    Code, Status, Streaming,
    transport::{Channel, server::TcpIncoming},
};

pub use crate::agent::{Agent, Heard};

/// Longer than any operation in these tests takes on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Awaits `future`. After [`DEADLINE`], panics with a message that names `what`.
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(DEADLINE, future).await {
        Ok(done) => done,
        Err(_) => panic!("{what}: not within {DEADLINE:?}"),
    }
}

/// Polls `ask` until it returns a value, for at most [`DEADLINE`].
pub async fn until<T, F: Future<Output = Option<T>>>(what: &str, ask: impl FnMut() -> F) -> T {
    within(what, answered(ask)).await
}

/// Like [`until`], but without a deadline.
pub async fn answered<T, F: Future<Output = Option<T>>>(mut ask: impl FnMut() -> F) -> T {
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A new, unique 16-byte ID.
pub fn fresh_id() -> Bytes {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let id = u128::from(NEXT.fetch_add(1, Ordering::Relaxed));
    Bytes::copy_from_slice(&id.to_be_bytes())
}

/// The reason name and gRPC code of a rejection.
pub fn cause(status: &Status) -> (String, Code) {
    let refused = annulus_proto::grpc::cause(status).expect("details carry the cause");
    (refused.name, status.code())
}

/// Servers 1 to n.
pub struct Cluster {
    pub servers: Vec<Option<Server>>,
    pub dirs: tempfile::TempDir,
    /// While set, a server's new connections go to a listener that never responds.
    pub mute: Arc<AtomicBool>,
    _mute: TcpListener,
}

pub type Admin = AdminClient<Channel>;

pub fn channel(endpoint: &str) -> Channel {
    Channel::from_shared(format!("http://{endpoint}"))
        .expect("an endpoint")
        .connect_timeout(Duration::from_secs(2))
        .connect_lazy()
}

impl Cluster {
    /// Starts servers that belong to no cluster yet. `configure` adjusts each server's settings.
    pub async fn start(count: u64, configure: impl Fn(&mut Config)) -> Self {
        annulus_test_support::cluster_limit::wait_for_turn();
        let dirs = tempfile::tempdir().expect("a folder");
        let mute = Arc::new(AtomicBool::new(false));
        let silence = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
        let nobody = silence.local_addr().expect("an address").to_string();
        let mut servers = Vec::new();
        for id in 1..=count {
            let id = NonZeroU64::new(id).expect("from 1");
            let listen = ports::free_endpoint().parse().expect("an address");
            let mut config = Config::new(id, listen, dirs.path().join(id.to_string()));
            let ms = |value| NonZeroU32::new(value).expect("not 0");
            config.watch.progress_ms = ms(200);
            config.watch.ahead_ms = ms(400);
            // Elections can be slow on a busy machine. By default, no test waits for this timeout.
            config.watch.behind_ms = ms(15_000);
            configure(&mut config);
            let (muted, nobody) = (Arc::clone(&mute), nobody.clone());
            let dial = Dial::new(move |address| {
                let muted = muted.load(Ordering::Relaxed);
                Dial::tcp().dial(if muted { &nobody } else { address })
            });
            let listener = TcpListener::bind(config.listen).await.expect("a listener");
            let local = listener.local_addr().expect("an address");
            let wiring = Wiring {
                dial,
                ..Wiring::default()
            };
            let incoming = TcpIncoming::from(listener);
            let server = Server::start_on(config, wiring, incoming, local).await;
            servers.push(Some(server.expect("the server starts")));
        }
        Self {
            servers,
            dirs,
            mute,
            _mute: silence,
        }
    }

    /// Starts three servers and bootstraps the cluster.
    pub async fn three() -> Self {
        let cluster = Self::start(3, |_| {}).await;
        cluster.init().await;
        cluster
    }

    /// Like [`Self::three`], but each ring publishes at most one epoch per `interval_ms`.
    pub async fn paced(interval_ms: u32) -> Self {
        let interval = NonZeroU32::new(interval_ms).expect("not 0");
        let cluster = Self::start(3, |config| config.limits.epoch_interval_ms = interval).await;
        cluster.init().await;
        cluster
    }

    pub fn server(&self, id: usize) -> &Server {
        self.servers[id - 1].as_ref().expect("the server runs")
    }

    pub fn endpoint(&self, id: usize) -> String {
        self.server(id).local_addr().to_string()
    }

    pub fn admin(&self, id: usize) -> Admin {
        AdminClient::new(channel(&self.endpoint(id)))
    }

    pub fn named(&self) -> Vec<v1::init_cluster_request::Server> {
        (1..=self.servers.len())
            .map(|id| v1::init_cluster_request::Server {
                id: id as u64,
                endpoint: self.endpoint(id),
            })
            .collect()
    }

    pub async fn init(&self) -> Bytes {
        self.init_at(0).await
    }

    pub async fn init_at(&self, feature_level: u32) -> Bytes {
        let request = v1::InitClusterRequest {
            feature_level,
            servers: self.named(),
        };
        let answer = within("init", self.admin(1).init_cluster(request)).await;
        answer
            .expect("the cluster is initialised")
            .into_inner()
            .cluster_id
    }

    /// Waits until all running servers agree on a leader, and returns its ID.
    pub async fn leader(&self) -> usize {
        until("a leader that all know", || async {
            let mut leaders = self.servers.iter().flatten().map(|server| {
                let leader = server.node().standing().leader;
                leader.map(|leader| leader.id)
            });
            let first = leaders.next()??;
            let agreed = leaders.all(|leader| leader == Some(first));
            let leads = self.servers[first as usize - 1]
                .as_ref()?
                .node()
                .standing()
                .is_leader();
            (agreed && leads).then_some(first as usize)
        })
        .await
    }

    /// The ID of a running follower.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (1..=self.servers.len())
            .find(|id| *id != leader && self.servers[id - 1].is_some())
            .expect("a follower")
    }

    /// Creates ring "r" with 16 slots, rf 3.
    pub async fn create(&self, at: usize) -> v1::MutationResponse {
        let answer = within("create", self.admin(at).create_ring(create("r"))).await;
        answer.expect("the ring is created").into_inner()
    }

    /// Bootstraps ring "r" on three nodes in three zones, and returns their connected agents.
    pub async fn founded(&self) -> Vec<Agent> {
        self.create(1).await;
        let mut agents = Vec::new();
        for name in ["a", "b", "c"] {
            let agent = Agent::start(self, hello(name)).await;
            agent.welcomed().await;
            let joined = within("join", self.admin(1).join_node(join(name))).await;
            joined.expect("the join is collected");
            agents.push(agent);
        }
        let found = within("found", self.admin(1).found_ring(found(&[]))).await;
        found.expect("the ring is founded");
        agents
    }

    pub async fn watch(
        &self,
        at: usize,
        have: Option<v1::EpochRef>,
    ) -> Result<Streaming<v1::WatchEvent>, Status> {
        let request = v1::WatchRequest {
            ring: "r".to_owned(),
            have,
            watcher: "test".to_owned(),
            ..v1::WatchRequest::default()
        };
        let mut client = WatchClient::new(channel(&self.endpoint(at)));
        Ok(within("watch", client.watch(request)).await?.into_inner())
    }

    pub async fn stop(&mut self, id: usize) {
        let server = self.servers[id - 1].take().expect("the server runs");
        within("shutdown", server.shutdown()).await;
    }
}

pub fn create(ring: &str) -> v1::CreateRingRequest {
    v1::CreateRingRequest {
        request_id: fresh_id(),
        ring: ring.to_owned(),
        slot_bits: 4,
        soak_ms: Some(0),
        grace_ms: Some(0),
        ..v1::CreateRingRequest::default()
    }
}

pub fn join(node: &str) -> v1::JoinNodeRequest {
    v1::JoinNodeRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        node: node.to_owned(),
        ..v1::JoinNodeRequest::default()
    }
}

pub fn found(nodes: &[&str]) -> v1::FoundRingRequest {
    v1::FoundRingRequest {
        request_id: fresh_id(),
        ring: "r".to_owned(),
        nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
        accept: false,
        ..Default::default()
    }
}

/// The next event of a stream, or `None` at its end.
pub async fn next(stream: &mut Streaming<v1::WatchEvent>) -> Option<Event> {
    let event = within("an event", stream.message())
        .await
        .expect("the stream is whole")?;
    Some(event.event.expect("an event says something"))
}

/// The next full snapshot's header and checksum. Skips progress events.
pub async fn next_full(stream: &mut Streaming<v1::WatchEvent>) -> (v1::SnapshotHeader, Bytes) {
    loop {
        match next(stream).await {
            Some(Event::Full(bytes)) => {
                let header = v1::SnapshotHeader::decode(bytes.sections[0].clone());
                return (header.expect("a header"), bytes.checksum);
            }
            Some(Event::Progress(_)) => {}
            other => panic!("expected a snapshot, got {other:?}"),
        }
    }
}

/// The handshake of a node with an empty directory, in a zone of its own.
pub fn hello(node: &str) -> v1::Hello {
    v1::Hello {
        ring: "r".to_owned(),
        node_id: node.to_owned(),
        birth: fresh_id(),
        incarnation: 0,
        boot: fresh_id(),
        endpoint: format!("{node}.example:7000"),
        zone: format!("zone-{node}"),
        weight: 1,
        empty: true,
        adopted_epoch: 0,
        takes_deltas: false,
        build: Some(v1::Build::current()),
        load: Some(v1::Load::default()),
        ..Default::default()
    }
}

/// A stub agent with this name reports that its disk has no free space.
pub const NODE_WITHOUT_SPACE: &str = "no-space";
/// A stub agent of this name reports no size for its replicas, as a Redis agent does.
pub const NODE_WITHOUT_SIZES: &str = "cache";
