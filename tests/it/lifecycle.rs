//! A join, a drain, a failover and a watch, without background load so that an unoptimized build keeps up.

use annulus_ring::NodeId;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, RingPlan},
    timeline::Timeline,
};

const RING: &str = "users";
const KEYS: usize = 12;

async fn kv(cluster: &Cluster, args: &[&str]) -> String {
    let args = [&["--timeout=60s", "kv"], args].concat();
    cluster.annulus(&args).await.done().stdout
}

async fn write_keys(cluster: &Cluster, value: &str) {
    for key in 0..KEYS {
        kv(cluster, &["put", RING, &key.to_string(), value]).await;
    }
}

async fn assert_keys(cluster: &Cluster, value: &str) {
    for key in 0..KEYS {
        assert_eq!(
            kv(cluster, &["get", RING, &key.to_string()]).await,
            value,
            "key {key}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_follow_a_join_a_drain_and_a_failover_and_every_key_survives() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), &nodes)
        .await;
    let timeline = Timeline::watch(&cluster, RING, 2).await;
    let owned_slots = |snapshot: &annulus_ring::Snapshot, node: &str| {
        let member = snapshot.member(&NodeId::new(node).expect("a name"));
        let handle = member.map(|member| member.handle);
        let slots = snapshot.layout.slots.slots();
        slots
            .filter(|slot| snapshot.sets(*slot).owner() == handle)
            .count()
    };
    write_keys(&cluster, "first").await;

    cluster.add_nodes(RING, &[("n4", "z1")]).await;
    cluster.run_change("join", RING, "n4").await;
    assert_eq!(
        cluster.state_of(RING, "n4").await.as_deref(),
        Some("active")
    );
    cluster.run_change("drain", RING, "n1").await;
    let drained = timeline.newest(&cluster).await;
    assert_eq!(owned_slots(&drained, "n1"), 0);
    // Primary rebalancing follows a change.
    timeline
        .until(CHANGE_TIMEOUT, "slots owned by n4", |snapshot| {
            owned_slots(snapshot, "n4") > 0
        })
        .await;
    assert_keys(&cluster, "first").await;

    write_keys(&cluster, "second").await;
    cluster
        .nodes
        .get_mut("n4")
        .expect("a node")
        .process
        .kill()
        .await;
    timeline
        .until(CHANGE_TIMEOUT, "a failover", |snapshot| {
            owned_slots(snapshot, "n4") == 0
        })
        .await;
    assert_keys(&cluster, "second").await;
    write_keys(&cluster, "third").await;

    timeline.compare_with(&cluster.endpoints, RING).await;
    assert_ne!(timeline.check_history(), 0);
    cluster.assert_no_panics();
}
