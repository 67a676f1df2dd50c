//! A test node: an agent, an in-memory store and a minimal write path.

use std::{
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use annulus_agent::{
    Admission, Agent, AgentConfig, Copy, EpochGuard, Intent, RangeStore, Record, Refusal,
    ReplicaStamp, Stamp,
};
use annulus_client::{Dial, DialSettings};
use annulus_ring::{Endpoint, Epoch, Handle, NodeId, Position, RingName, Slot, Weight, Zone};
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::TcpIncoming;

use crate::{leader::Leader, memory::MemoryStore};

pub struct Node {
    pub name: &'static str,
    pub handle: Handle,
    pub dir: Arc<tempfile::TempDir>,
    pub store: Arc<MemoryStore>,
    pub agent: Agent,
    pub dial: Dial,
    pub guard: EpochGuard,
    /// While this is set, the node drops replicated writes.
    pub deaf: AtomicBool,
    /// How many replicated writes the node has rejected or dropped.
    pub refused: AtomicU32,
    socket: std::net::TcpListener,
    closing: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

/// A stopped node. It keeps its port, so that no other test can take it.
pub struct Closed {
    name: &'static str,
    pub dir: Arc<tempfile::TempDir>,
    pub store: Arc<MemoryStore>,
    socket: std::net::TcpListener,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Node {
    pub async fn start(name: &'static str, leader: &Leader, control: &Endpoint) -> Self {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        Self::start_on(name, leader, control, dir, Arc::default(), None).await
    }

    pub async fn start_on(
        name: &'static str,
        leader: &Leader,
        control: &Endpoint,
        dir: Arc<tempfile::TempDir>,
        store: Arc<MemoryStore>,
        bytes_per_second: Option<u64>,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self::listen(
            listener,
            name,
            leader,
            control,
            dir,
            store,
            bytes_per_second,
        )
    }

    /// Starts a node that was [closed](Self::close), at the same address.
    pub fn start_again(closed: Closed, leader: &Leader, control: &Endpoint) -> Self {
        let listener = TcpListener::from_std(closed.socket).unwrap();
        Self::listen(
            listener,
            closed.name,
            leader,
            control,
            closed.dir,
            closed.store,
            None,
        )
    }

    fn listen(
        listener: TcpListener,
        name: &'static str,
        leader: &Leader,
        control: &Endpoint,
        dir: Arc<tempfile::TempDir>,
        store: Arc<MemoryStore>,
        bytes_per_second: Option<u64>,
    ) -> Self {
        let socket = listener.as_fd().try_clone_to_owned().unwrap().into();
        let endpoint = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
        leader
            .script()
            .endpoints
            .insert(name.to_owned(), endpoint.to_string());
        let mut config = AgentConfig::new(
            dir.path().to_owned(),
            RingName::new("r").unwrap(),
            NodeId::new(name).unwrap(),
            endpoint,
            Zone::new(name).unwrap(),
            Weight::new(1).unwrap(),
            vec![control.clone()],
        );
        config.copy_limits.bytes_in = bytes_per_second.and_then(std::num::NonZeroU64::new);
        // Effectively disable keepalives, so that only an epoch can reveal an unresponsive peer.
        let settings = DialSettings {
            keepalive_interval: std::time::Duration::from_secs(3_600),
            ..DialSettings::default()
        };
        let broken = leader.script().broken.clone();
        config.dial = Dial::new(settings, move |address| {
            let to = address.uri().authority().unwrap().to_string();
            if broken.lock().unwrap().contains(&(name, to)) {
                return tonic::transport::Endpoint::from_static("http://127.0.0.1:1")
                    .connect_lazy();
            }
            address.connect_lazy()
        });
        config.shadow_reads = std::num::NonZeroU32::new(1);
        config.debounce = std::time::Duration::from_millis(5);
        config.tend = std::time::Duration::from_millis(50);
        config.renew = std::time::Duration::from_millis(100);
        if leader.script().short_silence {
            config.silence = std::time::Duration::from_millis(500);
        }
        if leader.script().one_by_one {
            let one = Some(std::num::NonZeroUsize::MIN);
            config.copy_limits.streams_in = one;
            config.copy_limits.streams_out = one;
        }
        if let Some(tls) = leader.credentials(&format!("node/{name}")) {
            config.dial = Dial::tls(settings, tls);
        }
        let gate = config.gate(annulus_security::Limits::default()).unwrap();
        let dial = config.dial.for_nodes(&config.ring);
        let agent = Agent::start(config, store.clone()).unwrap();
        let routes = gate.routes(tonic::service::Routes::new(agent.peer_service()));
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let closing = CancellationToken::new();
        let closed = closing.clone().cancelled_owned();
        let server = tokio::spawn(async move {
            let server = tonic::transport::Server::builder().add_routes(routes);
            server
                .serve_with_incoming_shutdown(gate.incoming(incoming), closed)
                .await
                .unwrap();
        });
        let handle = Handle(u16::from(name.as_bytes()[0] - b'a'));
        let guard = agent.guard();
        let deaf = AtomicBool::new(false);
        Self {
            name,
            handle,
            dir,
            store,
            agent,
            dial,
            guard,
            deaf,
            refused: AtomicU32::new(0),
            socket,
            closing,
            server,
        }
    }

    /// Stops the node, and returns its directory and store for a restart.
    pub async fn stop(self) -> (Arc<tempfile::TempDir>, Arc<MemoryStore>) {
        let (dir, store) = (self.dir.clone(), self.store.clone());
        self.server.abort();
        self.agent.shutdown().await;
        (dir, store)
    }

    /// As [`Self::stop`], but also waits until the node's connections are closed.
    pub async fn close(mut self) -> Closed {
        self.agent.shutdown().await;
        self.closing.cancel();
        (&mut self.server).await.unwrap();
        Closed {
            name: self.name,
            dir: self.dir.clone(),
            store: self.store.clone(),
            socket: self.socket.try_clone().unwrap(),
        }
    }

    async fn replicate(
        &self,
        slot: Slot,
        stamp: ReplicaStamp,
        record: Record,
    ) -> Result<(), Refusal> {
        let admission = self.guard.admit_replica(slot, stamp).await?;
        if self.deaf.load(Ordering::SeqCst) {
            return Err(Refusal::NotMember {
                epoch: admission.epoch,
                slot,
            });
        }
        // If the replica was promoted since admission, reject the write so that the owner resends it.
        self.store
            .merge(slot, admission.copy, vec![record], None)
            .map_err(|_| Refusal::Behind {
                generation: stamp.generation,
                epoch: admission.epoch,
                asked: stamp.epoch,
            })
    }
}

/// All nodes of a test.
#[derive(Clone)]
pub struct Nodes(pub Vec<Arc<Node>>);

impl Nodes {
    pub fn get(&self, name: &str) -> &Node {
        self.0.iter().find(|node| node.name == name).unwrap()
    }

    fn by_handle(&self, handle: Handle) -> Option<&Node> {
        self.0
            .iter()
            .find(|node| node.handle == handle)
            .map(|node| &**node)
    }

    /// Writes through `owner` until the write is acknowledged or rejected. This is a minimal reference
    /// write path: commit locally, replicate to the write set, and restamp when the view changes.
    pub async fn write(
        &self,
        owner: &str,
        slot: Slot,
        key: &str,
        value: Option<&str>,
    ) -> Result<Position, Refusal> {
        let owner = self.get(owner);
        let view = owner.guard.view();
        let stamp = Stamp {
            generation: view.generation(),
            epoch: view.epoch(),
        };
        let admission = owner
            .guard
            .admit(crate::placed(slot), stamp, Intent::Write)
            .await?;
        let (key, value) = (
            Bytes::from(key.to_owned()),
            value.map(|one| one.to_owned().into()),
        );
        let version = owner.store.assign(slot, key.clone(), value.clone());
        self.push(
            owner,
            admission,
            Record {
                key,
                version,
                value,
            },
        )
        .await
    }

    pub async fn push(
        &self,
        owner: &Node,
        mut admission: Admission,
        record: Record,
    ) -> Result<Position, Refusal> {
        let mut holders = vec![owner.handle];
        loop {
            let sends = admission.replicas().filter_map(|peer| {
                let stamp = ReplicaStamp {
                    generation: admission.generation,
                    epoch: admission.epoch,
                    reign: admission.reign,
                    session: peer.session,
                };
                let node = self.by_handle(peer.handle)?;
                let record = record.clone();
                Some(async move {
                    let taken = node.replicate(admission.slot, stamp, record).await;
                    let refused = u32::from(taken.is_err());
                    node.refused.fetch_add(refused, Ordering::SeqCst);
                    taken.ok().map(|()| node.handle)
                })
            });
            holders.extend(futures::future::join_all(sends).await.into_iter().flatten());
            if admission.satisfied(&holders) {
                return Ok(record.version);
            }
            // Wait before retrying, because a replica would reject an immediate retry too.
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            if admission.outdated() {
                admission = admission.restamp()?;
                holders = vec![owner.handle];
            }
        }
    }
}

pub fn live(
    node: &Node,
    slot: Slot,
) -> std::collections::BTreeMap<Bytes, (Position, Option<Bytes>)> {
    node.store.newest(slot, Copy::Live)
}

pub fn epoch(node: &Node) -> Epoch {
    node.guard.view().epoch()
}
