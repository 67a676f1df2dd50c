//! The test cluster. Its nodes have no agents, and the test publishes snapshots instead of a control
//! plane.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use annulus_agent::{NodeView, guard::EpochGuard, store::RangeStore};
use annulus_client::Client;
use annulus_proto::{snapshot, v1};
use annulus_ring::{
    Availability, Checksum, ClusterId, Endpoint, Epoch, FeatureLevel, Generation, Handle, HashName,
    Incarnation, Layout, Lookup, Member, MemberState, NodeId, Replication, RingName, Slot,
    SlotTable, Snapshot, Step, Transition, Weight, Zone,
};
use annulus_security::{Gate, Limits};
use annulus_test_support::ports;
use bytes::Bytes;
use futures::Stream;
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tokio_stream::{StreamExt, wrappers::WatchStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::{
    KvClient, KvClientConfig, WriteOptions,
    server::{
        node::{Node, Settings},
        serve,
    },
    store::Store,
};

const SLOT_BITS: u8 = 4;

/// A running node of the test cluster.
pub(super) struct TestNode {
    pub node: Arc<Node>,
    pub guard: EpochGuard,
    dir: tempfile::TempDir,
    endpoint: Endpoint,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

/// A ring, its nodes and a watch server for clients. `nodes` is indexed by handle, with `None` for a node
/// that is down.
pub(super) struct Cluster {
    pub snapshot: Snapshot,
    level: FeatureLevel,
    reigns: Vec<Epoch>,
    last_changes: Vec<Epoch>,
    pub nodes: Vec<Option<TestNode>>,
    down: Vec<Option<(tempfile::TempDir, Endpoint)>>,
    published: watch::Sender<Option<(Epoch, v1::SnapshotBytes)>>,
    pub watch_endpoint: Endpoint,
    _watch: JoinHandle<()>,
}

impl Cluster {
    /// Starts `count` nodes, with three replicas per slot and a write quorum of two. The slots are
    /// spread over the first `members` nodes.
    pub async fn start(count: u16, members: u16) -> Self {
        Self::start_with(count, members, |_| Settings::default()).await
    }

    pub async fn start_with(count: u16, members: u16, settings: impl Fn(u16) -> Settings) -> Self {
        Self::start_as(count, members, None, FeatureLevel::NEWEST, settings).await
    }

    /// Starts three nodes of a cluster that has yet to be finalized.
    pub async fn start_at(level: FeatureLevel) -> Self {
        Self::start_as(3, 3, None, level, |_| Settings::default()).await
    }

    /// Starts three nodes that take transactions.
    pub async fn start_tagged(is_in_ring_order: bool, settings: impl Fn(u16) -> Settings) -> Self {
        Self::start_as(3, 3, Some(is_in_ring_order), FeatureLevel::NEWEST, settings).await
    }

    /// With `tags`, the ring has hash tags, and the value says whether the stores order their rows by them.
    async fn start_as(
        count: u16,
        members: u16,
        tags: Option<bool>,
        level: FeatureLevel,
        settings: impl Fn(u16) -> Settings,
    ) -> Self {
        annulus_test_support::cluster_limit::wait_for_turn();
        let replication = Replication { rf: 3, w: 2, r: 2 };
        let mut slots = SlotTable::empty(SLOT_BITS, 3);
        for slot in slots.slots() {
            let first = u16::try_from(slot.index()).unwrap();
            let list: Vec<_> = (0..3).map(|at| Handle((first + at) % members)).collect();
            slots.set(slot, &list);
        }
        let (published, events) = watch::channel(None);
        let (watch_endpoint, watch) = serve_watch(events).await;
        let slot_count = slots.slot_count();
        let mut cluster = Self {
            snapshot: Snapshot {
                format: annulus_ring::snapshot::FORMAT,
                cluster_id: ClusterId(7),
                ring: RingName::new("test").unwrap(),
                generation: Generation(1),
                epoch: Epoch(1),
                previous_checksum: Checksum::default(),
                created_at_ms: 0,
                layout: Layout {
                    placement_version: 1,
                    hash: HashName::Xxh3_64,
                    seed: 0,
                    replication,
                    slots,
                }
                .with_hash_tags(tags.is_some()),
                members: Vec::new(),
                transition: None,
            },
            level,
            reigns: vec![Epoch(1); slot_count],
            last_changes: vec![Epoch(1); slot_count],
            nodes: Vec::new(),
            down: (0..count).map(|_| None).collect(),
            published,
            watch_endpoint,
            _watch: watch,
        };
        for handle in 0..count {
            let dir = tempfile::tempdir().unwrap();
            let node = cluster.run(handle, dir, None, settings(handle)).await;
            cluster.snapshot.members.push(Member {
                node_id: node_id(handle),
                incarnation: Incarnation(1),
                handle: Handle(handle),
                zone: Zone::new("z").unwrap(),
                weight: Weight::new(1).unwrap(),
                endpoint: node.endpoint.clone(),
                state: MemberState::Active,
                availability: Availability::Up,
            });
            cluster.nodes.push(Some(node));
        }
        for (handle, node) in cluster.nodes.iter().flatten().enumerate() {
            let handle = Handle(u16::try_from(handle).unwrap());
            let table = &cluster.snapshot.layout.slots;
            let held: Vec<_> = table
                .slots()
                .filter(|slot| table.list(*slot).contains(&handle))
                .collect();
            if tags == Some(true) {
                let lookup = Lookup::compile(Arc::new(cluster.snapshot.clone())).unwrap();
                let view = NodeView {
                    lookup: Some(Arc::new(lookup)),
                    ..NodeView::clone(&node.guard.view())
                };
                node.node.store.begin_epoch(&view).unwrap();
            }
            node.node.store.open_live(&held).unwrap();
            let reigns: Vec<_> = held.iter().map(|slot| (*slot, Epoch(1))).collect();
            node.node.store.begin_reign(&reigns).unwrap();
        }
        cluster.publish();
        cluster
    }

    async fn run(
        &self,
        handle: u16,
        dir: tempfile::TempDir,
        endpoint: Option<Endpoint>,
        settings: Settings,
    ) -> TestNode {
        let address = endpoint.map_or_else(ports::free_endpoint, |endpoint| endpoint.to_string());
        let listener = TcpListener::bind(address).await.unwrap();
        let endpoint = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
        let guard = EpochGuard::detached(NodeView::unknown(
            self.snapshot.ring.clone(),
            node_id(handle),
        ));
        guard.raise_feature_level(self.level);
        // A killed node's handlers and writer thread may hold the file a moment longer.
        let store = std::sync::OnceLock::new();
        until("the store opens", || {
            Store::open(dir.path()).is_ok_and(|opened| store.set(opened).is_ok())
        })
        .await;
        let store = store.into_inner().unwrap();
        let settings = Settings {
            endpoint: Some(endpoint.clone()),
            ..settings
        };
        let tls = settings.dial.credentials().cloned();
        let gate = Gate::for_ring(tls, Limits::default(), self.snapshot.ring.as_str());
        let node = Node::start(guard.clone(), store, settings);
        let stop = CancellationToken::new();
        let serving = serve::serve(
            serve::routes(&node),
            &gate,
            gate.incoming(serve::nodelay(listener)),
            stop.clone(),
        );
        TestNode {
            node,
            guard,
            dir,
            endpoint,
            stop,
            serving,
        }
    }

    /// Publishes the current snapshot to clients and to every node.
    pub fn publish(&self) {
        self.publish_to_clients();
        for handle in 0..self.nodes.len() {
            self.adopt(handle);
        }
    }

    pub fn publish_to_clients(&self) {
        let message = snapshot::encode(&self.snapshot, &Default::default()).message();
        self.published
            .send_replace(Some((self.snapshot.epoch, message)));
    }

    /// Makes one node adopt the current snapshot.
    pub fn adopt(&self, handle: usize) {
        self.adopt_with(handle, BTreeMap::new());
    }

    /// As [`Self::adopt`], and seals the slot's current ownership term on that node.
    pub fn adopt_sealed(&self, handle: usize, slot: Slot) {
        self.adopt_with(handle, BTreeMap::from([(slot, self.reigns[slot.index()])]));
    }

    fn adopt_with(&self, handle: usize, seals: BTreeMap<Slot, Epoch>) {
        let Some(node) = &self.nodes[handle] else {
            return;
        };
        let handle = u16::try_from(handle).unwrap();
        let lookup = Lookup::compile(Arc::new(self.snapshot.clone())).unwrap();
        node.guard.adopt(NodeView {
            incarnation: Some(Incarnation(1)),
            lookup: Some(Arc::new(lookup)),
            reigns: self.reigns.clone().into(),
            last_changes: self.last_changes.clone().into(),
            own: Some(Handle(handle)),
            seals: Arc::new(seals),
            ..NodeView::unknown(self.snapshot.ring.clone(), node_id(handle))
        });
    }

    /// Advances the epoch and marks `slots` as changed. If `reign`, they start a new ownership term.
    pub fn next_epoch(&mut self, slots: &[Slot], reign: bool) {
        self.snapshot.previous_checksum =
            snapshot::encode(&self.snapshot, &Default::default()).checksum;
        self.snapshot.epoch = self.snapshot.epoch.next();
        for slot in slots {
            self.last_changes[slot.index()] = self.snapshot.epoch;
            if reign {
                self.reigns[slot.index()] = self.snapshot.epoch;
            }
        }
    }

    /// Reorders a slot's replicas in a new ownership term. The caller chooses which nodes adopt the
    /// epoch.
    pub fn hand_over(&mut self, slot: Slot, list: &[u16]) {
        self.next_epoch(&[slot], true);
        let list: Vec<_> = list.iter().copied().map(Handle).collect();
        self.snapshot.layout.slots.set(slot, &list);
    }

    /// Advances the epoch with a transition of one slot at `step`. `None` clears the transition.
    pub fn transit(&mut self, slot: Slot, to: &[u16], step: Option<Step>) {
        let changed = step.is_none_or(Step::changes_sets);
        self.next_epoch(
            if changed {
                std::slice::from_ref(&slot)
            } else {
                &[]
            },
            false,
        );
        self.snapshot.transition = step.map(|step| Transition {
            replication: None,
            id: annulus_ring::TransitionId(1),
            step,
            target: vec![annulus_ring::SlotChange {
                slot,
                to: to.iter().copied().map(Handle).collect(),
            }],
        });
    }

    pub fn node(&self, handle: usize) -> &TestNode {
        self.nodes[handle].as_ref().unwrap()
    }

    /// Stops a node as a crash would, except that its store finishes the queued jobs.
    pub async fn kill(&mut self, handle: usize) {
        let node = self.nodes[handle].take().unwrap();
        node.node.begin_stop();
        node.stop.cancel();
        node.serving.await.unwrap();
        node.node.stop().await;
        let TestNode {
            node,
            dir,
            endpoint,
            ..
        } = node;
        // Cancelled handlers may keep the node, and thus its file, open a moment longer.
        let weak = Arc::downgrade(&node);
        drop(node);
        until("the killed node lets go of its store", || {
            weak.strong_count() == 0
        })
        .await;
        self.down[handle] = Some((dir, endpoint));
    }

    /// Starts a killed node on its directory and endpoint, without a view.
    pub async fn restart(&mut self, handle: usize) {
        self.restart_with(handle, Settings::default()).await;
    }

    pub async fn restart_with(&mut self, handle: usize, settings: Settings) {
        let (dir, endpoint) = self.down[handle].take().unwrap();
        let number = u16::try_from(handle).unwrap();
        let node = self.run(number, dir, Some(endpoint), settings).await;
        self.nodes[handle] = Some(node);
    }

    pub async fn client(&self) -> KvClient {
        self.client_with(Duration::from_secs(10)).await
    }

    pub async fn client_with(&self, deadline: Duration) -> KvClient {
        let ring = Client::builder(&self.snapshot.ring)
            .endpoints([&self.watch_endpoint])
            .connect_lazy()
            .unwrap();
        ring.ready(Duration::from_secs(10)).await.unwrap();
        KvClient::with_config(
            ring,
            KvClientConfig {
                deadline,
                ..KvClientConfig::default()
            },
        )
    }

    /// The address of n0.
    pub fn owner_endpoint(&self) -> String {
        let owner = self.snapshot.member_by_handle(Handle(0));
        owner.unwrap().endpoint.to_string()
    }

    pub fn slot(&self, key: &[u8]) -> Slot {
        let layout = &self.snapshot.layout;
        Slot::of(layout.hash.hash(layout.seed, key), layout.slots.bits())
    }

    /// The `number`-th test key whose slot has the replica set `list`.
    pub fn key_of(&self, list: &[u16], number: usize) -> Vec<u8> {
        let list: Vec<_> = list.iter().copied().map(Handle).collect();
        (0..)
            .map(|index| format!("key-{index}").into_bytes())
            .filter(|key| self.snapshot.layout.slots.list(self.slot(key)) == list)
            .nth(number)
            .unwrap()
    }

    /// Collects every tombstone of `slot` on n0, n1 and n2, once they have the same records.
    pub async fn collect_tombstones(&self, slot: Slot) {
        use annulus_agent::store::{Copy, RangeStore as _};

        let stores = [0, 1, 2].map(|handle| &self.node(handle).node.store);
        let last = || stores.map(|store| store.last_position(slot).unwrap());
        until("equal replicas", || last() == [last()[0]; 3]).await;
        for (store, floor) in stores.into_iter().zip(last()) {
            store.collect(Copy::Live, &[(slot, floor)]).unwrap();
        }
    }

    /// Whether the node's live replica has this value for the key.
    pub fn has(&self, handle: usize, key: &[u8], value: &[u8]) -> bool {
        let record = self.node(handle).node.store.get(self.slot(key), key);
        record
            .is_ok_and(|record| record.is_some_and(|record| record.value.as_deref() == Some(value)))
    }

    /// Waits until n0, n1 and n2 have this value. A write is acknowledged once two of them do, and
    /// [`Self::hand_over`] does not bring the new owner up to date.
    pub async fn until_all_have(&self, key: &[u8], value: &[u8]) {
        let replicated = || (0..3).all(|handle| self.has(handle, key, value));
        until("all replicas have the value", replicated).await;
    }

    /// Repeats a write that gets no quorum until n0 has stored it. One that times out may never arrive.
    pub async fn write_unacknowledged(&self, hasty: &KvClient, key: &[u8], value: Option<Bytes>) {
        let stored = || self.node(0).node.store.get(self.slot(key), key).unwrap();
        let writes = async {
            while stored().is_none_or(|record| record.value != value) {
                let write = hasty.write(key, value.clone(), WriteOptions::default());
                let error = write.await.unwrap_err();
                assert!(error.is_unknown(), "{error}");
            }
        };
        let written = tokio::time::timeout(Duration::from_secs(20), writes).await;
        written.expect("n0 never stored the write");
    }
}

fn node_id(handle: u16) -> NodeId {
    NodeId::new(format!("n{handle}")).unwrap()
}

/// Waits for a condition, at most 20 s.
pub(crate) async fn until(what: &str, condition: impl Fn() -> bool) {
    let waited = tokio::time::timeout(Duration::from_secs(20), async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    assert!(waited.await.is_ok(), "waited in vain: {what}");
}

/// A minimal watch server that sends only full snapshots.
struct Watched(watch::Receiver<Option<(Epoch, v1::SnapshotBytes)>>);

#[tonic::async_trait]
impl v1::watch_server::Watch for Watched {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchEvent, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let have = request.into_inner().have.map_or(0, |have| have.epoch);
        let events = WatchStream::new(self.0.clone()).filter_map(move |snapshot| {
            let (_, snapshot) = snapshot.filter(|(epoch, _)| epoch.0 > have)?;
            let event = Some(v1::watch_event::Event::Full(snapshot));
            Some(Ok(v1::WatchEvent {
                event,
                ..v1::WatchEvent::default()
            }))
        });
        Ok(Response::new(Box::pin(events)))
    }

    async fn report_applied(
        &self,
        _: Request<v1::ReportAppliedRequest>,
    ) -> Result<Response<v1::ReportAppliedResponse>, Status> {
        Ok(Response::new(v1::ReportAppliedResponse { fork: false }))
    }
}

async fn serve_watch(
    events: watch::Receiver<Option<(Epoch, v1::SnapshotBytes)>>,
) -> (Endpoint, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::new(listener.local_addr().unwrap().to_string()).unwrap();
    let service = v1::watch_server::WatchServer::new(Watched(events));
    let mut routes = tonic::service::RoutesBuilder::default();
    routes.add_service(service);
    (
        endpoint,
        serve::serve(
            routes,
            &Gate::default(),
            serve::nodelay(listener),
            CancellationToken::new(),
        ),
    )
}
