//! The source or the target of a copy fails partway through. The source is always the slot's owner,
//! because only the owner holds every acknowledged write. If the target cannot reach the owner, another
//! replica forwards its requests.

use annulus_kv::KvClient;
use annulus_ring::{NodeId, Snapshot};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan, Setup, json_u64},
    load::Plan,
    loaded_cluster::LoadedCluster,
    network::Network,
    wait::until,
};
use futures::{StreamExt, stream};

pub(crate) const RING: &str = "midcopy";
pub(crate) const SPARE: &str = "n4";
/// A copy rate, in bytes per second from each source, that makes the copy take several seconds.
const THROTTLE: u64 = 20_000;
const FILLED: usize = 300;
/// The size of each host's disk, in the test that uses namespaces.
const DISK_BYTES: u64 = 256 << 20;

/// Starts a ring with some data under load, and a spare node that copies at `throttle` bytes per second.
pub(crate) async fn start(nodes: &[(&str, &str)], throttle: u64) -> LoadedCluster {
    set_up(nodes, throttle, Setup::default()).await
}

async fn set_up(nodes: &[(&str, &str)], throttle: u64, setup: Setup) -> LoadedCluster {
    let mut cluster = Cluster::start_with(crate::BINARY, setup).await;
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), nodes)
        .await;
    cluster.add_node(&NodePlan {
        ring: RING,
        name: SPARE,
        zone: "z1",
        throttle: Some(throttle),
        ..NodePlan::default()
    });
    cluster.registered(RING, &[SPARE]).await;
    let kv = KvClient::new(cluster.client(RING).await);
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
    LoadedCluster::start(cluster, RING, 1, plan, 40).await
}

/// Starts the join and waits until some slots, but not all, are copied. Returns the change ID.
pub(crate) async fn start_join_and_copy_some(fixture: &LoadedCluster) -> u64 {
    let change = fixture.cluster.change("join", RING, SPARE).await;
    until(CHANGE_TIMEOUT, "some copies", || async {
        let show = fixture.cluster.show(RING).await;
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

pub(crate) async fn wait_until_blocked_on(fixture: &LoadedCluster, words: &[&str]) {
    until(
        CHANGE_TIMEOUT,
        format!("status to say {words:?}"),
        || async {
            let show = fixture.cluster.show(RING).await;
            let waits = show["transition"]["waiting_for"].to_string();
            if words.iter().all(|word| waits.contains(word)) {
                Ok(())
            } else {
                Err(show["transition"].to_string())
            }
        },
    )
    .await;
}

/// Whether the joining node is in any slot's read set, which it must not be before the switch.
pub(crate) async fn spare_serves(fixture: &LoadedCluster) -> bool {
    let snapshot = fixture.timeline.newest(&fixture.cluster).await;
    serves(&snapshot, SPARE)
}

pub(crate) async fn finish(mut fixture: LoadedCluster) {
    fixture.stop_load().await.read_back_and_check().await;
    let kv = KvClient::new(fixture.timeline.client().clone());
    for number in 0..FILLED {
        let key = format!("filled {number}");
        let found = kv.get(key.as_bytes()).await.expect("a read");
        assert_eq!(found.value.map(|value| value.len()), Some(2_000), "{key}");
    }
    fixture.check_and_stop().await;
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
async fn a_join_finishes_from_another_replica_when_its_copy_source_dies() {
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n5", "z2")];
    let mut fixture = start(&nodes, THROTTLE).await;
    let join = start_join_and_copy_some(&fixture).await;
    let owners = fixture.timeline.snapshot();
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
    let process = fixture.node("n2");
    process.kill().await;
    fixture
        .timeline
        .until(CHANGE_TIMEOUT, "other owners, and the switch", |snapshot| {
            let owns = |slot| snapshot.sets(slot).owner() == Some(handle);
            serves(snapshot, SPARE) && !snapshot.layout.slots.slots().any(owns)
        })
        .await;
    let remove = [
        "node", "remove", RING, "n2", "--dead", "--detach", "-o", "json",
    ];
    let removed = fixture.cluster.annulus(&remove).await.json();
    fixture.cluster.change_is(RING, join, "done").await;
    let removed = json_u64(&removed["change_id"]);
    fixture.cluster.change_is(RING, removed, "done").await;
    let after = fixture.timeline.newest(&fixture.cluster).await;
    for slot in after.layout.slots.slots() {
        let list = after.layout.slots.list(slot);
        assert!(list.len() == 3 && !list.contains(&handle), "slot {slot}");
    }
    finish(fixture).await;
}

/// The joining node restarts with its disk intact and resumes the copy. The leader dies at the same time, so
/// the node's last report and directive are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_join_resumes_after_the_joining_node_and_the_leader_restart() {
    let mut fixture = start(&[("n1", "z1"), ("n2", "z2"), ("n3", "z3")], THROTTLE).await;
    let join = start_join_and_copy_some(&fixture).await;
    let session = |snapshot: &Snapshot| snapshot.transition.as_ref().map(|running| running.id);
    let before = session(&fixture.timeline.snapshot());
    let process = fixture.node(SPARE);
    process.kill().await;
    wait_until_blocked_on(&fixture, &[SPARE, "not connected, last heartbeat"]).await;
    assert!(
        !spare_serves(&fixture).await,
        "active without a complete copy"
    );
    let leader = fixture.cluster.leader().await;
    fixture.cluster.servers[leader].kill().await;
    let process = fixture.node(SPARE);
    process.start();
    fixture.cluster.registered(RING, &[SPARE]).await;
    fixture.cluster.servers[leader].start();
    let now = fixture.timeline.newest(&fixture.cluster).await;
    assert_eq!(session(&now), before, "the same transition goes on");
    fixture.cluster.change_is(RING, join, "done").await;
    assert!(spare_serves(&fixture).await);
    finish(fixture).await;
}

/// The joining node loses its disk, so its earlier copy progress must not count. The status names it as the
/// cause of the stall. After an abort, the empty node joins as a new incarnation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn a_join_stalls_and_can_be_aborted_when_the_joining_node_loses_its_disk() {
    let mut fixture = start(&[("n1", "z1"), ("n2", "z2"), ("n3", "z3")], THROTTLE).await;
    let join = start_join_and_copy_some(&fixture).await;
    let before = fixture.timeline.snapshot();
    let node = fixture.cluster.nodes.get_mut(SPARE).expect("added");
    node.process.kill().await;
    std::fs::remove_dir_all(&node.data_dir).expect("its directory");
    node.process.start();
    wait_until_blocked_on(&fixture, &[SPARE, "not connected, last heartbeat"]).await;
    let process = &fixture.cluster.nodes[SPARE].process;
    until(CHANGE_TIMEOUT, "the empty disk to be refused", || async {
        match process.log().contains("this directory is new") {
            true => Ok(()),
            false => Err(process.tail()),
        }
    })
    .await;
    assert!(
        !spare_serves(&fixture).await,
        "active without a complete copy"
    );
    fixture
        .load
        .acknowledges(CHANGE_TIMEOUT, 40, "by everybody else", |_| true)
        .await;
    let id = join.to_string();
    let _ = fixture
        .cluster
        .annulus(&["change", "abort", RING, &id])
        .await
        .done();
    fixture.cluster.change_is(RING, join, "aborted").await;
    let after = fixture
        .timeline
        .until(CHANGE_TIMEOUT, "nothing moves", |one| {
            one.transition.is_none()
        })
        .await;
    assert_eq!(after.layout.slots, before.layout.slots, "ABORT-CLEAN");

    let node = fixture.cluster.nodes.get_mut(SPARE).expect("added");
    node.process.kill().await;
    node.process.start();
    fixture.cluster.registered(RING, &[SPARE]).await;
    let again = start_join_and_copy_some(&fixture).await;
    fixture.cluster.change_is(RING, again, "done").await;
    assert!(spare_serves(&fixture).await);
    finish(fixture).await;
}

/// The joining node and one owner are partitioned from each other, and all other connections work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): needs root"]
async fn a_joining_node_copies_through_another_replica_if_it_cannot_reach_the_owner() {
    let setup = Setup {
        network: Some(Network::new(DISK_BYTES)),
        ..Setup::default()
    };
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    let fixture = set_up(&nodes, THROTTLE, setup).await;
    // n4 takes over replicas from n1 in its own zone. The owners that it copies from include n2.
    fixture.cluster.network().cut_both(SPARE, "n2");
    let join = fixture.cluster.change("join", RING, SPARE).await;
    wait_until_blocked_on(&fixture, &["n4 cannot reach n2"]).await;
    fixture.cluster.change_is(RING, join, "done").await;
    assert!(spare_serves(&fixture).await);
    fixture.cluster.network().heal(SPARE, "n2");
    finish(fixture).await;
}
