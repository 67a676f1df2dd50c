//! Nodes that can crash, and the tasks of a ring with two slots.

use std::{
    convert::Infallible,
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use annulus_shard::{
    Config, Error, Shard, ShardMover, Slot,
    client::{Client, Dial, Tls, ring::HashName},
    mover::{Audit, Group, Member, Origin, Output, Perform, Task, TaskError, TaskKind, Token},
};
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio::runtime::{Builder, Runtime};
use tonic::{Status, body::Body, server::NamedService};

use crate::memory::Memory;

pub const RING: &str = "users";
/// The slot that moves. Slot 1 stays on the first node.
pub const MOVING: Slot = Slot(0);
pub const UNTIL_VERIFIED: [TaskKind; 2] = [TaskKind::Copy, TaskKind::CatchUp];
pub const WHOLE_MOVE: [TaskKind; 4] = [
    TaskKind::Copy,
    TaskKind::CatchUp,
    TaskKind::Fence,
    TaskKind::Activate,
];

pub type Handler = Arc<
    dyn Fn(Shard<Memory>, Request<Body>) -> BoxFuture<'static, Result<Response<Body>, Status>>
        + Send
        + Sync,
>;

pub fn slot_of(key: &str) -> Slot {
    Slot::of(HashName::Xxh3_64.hash(0, key.as_bytes()), 1)
}

pub fn keys(slot: Slot) -> impl Iterator<Item = String> {
    let keys = (0..).map(|number| format!("k{number}"));
    keys.filter(move |key| slot_of(key) == slot)
}

/// The key with this number among those of `slot`.
pub fn key(slot: Slot, number: usize) -> String {
    keys(slot).nth(number).unwrap()
}

/// A client that never gets a snapshot.
pub fn cut_off(ring: &str, tls: Option<Tls>) -> Client {
    let nobody = annulus_test_support::ports::free_endpoint();
    let builder = Client::builder(ring)
        .endpoints([nobody])
        .dial(Dial::from(tls));
    builder.connect_lazy().unwrap()
}

#[derive(Clone)]
pub struct Service(pub Shard<Memory>, pub Handler);

impl NamedService for Service {
    const NAME: &'static str = "test.Service";
}

impl tower::Service<Request<Body>> for Service {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = (self.1)(self.0.clone(), request);
        Box::pin(async { Ok(response.await.unwrap_or_else(Status::into_http)) })
    }
}

/// Has its own runtime, so that a crash ends its connections. Its fields take effect at the next restart.
pub struct Node {
    pub storage: Memory,
    pub client: Client,
    pub config: Config,
    pub handler: Handler,
    listener: TcpListener,
    running: Option<(Shard<Memory>, Runtime)>,
}

impl Node {
    pub async fn start(name: &str, client: Client) -> Self {
        let mut node = Self {
            storage: Memory::default(),
            client,
            config: Config::new(name.parse().unwrap()),
            handler: Arc::new(|_, _| Box::pin(async { Ok(Response::default()) })),
            listener: TcpListener::bind("127.0.0.1:0").unwrap(),
            running: None,
        };
        // Most tests restart nodes that have no servers.
        (node.config.map_wait, node.config.serve_by_records) = (Duration::ZERO, true);
        node.listener.set_nonblocking(true).unwrap();
        node.restart().await;
        node
    }

    pub async fn restart(&mut self) {
        self.crash();
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let opening = Shard::open(
            self.storage.clone(),
            self.client.clone(),
            self.config.clone(),
        );
        let shard = runtime.spawn(opening).await.unwrap().unwrap();
        let server = shard
            .server()
            .add_service(Service(shard.clone(), self.handler.clone()));
        let listener = self.listener.try_clone().unwrap();
        runtime.spawn(async {
            server
                .serve(listener.try_into().unwrap(), std::future::pending())
                .await
        });
        self.running = Some((shard, runtime));
    }

    pub fn crash(&mut self) {
        self.storage = self.storage.reopen();
        if let Some((_, runtime)) = self.running.take() {
            // Waits for the connections to close, but not for a closure that the test holds up.
            let stop = || runtime.shutdown_timeout(Duration::from_secs(1));
            std::thread::scope(|scope| scope.spawn(stop).join().unwrap());
        }
    }

    pub fn shard(&self) -> Shard<Memory> {
        self.running.as_ref().unwrap().0.clone()
    }

    pub fn member(&self) -> Member {
        Member {
            node: self.config.node.to_string(),
            address: self.listener.local_addr().unwrap().to_string(),
            zone: "z1".to_owned(),
            dead: false,
        }
    }

    pub async fn put(&self, key: &str, value: &str) -> Result<(), Error> {
        let (key, value, shard) = (key.to_owned(), value.to_owned(), self.shard());
        shard
            .write([key.clone()], move |storage, slot| {
                storage.put(slot, &key, &value)
            })
            .await
    }

    pub async fn get(&self, key: &str) -> Result<Option<String>, Error> {
        let (key, shard) = (key.to_owned(), self.shard());
        let value = shard
            .read([key.clone()], move |storage, slot| storage.get(slot, &key))
            .await?;
        Ok(value.map(|value| String::from_utf8(value.to_vec()).unwrap()))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Issues tasks as the servers would. Each has a higher token and epoch than the last.
#[derive(Clone)]
pub struct Servers {
    pub mover: Arc<ShardMover>,
    pub cluster: String,
    pub members: [Member; 2],
    /// The epoch of every task, if the test has a map to compare it with.
    pub epoch: Option<u64>,
    counter: Arc<AtomicU64>,
}

/// The nodes `a` and `b`, of which `a` serves both slots.
pub async fn ring() -> (Servers, [Node; 2]) {
    let nodes = [
        Node::start("a", cut_off(RING, None)).await,
        Node::start("b", cut_off(RING, None)).await,
    ];
    let servers = Servers::new(&nodes, Dial::default());
    servers.bootstrap().await;
    (servers, nodes)
}

impl Servers {
    pub fn new(nodes: &[Node; 2], dial: Dial) -> Self {
        Self {
            mover: Arc::new(ShardMover::new(dial)),
            cluster: "c".repeat(32),
            members: nodes.each_ref().map(Node::member),
            epoch: None,
            counter: Arc::default(),
        }
    }

    pub async fn bootstrap(&self) {
        self.first_activation(Origin::Bootstrap).await.unwrap();
    }

    /// Gives both slots to the first member.
    pub async fn first_activation(&self, origin: Origin) -> Result<Output, TaskError> {
        let task = Task {
            origin,
            source: None,
            slots: vec![0, 1],
            ..self.task(TaskKind::Activate, 1)
        };
        self.mover.perform(&task).await
    }

    /// A task that moves the slot away from the member `source`, or deletes its copy.
    pub fn task(&self, kind: TaskKind, source: usize) -> Task {
        let counter = self.counter.fetch_add(1, Ordering::Relaxed) + 1;
        let (source, other) = (
            self.members[source].clone(),
            self.members[1 - source].clone(),
        );
        Task {
            kind,
            origin: Origin::Transition,
            cluster: self.cluster.clone(),
            ring: RING.to_owned(),
            move_id: 1,
            token: Token {
                generation: 1,
                counter,
            },
            epoch: self.epoch.unwrap_or(counter),
            slots: vec![MOVING.0],
            groups: vec![Group {
                slots: vec![MOVING.0],
                old: vec![source.node.clone()],
                new: vec![other.node.clone()],
            }],
            members: self.members.to_vec(),
            source: Some(source),
            target: (kind != TaskKind::Delete).then_some(other),
            cursor: String::new(),
            lease_ms: 10_000,
            slot_bits: 1,
            hash: HashName::Xxh3_64.as_str().to_owned(),
            seed: 0,
            hash_tags: false,
            rf: 1,
        }
    }

    /// Takes the task's token at once, and performs it when polled.
    pub fn attempt(
        &self,
        kind: TaskKind,
        source: usize,
    ) -> impl Future<Output = Result<Output, TaskError>> + use<> {
        let (task, mover) = (self.task(kind, source), self.mover.clone());
        async move { within(mover.perform(&task)).await }
    }

    pub async fn run(&self, kinds: &[TaskKind], source: usize) {
        for kind in kinds {
            self.attempt(*kind, source).await.unwrap();
        }
    }

    /// The findings that contradict a map in which the member `owner` has the moving slot.
    pub async fn audit(&self, owner: usize) -> Vec<String> {
        let group = |slot, member: usize| Group {
            slots: vec![slot],
            old: Vec::new(),
            new: vec![self.members[member].node.clone()],
        };
        let map = Task {
            groups: vec![group(MOVING.0, owner), group(1, 0)],
            ..self.task(TaskKind::Survey, 0)
        };
        let audit = Audit {
            map,
            fenced_slots: Vec::new(),
        };
        let findings = self.mover.audit(&audit).await.into_iter();
        findings
            .filter(|finding| finding.diverged)
            .map(|finding| format!("{}: {}", finding.node, finding.message))
            .collect()
    }
}

pub async fn within<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), work)
        .await
        .expect("no result in time")
}

pub async fn until(mut condition: impl AsyncFnMut() -> bool) {
    within(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// The value of one of the node's metrics.
pub fn metric(node: &Node, name: &str) -> u64 {
    let (mut registry, mut page) = (Default::default(), String::new());
    node.shard().register(&mut registry);
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect(name).parse().unwrap()
}
