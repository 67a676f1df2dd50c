//! A switch in which the incoming replica and one remaining replica are slow. Writes that only the old
//! replica set (O) acknowledged must reach the incoming replica before reads move to the new set (N). The
//! joint step ensures this.
//!
//! ```text
//!   O = [n3, n2 slow, n1]     a write is acknowledged by n3 and n1
//!   N = [n3, n2 slow, n4 slow]     so at the switch n3 alone would hold it
//! ```

use std::time::Duration;

use annulus_ring::{NodeId, Step};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan},
    load::{Load, Plan, newest},
    probe::{self, Probe},
    timeline::{Timeline, moves},
};

const RING: &str = "switch";
/// A slow node's delay in applying replicated writes. It exceeds the steps around the switch, so that
/// writes cannot arrive merely because time passed.
const SLOW_MS: u64 = 3_000;
/// The minimum duration of a step. It is far below `SLOW_MS`, so a write that a premature switch skipped
/// is still missing when it is probed.
const EPOCH_INTERVAL: Duration = Duration::from_millis(400);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_switch_waits_until_the_new_replica_set_has_every_acknowledged_write() {
    let mut cluster = Cluster::start_paced(crate::BINARY, EPOCH_INTERVAL).await;
    cluster
        .create_ring(RingPlan {
            name: RING,
            slot_bits: 6,
            soak: "1s",
            grace: "1s",
        })
        .await;
    for (name, zone, slow) in [
        ("n1", "z1", false),
        ("n2", "z2", true),
        ("n3", "z3", false),
        ("n4", "z1", true),
    ] {
        let replicate_delay_ms = slow.then_some(SLOW_MS);
        cluster.add_node(&NodePlan {
            ring: RING,
            name,
            zone,
            replicate_delay_ms,
            ..NodePlan::default()
        });
    }
    cluster.registered(RING, &["n1", "n2", "n3", "n4"]).await;
    let _ = cluster
        .annulus(&["ring", "bootstrap", RING, "n1", "n2", "n3"])
        .await
        .done();
    cluster.adopted(RING).await;

    let timeline = Timeline::watch(&cluster, RING, 1).await;
    let plan = Plan {
        writers: 32,
        keys: 20,
        writes_per_s: 600,
        ..Plan::default()
    };
    let load = Load::start(cluster.client(RING).await, plan);
    load.acknowledges(CHANGE_TIMEOUT, 1_000, "before anything moves", |_| true)
        .await;

    let change = cluster.change("join", RING, "n4").await;
    let joint = timeline.at_step(CHANGE_TIMEOUT, Step::Joint).await;
    let mut in_joint = load.ack_count();
    let switched = timeline.at_step(CHANGE_TIMEOUT, Step::Switched).await;
    in_joint = load.ack_count() - in_joint;

    let n3 = switched
        .member(&NodeId::new("n3").expect("a name"))
        .expect("a member")
        .handle;
    let mut acks = load.acks_from(0);
    acks.retain(|ack| moves(&switched, ack.slot) && switched.sets(ack.slot).owner() == Some(n3));
    let mut acks = newest(&acks);
    acks.reverse();
    let young = acks.iter().filter(|ack| ack.epoch >= joint.epoch).count();
    let probed = acks.len();
    assert!(probed > 0, "n3 owns moving ranges");
    let short = Probe::of(&switched).under_replicated(&switched, acks).await;
    assert!(
        short.is_empty(),
        "NO-LOST-WRITE: after the switch an exact read by r of N could miss a write; of {probed}, {}",
        probe::show(&short)
    );
    println!(
        "{probed} acknowledged writes held by w of N; {in_joint} acknowledged in step 6, {young} of them probed"
    );

    cluster.change_is(RING, change, "done").await;
    let outcome = load.stop().await;
    println!("load: {}", outcome.figures());
    outcome.read_back_and_check().await;
    cluster.assert_no_panics();
}
