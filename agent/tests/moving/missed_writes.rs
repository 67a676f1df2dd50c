//! A `CacheStore` is purged of the slots whose writers may have left it out.
//!
//! Slot 0 is on [a, b] and slot 1 on [b, a]. Each store starts with one entry in each of its slots.

use std::{
    collections::BTreeSet,
    future::ready,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc,
    },
    time::Duration,
};

use annulus_agent::{
    AgentConfig, NodeServer, NodeView, Services, StoreError,
    cache::{CacheStore, Catalog, Entries},
};
use annulus_proto::v1;
use annulus_ring::{Endpoint, Epoch, Slot, Step, Weight};
use bytes::Bytes;

use crate::{OTHER, SLOT, cache::terms, leader::Leader, ring::eventually};

/// How long a held restore gives a purge to overtake it. A correct agent lets this time run out.
const OVERTAKE_TIME: Duration = Duration::from_millis(500);

/// A cache with one entry per slot, which outlives its agent.
#[derive(Default)]
struct Cache<const PURGES_ITSELF: bool = false> {
    catalog: Catalog,
    values: Arc<Mutex<[Option<Bytes>; 2]>>,
    /// The epoch that the guard had published at each purge.
    purged_at: Mutex<Vec<Epoch>>,
    fails_purges: AtomicBool,
    has_restored: AtomicBool,
    /// Holds the next restore until a purge drops the sender.
    held_restore: Mutex<Option<mpsc::Receiver<()>>>,
    release: Mutex<Option<mpsc::Sender<()>>>,
}

impl<const PURGES_ITSELF: bool> CacheStore for Cache<PURGES_ITSELF> {
    const PURGES_ITSELF: bool = PURGES_ITSELF;

    fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    fn scan(&self, _: &NodeView, slot: Slot) -> Result<Entries, StoreError> {
        let entry = self.get(slot).map(|value| Ok(("k".into(), value)));
        Ok(Box::new(entry.into_iter()))
    }

    fn restore(
        &self,
        _: &NodeView,
        slot: Slot,
        entries: Vec<(Bytes, Bytes)>,
    ) -> Result<(), StoreError> {
        let held = self.held_restore.lock().unwrap().take();
        if let Some(held) = held {
            let _released = held.recv_timeout(OVERTAKE_TIME);
        }
        for (_, value) in entries {
            self.values.lock().unwrap()[slot.index()].get_or_insert(value);
        }
        self.has_restored.store(true, SeqCst);
        Ok(())
    }

    fn purge(&self, _: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        let published = self.catalog.view().unwrap().epoch();
        self.purged_at.lock().unwrap().push(published);
        if self.fails_purges.load(SeqCst) {
            let (doing, source) = ("purge", "the test forbids it".into());
            return Err(StoreError::Backend { doing, source });
        }
        for slot in slots {
            self.values.lock().unwrap()[slot.index()] = None;
        }
        self.release.lock().unwrap().take();
        Ok(())
    }

    fn reset(&self, _: &NodeView, _: &BTreeSet<Slot>) -> Result<(), StoreError> {
        Ok(())
    }
}

impl<const PURGES_ITSELF: bool> Cache<PURGES_ITSELF> {
    fn get(&self, slot: Slot) -> Option<Bytes> {
        self.values.lock().unwrap()[slot.index()].clone()
    }

    fn set(&self, slot: Slot, value: &'static str) {
        self.values.lock().unwrap()[slot.index()] = Some(value.into());
    }

    fn fill(&self) {
        self.set(SLOT, "old");
        self.set(OTHER, "old");
    }

    fn filled_slots(&self) -> Vec<Slot> {
        let slots = [SLOT, OTHER].into_iter();
        slots.filter(|slot| self.get(*slot).is_some()).collect()
    }
}

struct Node<const PURGES_ITSELF: bool = false> {
    server: NodeServer,
    cache: Arc<Cache<PURGES_ITSELF>>,
}

impl<const PURGES_ITSELF: bool> Node<PURGES_ITSELF> {
    fn view(&self) -> Arc<NodeView> {
        self.server.agent().guard().view()
    }
}

struct Ring {
    leader: Arc<Leader>,
    control: Endpoint,
    dir: tempfile::TempDir,
}

impl Ring {
    async fn bootstrapped<const PURGES_ITSELF: bool>() -> (Self, [Node<PURGES_ITSELF>; 3]) {
        let (leader, control, _task) = Leader::start().await;
        let dir = tempfile::tempdir().unwrap();
        let ring = Self {
            leader,
            control,
            dir,
        };
        let a = ring.start("a", Cache::default()).await;
        let b = ring.start("b", Cache::default()).await;
        let g = ring.start("g", Cache::default()).await;
        let epoch = ring.leader.publish(|script| {
            script.members = vec!["a", "b", "g"];
            script.lists = vec![vec!["a", "b"], vec!["b", "a"]];
            script.reigns = vec![script.epoch; 2];
            script.terms = Some(terms(true, true));
        });
        ring.leader.adopted(&["a", "b", "g"], epoch).await;
        a.cache.fill();
        b.cache.fill();
        (ring, [a, b, g])
    }

    async fn start<const PURGES_ITSELF: bool>(
        &self,
        name: &str,
        cache: Cache<PURGES_ITSELF>,
    ) -> Node<PURGES_ITSELF> {
        let address = "127.0.0.1:0".parse().unwrap();
        let (listener, _, endpoint) = NodeServer::bind(address, None).await.unwrap();
        let advertised = (name.to_owned(), endpoint.to_string());
        self.leader.script().endpoints.extend([advertised]);
        let config = AgentConfig::new(
            self.dir.path().join(name),
            "r".parse().unwrap(),
            name.parse().unwrap(),
            endpoint,
            name.parse().unwrap(),
            Weight::new(1).unwrap(),
            vec![self.control.clone()],
        );
        let cache = Arc::new(cache);
        let server = NodeServer::start(config, Default::default(), cache.clone()).unwrap();
        cache.catalog.follow(server.agent().guard());
        server.serve(listener, Services::default(), || ready(Ok(())));
        Node { server, cache }
    }

    /// Restarts node a with its entries, and waits until it has a view.
    async fn restart(&self, a: Node) -> Node {
        a.server.shutdown().await;
        let cache = Cache {
            values: a.cache.values.clone(),
            ..Cache::default()
        };
        let a = self.start("a", cache).await;
        eventually("a has a view", || a.view().own.is_some()).await;
        a
    }

    /// Publishes an epoch in which exactly `down` are marked down, and waits for the acks of `nodes`.
    async fn mark(&self, down: &[&'static str], nodes: &[&str]) -> u64 {
        let epoch = self.leader.publish(|script| script.down = down.to_vec());
        self.leader.adopted(nodes, epoch).await;
        epoch
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_available_write_set_omits_down_nodes_except_the_owner() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    ring.mark(&["a"], &["a"]).await;
    let view = a.view();
    let available = |slot| {
        let peers = view.available_write_set(slot).into_iter();
        peers
            .map(|peer| peer.node_id.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(available(SLOT), ["a", "b"]);
    assert_eq!(available(OTHER), ["b"]);
    assert_eq!(view.write_set(OTHER).len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_down_node_is_purged_before_it_publishes_the_view_and_keeps_the_slots_that_it_owns() {
    let (ring, [a, b, _g]) = Ring::bootstrapped::<false>().await;
    let before = a.view().epoch();
    ring.mark(&["a"], &["a", "b"]).await;
    assert_eq!(a.cache.filled_slots(), [SLOT]);
    assert_eq!(*a.cache.purged_at.lock().unwrap(), [before]);
    assert_eq!(b.cache.filled_slots(), [SLOT, OTHER]);
    let reset = ring.leader.reported("a").store_reset.unwrap();
    assert!(reset.lost, "{reset:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_purged_again_when_it_is_marked_up_and_not_afterward() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    ring.mark(&["a"], &["a"]).await;
    // A write that was sent before the node was marked down arrives late.
    a.cache.fill();
    ring.mark(&[], &["a"]).await;
    assert_eq!(a.cache.filled_slots(), [SLOT]);

    a.cache.fill();
    ring.leader.freeze(&["a"]);
    ring.mark(&["b"], &["b"]).await;
    let newest = ring.mark(&[], &["b"]).await;
    ring.leader.thaw(&["a"]);
    ring.leader.adopted(&["a"], newest).await;
    assert_eq!(a.cache.filled_slots(), [SLOT, OTHER]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_failed_over_and_back_in_skipped_epochs_is_purged() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    ring.leader.freeze(&["a"]);
    ring.mark(&["a"], &["b"]).await;
    let epochs = [["b", "a"], ["a", "b"]].map(|replicas| {
        ring.leader.publish(|script| {
            script.lists[0] = replicas.to_vec();
            script.reigns[0] = script.epoch;
        })
    });
    ring.leader.thaw(&["a"]);
    ring.leader.adopted(&["a"], epochs[1]).await;
    assert_eq!(a.cache.filled_slots(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_purge_withholds_the_view_and_is_repeated_after_a_restart() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    let down = ring.mark(&["a"], &["a"]).await;
    a.cache.fill();
    a.cache.fails_purges.store(true, SeqCst);
    ring.mark(&[], &[]).await;
    let has_failed = |reported: &crate::leader::Reported| reported.problem.is_some();
    let reported = ring.leader.until("a", "the failure", has_failed).await;
    assert_eq!((reported.adopted, a.view().epoch().0), (down, down));

    let a = ring.restart(a).await;
    assert_eq!(a.cache.filled_slots(), [SLOT]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_within_one_epoch_purges_nothing() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    let a = ring.restart(a).await;
    assert_eq!(a.cache.filled_slots(), [SLOT, OTHER]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_learns_from_a_peer_that_it_is_down_is_purged_without_a_leader() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    ring.leader.freeze(&["a"]);
    let down = ring.mark(&["a"], &["b", "g"]).await;
    ring.leader.lead(false);
    eventually("a has the epoch", || a.view().epoch().0 == down).await;
    assert_eq!(a.cache.filled_slots(), [SLOT]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_began_while_the_node_was_down_cannot_undo_the_purge() {
    let (ring, [a, _b, g]) = Ring::bootstrapped::<false>().await;
    for step in [Step::Prepared, Step::Writing] {
        let epoch = ring.leader.step(1, step, &["a", "g"]);
        ring.leader.adopted(&["a", "b", "g"], epoch).await;
    }
    ring.mark(&["g"], &["a", "g"]).await;
    assert_eq!(ring.leader.reported("g").warm_up_loss, None);

    let (release, held) = mpsc::channel();
    *g.cache.held_restore.lock().unwrap() = Some(held);
    ring.leader.step(1, Step::Copying, &["a", "g"]);
    let is_restoring = || g.cache.held_restore.lock().unwrap().is_none();
    eventually("g restores the old value", is_restoring).await;
    *g.cache.release.lock().unwrap() = Some(release);
    a.cache.set(SLOT, "new");
    ring.mark(&[], &["g"]).await;

    eventually("the restore ends", || g.cache.has_restored.load(SeqCst)).await;
    assert_ne!(g.cache.get(SLOT), Some("old".into()));
    assert!(ring.leader.reported("g").warm_up_loss.unwrap().purged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_purges_itself_is_left_alone() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<true>().await;
    ring.mark(&["a"], &["a"]).await;
    ring.mark(&[], &["a"]).await;
    assert_eq!(a.cache.filled_slots(), [SLOT, OTHER]);
    assert_eq!(ring.leader.reported("a").store_reset, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_purges_replicated_slots_unless_it_keeps_the_entries() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    for (kept_generation, filled) in [(1, vec![SLOT, OTHER]), (0, vec![])] {
        let epoch = ring.leader.publish(|script| {
            script.generation += 1;
            script.kept_generation = kept_generation;
        });
        ring.leader.adopted(&["a"], epoch).await;
        assert_eq!(a.cache.filled_slots(), filled);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_a_slot_that_it_came_to_own_before_it_was_marked_down() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    ring.leader.freeze(&["a"]);
    ring.leader.publish(|script| {
        script.lists[1] = vec!["a", "b"];
        script.reigns[1] = script.epoch;
    });
    let down = ring.leader.publish(|script| {
        let (node_id, epoch) = ("a".to_owned(), script.epoch);
        script.down = vec!["a"];
        script.marked_down = vec![v1::MarkedDown { node_id, epoch }];
    });
    ring.leader.thaw(&["a"]);
    ring.leader.adopted(&["a"], down).await;
    assert_eq!(a.cache.filled_slots(), [SLOT, OTHER]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_replica_is_purged_only_if_its_move_was_rolled_back_while_it_was_down() {
    let (ring, [a, _b, _g]) = Ring::bootstrapped::<false>().await;
    let alone = ring.leader.publish(|script| {
        script.lists = vec![vec!["a"]; 2];
        script.reigns[1] = script.epoch;
    });
    ring.leader.adopted(&["a"], alone).await;
    for step in [Step::Prepared, Step::Writing, Step::Joint] {
        let epoch = ring.leader.step(1, step, &["g"]);
        ring.leader.adopted(&["a", "g"], epoch).await;
    }
    // The node misses the switch, after which g wrote without it, and the rollback.
    let epoch = ring.leader.publish(|script| {
        (script.transition, script.down) = (None, vec!["a"]);
        script.reigns[0] = script.epoch;
    });
    ring.leader.adopted(&["a"], epoch).await;
    assert_eq!(a.cache.filled_slots(), [OTHER]);
}
