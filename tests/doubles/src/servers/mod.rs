//! Three servers in one process on loopback, and stub agents that speak the control stream protocol but
//! store no data.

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
use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{
        self, admin_client::AdminClient, from_agent, link_client::LinkClient, to_agent,
        watch_client::WatchClient, watch_event::Event,
    },
};
use bytes::Bytes;
use prost::Message;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Status, Streaming,
    transport::{Channel, server::TcpIncoming},
};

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
    let refused = v1::Refused::decode(status.details()).expect("details carry the cause");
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
        let dirs = tempfile::tempdir().expect("a folder");
        let mute = Arc::new(AtomicBool::new(false));
        let silence = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
        let nobody = silence.local_addr().expect("an address").to_string();
        let mut servers = Vec::new();
        for id in 1..=count {
            let id = NonZeroU64::new(id).expect("from 1");
            let listen = "127.0.0.1:0".parse().expect("an address");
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
            let server = Server::start_with(config, wiring, incoming, local).await;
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
        ..Default::default()
    }
}

/// What a stub agent has received so far.
#[derive(Clone, Debug, Default)]
pub struct Heard {
    pub welcome: Option<v1::Welcome>,
    /// Each view with its epoch, in the order received. Deltas are expanded to full views.
    pub views: Vec<(u64, v1::View)>,
    /// How many views arrived as deltas.
    pub deltas: usize,
    pub directives: Vec<v1::Directive>,
    pub refused: Option<v1::LinkRefused>,
    /// The leader addresses that the agent was redirected to, in order.
    pub leaders: Vec<String>,
    pub acks: u64,
    /// The number of the last heartbeat on this stream. `confirmed` is the newest that the leader
    /// confirmed.
    pub renewed: u64,
    pub confirmed: u64,
    /// The load that the agent sends with every heartbeat.
    pub load: Option<v1::Load>,
}

/// A stub agent with this name reports that its disk has no free space.
pub const NODE_WITHOUT_SPACE: &str = "no-space";
/// A stub agent of this name reports no size for its replicas, as a Redis agent does.
pub const NODE_WITHOUT_SIZES: &str = "cache";

/// A stub agent without data. It adopts every view and reports every directive as done at once, follows
/// leader redirects, and sends heartbeats.
pub struct Agent {
    heard: watch::Sender<Heard>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Agent {
    pub async fn start(cluster: &Cluster, hello: v1::Hello) -> Self {
        let leader = cluster.leader().await;
        Self::start_at(cluster.endpoint(leader), hello)
    }

    pub fn start_at(endpoint: String, hello: v1::Hello) -> Self {
        let tell = watch::Sender::new(Heard::default());
        Self {
            heard: tell.clone(),
            task: tokio::spawn(link(endpoint, hello, tell)),
        }
    }

    pub fn report_load(&self, load: v1::Load) {
        self.heard.send_modify(|heard| heard.load = Some(load));
    }

    /// Waits until `ready` returns true.
    pub async fn wait(&self, what: &str, ready: impl Fn(&Heard) -> bool) -> Heard {
        let mut heard = self.heard.subscribe();
        let found = within(what, heard.wait_for(|heard| ready(heard))).await;
        found.expect("the agent runs").clone()
    }

    pub async fn welcomed(&self) -> v1::Welcome {
        let heard = self
            .wait("a welcome", |heard| heard.welcome.is_some())
            .await;
        heard.welcome.expect("waited for")
    }

    pub async fn refused(&self) -> v1::LinkRefused {
        let heard = self
            .wait("a refusal", |heard| heard.refused.is_some())
            .await;
        heard.refused.expect("waited for")
    }

    pub async fn sees(&self, epoch: u64) -> Heard {
        self.wait("a view", |heard| {
            heard.views.last().is_some_and(|view| view.0 >= epoch)
        })
        .await
    }
}

async fn link(mut endpoint: String, mut hello: v1::Hello, tell: watch::Sender<Heard>) {
    let mut work = work::Work::default();
    loop {
        let leader = one_link(&endpoint, &mut hello, &mut work, &tell).await;
        if tell.borrow().refused.is_some() {
            return std::future::pending().await;
        }
        if let Some(leader) = leader.filter(|leader| !leader.is_empty()) {
            endpoint = leader;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn one_link(
    endpoint: &str,
    hello: &mut v1::Hello,
    work: &mut work::Work,
    tell: &watch::Sender<Heard>,
) -> Option<String> {
    let (sender, receiver) = mpsc::channel(16);
    let message = |message| v1::FromAgent {
        message: Some(message),
    };
    sender
        .send(message(from_agent::Message::Hello(hello.clone())))
        .await
        .ok()?;
    let node = hello.node_id.clone();
    let client = LinkClient::new(channel(endpoint));
    let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut stream = client
        .open(ReceiverStream::new(receiver))
        .await
        .ok()?
        .into_inner();
    let mut renew = tokio::time::interval(Duration::from_millis(200));
    let mut seq = 0;
    tell.send_modify(|heard| (heard.renewed, heard.confirmed) = (0, 0));
    loop {
        let heard = tokio::select! {
            heard = stream.message() => heard.ok()??.message?,
            _ = renew.tick() => {
                seq += 1;
                tell.send_modify(|heard| heard.renewed = seq);
                let load = tell.borrow().load.clone();
                sender.send(message(from_agent::Message::Renew(v1::Renew { seq, load, ..Default::default() }))).await.ok()?;
                continue;
            }
        };
        match heard {
            to_agent::Message::Welcome(welcome) => {
                hello.incarnation = welcome.incarnation;
                tell.send_modify(|heard| heard.welcome = Some(welcome));
            }
            to_agent::Message::View(view) => {
                let is_delta = view.delta.is_some();
                let view = work.whole(view);
                let epoch = work.view(&node, &view);
                hello.adopted_epoch = epoch;
                let report = work.report(&node);
                sender
                    .send(message(from_agent::Message::Report(report)))
                    .await
                    .ok()?;
                tell.send_modify(|heard| {
                    heard.views.push((epoch, view));
                    heard.deltas += usize::from(is_delta);
                });
            }
            to_agent::Message::Directive(directive) => {
                work.directive(directive.clone());
                let report = work.report(&node);
                sender
                    .send(message(from_agent::Message::Report(report)))
                    .await
                    .ok()?;
                tell.send_modify(|heard| heard.directives.push(directive));
            }
            to_agent::Message::Leader(leader) => {
                tell.send_modify(|heard| heard.leaders.push(leader.endpoint.clone()));
                return Some(leader.endpoint);
            }
            to_agent::Message::Refused(refused) => {
                tell.send_modify(|heard| heard.refused = Some(refused));
                return None;
            }
            to_agent::Message::RenewAck(ack) => tell.send_modify(|heard| {
                heard.acks += 1;
                heard.confirmed = heard.confirmed.max(ack.confirmed_seq);
            }),
        }
    }
}
