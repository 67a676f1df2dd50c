//! Joins and drains on a durable ring with one replica.

use std::time::Duration;

use annulus_ring::Step;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster},
    history::servers_agree,
    load::{Load, Plan},
    timeline::Timeline,
};

const RING: &str = "shards";

async fn start(mut cluster: Cluster, soak: &str) -> (Cluster, Load) {
    let create =
        format!("ring create {RING} --slot-bits 5 --rf 1 --w 1 --r 1 --soak {soak} --grace 1s");
    let _ = cluster
        .annulus(&Vec::from_iter(create.split(' ')))
        .await
        .done();
    cluster.bootstrap(RING, &[("n1", "z1"), ("n2", "z2")]).await;
    cluster.add_nodes(RING, &[("n3", "z3")]).await;
    let plan = Plan {
        writers: 8,
        writes_per_s: 200,
        ..Plan::default()
    };
    let load = Load::start(cluster.client(RING).await, plan);
    load.acknowledges(CHANGE_TIMEOUT, 200, "before it", |_| true)
        .await;
    (cluster, load)
}

/// Stops the load, runs the final checks and returns the number of writes with an unknown outcome.
async fn finish(mut cluster: Cluster, load: Load) -> u64 {
    load.acknowledges(CHANGE_TIMEOUT, 100, "after it", |_| true)
        .await;
    let outcome = load.stop().await;
    println!("load: {}", outcome.figures());
    outcome.read_back_and_check().await;
    servers_agree(&cluster.endpoints, RING).await;
    cluster.assert_no_panics();
    cluster.kill_servers().await;
    outcome.unknown
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_join_and_a_drain_lose_no_write() {
    let (mut cluster, load) = start(Cluster::start(crate::BINARY).await, "200ms").await;
    cluster.run_change("join", RING, "n3").await;
    cluster.run_change("drain", RING, "n1").await;
    cluster
        .nodes
        .get_mut("n1")
        .expect("a node")
        .process
        .kill()
        .await;
    assert_eq!(
        finish(cluster, load).await,
        0,
        "writes with an unknown outcome"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rollback_keeps_the_writes_since_the_switch() {
    let (mut cluster, load) = start(Cluster::start(crate::BINARY).await, "1h").await;
    let timeline = Timeline::watch(&cluster, RING, 1).await;
    let join = cluster.change("join", RING, "n3").await;
    let switched = timeline.at_step(CHANGE_TIMEOUT, Step::Switched).await.epoch;
    load.acknowledges(CHANGE_TIMEOUT, 200, "after the switch", |ack| {
        ack.version.reign >= switched
    })
    .await;
    let _ = cluster
        .annulus(&["change", "abort", RING, &join.to_string()])
        .await
        .done();
    cluster.change_is(RING, join, "aborted").await;
    timeline
        .until(CHANGE_TIMEOUT, "the rollback", |now| {
            now.transition.is_none()
        })
        .await;
    cluster
        .nodes
        .get_mut("n3")
        .expect("a node")
        .process
        .kill()
        .await;
    finish(cluster, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn killing_the_old_or_new_owner_while_slots_are_sealed_loses_no_write() {
    let cluster = Cluster::start_paced(crate::BINARY, Duration::from_millis(500)).await;
    let (mut cluster, load) = start(cluster, "200ms").await;
    let timeline = Timeline::watch(&cluster, RING, 1).await;
    for (kind, node) in [("join", "n3"), ("drain", "n1")] {
        let change = cluster.change(kind, RING, node).await;
        timeline.at_step(CHANGE_TIMEOUT, Step::Joint).await;
        let process = &mut cluster.nodes.get_mut(node).expect("a node").process;
        process.kill().await;
        process.start();
        cluster.change_is(RING, change, "done").await;
        timeline.newest(&cluster).await;
    }
    finish(cluster, load).await;
}
