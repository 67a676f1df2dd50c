//! The source or the target of a copy fails partway through. The source is always the slot's owner,
//! because only the owner holds every acknowledged write. If the target cannot reach the owner, another
//! replica forwards its requests.

use annulus_kv::KvClient;
use annulus_ring::{NodeId, Snapshot};
use annulus_tests::{
    cluster::{CHANGE, Cluster, NodePlan, RingPlan, Setup, wide},
    history::servers_agree,
    load::{Load, Plan},
    network::Network,
    timeline::Timeline,
    wait::until,
};
use futures::{StreamExt, stream};

pub(crate) const RING: &str = "midcopy";
pub(crate) const GUEST: &str = "n4";
/// A copy rate, in bytes per second from each source, that makes the copy take several seconds.
const THROTTLE: u64 = 20_000;
const FILLED: usize = 300;
/// The size of each host's disk, in the test that uses namespaces.
const DISK_BYTES: u64 = 96 << 20;

/// A ring with some data, and a guest that copies slowly.
pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) timeline: Timeline,
    pub(crate) load: Load,
    kv: KvClient,
}

impl Scene {
    pub(crate) async fn start(nodes: &[(&str, &str)], throttle: u64) -> Self {
        Self::set_up(nodes, throttle, Setup::default()).await
    }

    async fn set_up(nodes: &[(&str, &str)], throttle: u64, setup: Setup) -> Self {
        let mut cluster = Cluster::start_with(crate::BINARY, setup).await;
        cluster.founded_ring(RingPlan::small(RING), nodes).await;
        cluster.add_node(&NodePlan {
            ring: RING,
            name: GUEST,
            zone: "z1",
            throttle: Some(throttle),
            ..NodePlan::default()
        });
        cluster.registered(RING, &[GUEST]).await;
        let timeline = Timeline::watch(&cluster, RING, 1).await;
        let client = cluster.client(RING).await;
        let kv = KvClient::new(client.clone());
        stream::iter(0..FILLED)
            .for_each_concurrent(16, |number| {
                let kv = kv.clone();
                async move {
                    let key = format!("filled {number}");
                    let _ = kv
                        .put(key.as_bytes(), vec![b'x'; 2_000])
                        .await
                        .expect("a write");
                }
            })
            .await;
        let plan = Plan {
            writers: 4,
            keys: 20,
            writes_per_s: 40,
            ..Plan::default()
        };
        let load = Load::start(client, plan);
        load.acknowledges(CHANGE, 40, "before anything moves", |_| true)
            .await;
        Self {
            cluster,
            timeline,
            load,
            kv,
        }
    }

    /// Starts the join and waits until some slots, but not all, are copied. Returns the change ID.
    pub(crate) async fn half_copied(&self) -> u64 {
        let change = self.cluster.change("join", RING, GUEST).await;
        until(CHANGE, "some copies", || async {
            let show = self.cluster.show(RING).await;
            let number = |what: &str| show["transition"][what].as_u64().unwrap_or_default();
            let (copied, copies) = (number("copied"), number("copies"));
            assert!(copied == 0 || copied < copies, "too fast: {show}");
            if copied >= 2 {
                Ok(())
            } else {
                Err(show["transition"].to_string())
            }
        })
        .await;
        change
    }

    pub(crate) async fn waits_for(&self, words: &[&str]) {
        until(CHANGE, format!("status to say {words:?}"), || async {
            let show = self.cluster.show(RING).await;
            let waits = show["transition"]["waiting_for"].to_string();
            if words.iter().all(|word| waits.contains(word)) {
                Ok(())
            } else {
                Err(show["transition"].to_string())
            }
        })
        .await;
    }

    /// Whether the joining node is in any slot's read set, which it must not be before the switch.
    pub(crate) async fn guest_serves(&self) -> bool {
        let snapshot = self.timeline.newest(&self.cluster).await;
        serves(&snapshot, GUEST)
    }

    pub(crate) async fn end(mut self) {
        let outcome = self.load.stop().await;
        println!("load: {}", outcome.figures());
        outcome.read_everything_back().await;
        for number in 0..FILLED {
            let key = format!("filled {number}");
            let found = self.kv.get(key.as_bytes()).await.expect("a read");
            assert_eq!(found.value.map(|value| value.len()), Some(2_000), "{key}");
        }
        self.timeline.rose();
        servers_agree(&self.cluster.endpoints, RING).await;
        self.cluster.nobody_panicked();
        self.cluster.kill_servers().await;
    }
}

fn serves(snapshot: &Snapshot, node: &str) -> bool {
    let Some(member) = snapshot.member(&NodeId::new(node).expect("a name")) else {
        return false;
    };
    let mut slots = snapshot.layout.slots.slots();
    slots.any(|slot| snapshot.sets(slot).read_set().contains(&member.handle))
}

/// The owner of some moving slots dies permanently. Another complete replica becomes their owner and copy
/// source, and the operator then removes the dead node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn c51_a_source_that_dies_for_good_is_replaced_and_the_join_ends() {
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n5", "z2")];
    let mut scene = Scene::start(&nodes, THROTTLE).await;
    let join = scene.half_copied().await;
    let owners = scene.timeline.snapshot();
    let dead = NodeId::new("n2").expect("a name");
    let handle = owners.member(&dead).expect("a member").handle;
    let transition = owners.transition.as_ref().expect("it copies");
    assert!(
        transition
            .target
            .iter()
            .any(|moved| owners.sets(moved.slot).owner() == Some(handle)),
        "n2 is the source of some copy"
    );
    let process = &mut scene.cluster.nodes.get_mut("n2").expect("added").process;
    process.kill().await;
    scene
        .timeline
        .until(CHANGE, "other owners, and the switch", |snapshot| {
            let owns = |slot| snapshot.sets(slot).owner() == Some(handle);
            serves(snapshot, GUEST) && !snapshot.layout.slots.slots().any(owns)
        })
        .await;
    let remove = [
        "node", "remove", RING, "n2", "--dead", "--detach", "-o", "json",
    ];
    let removed = scene.cluster.annulus(&remove).await.json();
    scene.cluster.change_is(RING, join, "done").await;
    let removed = wide(&removed["change_id"]);
    scene.cluster.change_is(RING, removed, "done").await;
    let after = scene.timeline.newest(&scene.cluster).await;
    for slot in after.layout.slots.slots() {
        let list = after.layout.slots.list(slot);
        assert!(list.len() == 3 && !list.contains(&handle), "slot {slot}");
    }
    scene.end().await;
}

/// The target restarts with its disk intact and resumes the copy. The leader dies at the same time, so
/// the target's last report and directive are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn c51_a_target_that_restarts_goes_on_also_under_another_leader() {
    let mut scene = Scene::start(&[("n1", "z1"), ("n2", "z2"), ("n3", "z3")], THROTTLE).await;
    let join = scene.half_copied().await;
    let session = |snapshot: &Snapshot| snapshot.transition.as_ref().map(|running| running.id);
    let before = session(&scene.timeline.snapshot());
    let process = &mut scene.cluster.nodes.get_mut(GUEST).expect("added").process;
    process.kill().await;
    scene
        .waits_for(&[GUEST, "not connected, last heartbeat"])
        .await;
    assert!(
        !scene.guest_serves().await,
        "active without a complete copy"
    );
    let leader = scene.cluster.leader().await;
    scene.cluster.servers[leader].kill().await;
    let process = &mut scene.cluster.nodes.get_mut(GUEST).expect("added").process;
    process.start();
    scene.cluster.registered(RING, &[GUEST]).await;
    scene.cluster.servers[leader].start();
    let now = scene.timeline.newest(&scene.cluster).await;
    assert_eq!(session(&now), before, "the same transition goes on");
    scene.cluster.change_is(RING, join, "done").await;
    assert!(scene.guest_serves().await);
    scene.end().await;
}

/// The target loses its disk, so its earlier copy progress must not count. The status names it as the
/// cause of the stall. After an abort, the empty node joins as a new incarnation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn c51_a_target_that_lost_its_disk_is_not_believed_and_its_join_is_withdrawn() {
    let mut scene = Scene::start(&[("n1", "z1"), ("n2", "z2"), ("n3", "z3")], THROTTLE).await;
    let join = scene.half_copied().await;
    let before = scene.timeline.snapshot();
    let node = scene.cluster.nodes.get_mut(GUEST).expect("added");
    node.process.kill().await;
    std::fs::remove_dir_all(&node.data_dir).expect("its directory");
    node.process.start();
    scene
        .waits_for(&[GUEST, "not connected, last heartbeat"])
        .await;
    let process = &scene.cluster.nodes[GUEST].process;
    until(CHANGE, "the empty disk to be refused", || async {
        match process.log().contains("this directory is new") {
            true => Ok(()),
            false => Err(process.tail()),
        }
    })
    .await;
    assert!(
        !scene.guest_serves().await,
        "active without a complete copy"
    );
    scene
        .load
        .acknowledges(CHANGE, 40, "by everybody else", |_| true)
        .await;
    let id = join.to_string();
    let _ = scene
        .cluster
        .annulus(&["node", "abort", RING, &id])
        .await
        .done();
    scene.cluster.change_is(RING, join, "aborted").await;
    let after = scene
        .timeline
        .until(CHANGE, "nothing moves", |one| one.transition.is_none())
        .await;
    assert_eq!(after.layout.slots, before.layout.slots, "ABORT-CLEAN");

    let node = scene.cluster.nodes.get_mut(GUEST).expect("added");
    node.process.kill().await;
    node.process.start();
    scene.cluster.registered(RING, &[GUEST]).await;
    let again = scene.half_copied().await;
    scene.cluster.change_is(RING, again, "done").await;
    assert!(scene.guest_serves().await);
    scene.end().await;
}

/// The target and one owner are partitioned from each other, and all other links work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn c51_an_owner_that_the_target_cannot_reach_is_asked_through_another_member() {
    let setup = Setup {
        network: Some(Network::new(DISK_BYTES)),
        ..Setup::default()
    };
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    let scene = Scene::set_up(&nodes, THROTTLE, setup).await;
    // n4 takes over replicas from n1 in its own zone. The owners that it copies from include n2.
    scene.cluster.network().cut_both(GUEST, "n2");
    let join = scene.cluster.change("join", RING, GUEST).await;
    scene.waits_for(&["n4 cannot reach n2"]).await;
    scene.cluster.change_is(RING, join, "done").await;
    assert!(scene.guest_serves().await);
    scene.cluster.network().mend(GUEST, "n2");
    scene.end().await;
}
