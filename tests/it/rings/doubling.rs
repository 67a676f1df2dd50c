//! Doubles a ring's slot count under load. Writes pause briefly and none is lost.

use std::time::Duration;

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan},
    history::servers_agree,
    load::{Load, Plan},
    timeline::Timeline,
};

const RING: &str = "convert";
const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn doubling_the_slot_count_under_load_loses_no_write() {
    let mut cluster = Cluster::start_paced(crate::BINARY, Duration::from_millis(100)).await;
    cluster
        .create_ring(RingPlan {
            name: RING,
            slot_bits: 4,
            soak: "1s",
            grace: "1s",
        })
        .await;
    for (name, zone) in NODES {
        cluster.add_node(&NodePlan {
            ring: RING,
            name,
            zone,
            ..NodePlan::default()
        });
    }
    cluster.registered(RING, &["n1", "n2", "n3", "n4"]).await;
    let found = ["ring", "bootstrap", RING, "n1", "n2", "n3"];
    let _ = cluster.annulus(&found).await.done();
    cluster.adopted(RING).await;
    let timeline = Timeline::watch(&cluster, RING, 2).await;
    let plan = Plan {
        writers: 8,
        keys: 60,
        writes_per_s: 200,
        ..Plan::default()
    };
    let load = Load::start(cluster.client(RING).await, plan);
    load.acknowledges(CHANGE_TIMEOUT, 200, "before it", |_| true)
        .await;

    for bits in [5_u64, 6] {
        let done = cluster
            .annulus(&["ring", "convert", RING, "--double"])
            .await;
        let _ = done.done();
        let show = cluster.show(RING).await;
        assert_eq!(show["slot_bits"], bits, "{show}");
        let epoch = timeline
            .until(CHANGE_TIMEOUT, "the new table", |snapshot| {
                u64::from(snapshot.layout.slots.bits()) == bits
            })
            .await
            .epoch;
        load.acknowledges(CHANGE_TIMEOUT, 200, "under twice as many ranges", |ack| {
            ack.epoch >= epoch
        })
        .await;
    }

    // The split slots move like any others.
    let join = cluster.change("join", RING, "n4").await;
    cluster.change_is(RING, join, "done").await;
    load.acknowledges(CHANGE_TIMEOUT, 100, "after a join", |_| true)
        .await;

    let outcome = load.stop().await;
    println!("load: {}", outcome.figures());
    assert_eq!(outcome.unknown, 0, "no write is left unknown");
    outcome.read_back_and_check().await;
    timeline.check_history();
    servers_agree(&cluster.endpoints, RING).await;
    cluster.assert_no_panics();
    cluster.kill_servers().await;
}
