//! One ring whose nodes use different storage engines.

use std::time::Duration;

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, RingPlan, STARTUP_TIMEOUT},
    load::Plan,
    loaded_cluster::LoadedCluster,
    wait::until,
};

const RING: &str = "mixed";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_ring_with_both_engines_loses_no_write_in_a_join_a_doubling_and_a_drain() {
    let mut cluster = Cluster::start_paced(crate::BINARY, Duration::from_millis(50)).await;
    let ring = RingPlan {
        slot_bits: 4,
        ..RingPlan::small(RING)
    };
    cluster.create_ring(ring).await;
    // The join copies to redb and the drain to fjall, each from owners with both engines.
    cluster.set_node_option("--engine", "fjall");
    cluster.add_nodes(RING, &[("n1", "z1"), ("n2", "z2")]).await;
    cluster.set_node_option("--engine", "redb");
    cluster.add_nodes(RING, &[("n3", "z3"), ("n4", "z1")]).await;
    let bootstrap = ["ring", "bootstrap", RING, "n1", "n2", "n3"];
    let _ = cluster.annulus(&bootstrap).await.done();
    cluster.adopted(RING).await;
    let plan = Plan {
        writers: 8,
        keys: 60,
        writes_per_s: 200,
        ..Plan::default()
    };
    let mut fixture = LoadedCluster::start(cluster, RING, 1, plan, 200).await;

    fixture.cluster.run_change("join", RING, "n4").await;
    // A doubling is refused while a handover that follows the join is running.
    let double = ["ring", "convert", RING, "--double"];
    until(CHANGE_TIMEOUT, "the doubling", || async {
        let ran = fixture.cluster.annulus(&double).await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
    fixture.wait_for_writes(50, "after the doubling").await;
    fixture.cluster.run_change("drain", RING, "n4").await;

    for (name, own, other) in [("n2", "fjall", "redb"), ("n3", "redb", "fjall")] {
        assert!(fixture.cluster.nodes[name].data_dir.join(own).is_dir());
        let node = fixture.node(name);
        assert!(node.stop().await.success());
        node.set_option("--engine", other);
        node.start();
        assert_eq!(node.ends(STARTUP_TIMEOUT).await.code(), Some(1));
        let log = node.log();
        let (_, error) = log.rsplit_once("failed:").expect("an error");
        assert!(error.contains(own) && error.contains(other), "{error}");
        node.set_option("--engine", own);
        node.start();
        assert!(!fixture.cluster.nodes[name].data_dir.join(other).exists());
        fixture.wait_for_writes(50, "after a restart").await;
    }

    fixture.stop_load().await.read_back_and_check().await;
    fixture.check_and_stop().await;
}
