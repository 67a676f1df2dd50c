//! Aborts and rollbacks under load: a join aborted at every step, a drain rolled back after the switch, a
//! replacement, a weight change and a pause.

use std::time::Duration;

use annulus_ring::{NodeId, Snapshot, Step};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan},
    load::Plan,
    loaded_cluster::LoadedCluster,
    probe::{Probe, Refusal},
};

const RING: &str = "undo";
/// The minimum duration of a step, long enough for the test to observe it and for writes to occur in it.
const EPOCH_INTERVAL: Duration = Duration::from_millis(400);

/// Starts three members and registers n4 and n5. The soak period lasts until the test ends it.
async fn start() -> LoadedCluster {
    let mut cluster = Cluster::start_paced(crate::BINARY, EPOCH_INTERVAL).await;
    cluster
        .create_ring(RingPlan {
            name: RING,
            slot_bits: 5,
            soak: "1h",
            grace: "1s",
        })
        .await;
    for (name, zone) in [
        ("n1", "z1"),
        ("n2", "z2"),
        ("n3", "z3"),
        ("n4", "z1"),
        ("n5", "z1"),
    ] {
        cluster.add_node(&NodePlan {
            ring: RING,
            name,
            zone,
            ..NodePlan::default()
        });
    }
    cluster
        .registered(RING, &["n1", "n2", "n3", "n4", "n5"])
        .await;
    let found = ["ring", "bootstrap", RING, "n1", "n2", "n3"];
    let _ = cluster.annulus(&found).await.done();
    cluster.adopted(RING).await;
    let plan = Plan {
        writers: 8,
        keys: 40,
        writes_per_s: 200,
        ..Plan::default()
    };
    LoadedCluster::start(cluster, RING, 2, plan, 200).await
}

/// Aborts a change and waits until no transition is running.
async fn abort(fixture: &LoadedCluster, change: u64) {
    let id = change.to_string();
    let _ = fixture
        .cluster
        .annulus(&["change", "abort", RING, &id])
        .await
        .done();
    fixture.cluster.change_is(RING, change, "aborted").await;
    wait_until_idle(fixture).await;
}

async fn wait_until_idle(fixture: &LoadedCluster) {
    fixture
        .timeline
        .until(CHANGE_TIMEOUT, "nothing moves", |snapshot| {
            snapshot.transition.is_none()
        })
        .await;
    fixture.cluster.adopted(RING).await;
}

async fn settle(fixture: &LoadedCluster) {
    let _ = fixture
        .cluster
        .annulus(&["change", "settle", RING])
        .await
        .done();
    wait_until_idle(fixture).await;
}

/// Waits for acknowledged writes at the current epoch or later.
async fn wait_for_current_writes(fixture: &LoadedCluster, when: &str) {
    let epoch = fixture.timeline.snapshot().epoch;
    fixture
        .load
        .acknowledges(CHANGE_TIMEOUT, 100, when, |ack| ack.epoch >= epoch)
        .await;
}

async fn finish(mut fixture: LoadedCluster) {
    let outcome = fixture.stop_load().await;
    assert_eq!(outcome.unknown, 0, "no write is left unknown");
    outcome.read_back_and_check().await;
    fixture.check_and_stop().await;
}

fn lists(snapshot: &Snapshot) -> Vec<Vec<u16>> {
    let slots = &snapshot.layout.slots;
    let sorted = |slot| {
        let mut list: Vec<u16> = slots.list(slot).iter().map(|handle| handle.0).collect();
        list.sort_unstable();
        list
    };
    slots.slots().map(sorted).collect()
}

/// Checks ABORT-CLEAN by aborting the same join at each step, including after the switch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn aborting_a_join_at_any_step_restores_the_replica_sets_and_loses_no_write() {
    let fixture = start().await;
    let before = fixture.timeline.newest(&fixture.cluster).await;
    let before = lists(&before);
    for step in [
        Step::Prepared,
        Step::Writing,
        Step::Copying,
        Step::CatchingUp,
        Step::Joint,
        Step::Switched,
    ] {
        let change = fixture.cluster.change("join", RING, "n4").await;
        fixture.timeline.at_step(CHANGE_TIMEOUT, step).await;
        if step == Step::Switched {
            wait_for_current_writes(&fixture, "while n4 serves").await;
        }
        abort(&fixture, change).await;
        let after = fixture.timeline.newest(&fixture.cluster).await;
        assert_eq!(lists(&after), before, "ABORT-CLEAN after {step}");
        wait_for_current_writes(&fixture, "after a join was withdrawn").await;
        // The node registers again as a new incarnation, and can then be joined again.
        fixture.cluster.registered(RING, &["n4"]).await;
    }

    // After the abort, n4 must reject reads from a client that still routes to it.
    let change = fixture.cluster.change("join", RING, "n4").await;
    let switched = fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Switched)
        .await;
    let n4 = NodeId::new("n4").expect("a name");
    let probe = Probe::of(&switched);
    abort(&fixture, change).await;
    let acks = fixture.load.acks_from(0);
    let on_n4 = acks.iter().find(|ack| {
        let handle = switched.member(&n4).expect("a member").handle;
        switched.sets(ack.slot).read_set().contains(&handle)
    });
    let ack = on_n4.expect("n4 served some key");
    let mode = annulus_kv::pb::ReadMode::Any;
    match probe.read(&n4, &switched, &ack.key, mode).await {
        Ok(answer) => {
            let refused = answer.found.expect_err("NO-EARLY-READ: n4 answered a read");
            assert!(
                matches!(
                    refused,
                    Refusal::Stale | Refusal::NotMember | Refusal::NotOwner
                ),
                "{refused:?}"
            );
        }
        Err(broken) => println!("n4 did not answer at all: {broken}"),
    }
    finish(fixture).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn drain_rollback_pause_replacement_and_weight_change_work_under_load() {
    let fixture = start().await;
    let cluster = &fixture.cluster;
    let join = cluster.change("join", RING, "n4").await;
    fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Switched)
        .await;
    settle(&fixture).await;
    cluster.change_is(RING, join, "done").await;

    // Abort a drain after its switch, the last step that can be rolled back.
    let before = fixture.timeline.newest(cluster).await;
    let before = lists(&before);
    let drain = cluster.change("drain", RING, "n4").await;
    fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Switched)
        .await;
    wait_for_current_writes(&fixture, "while n4 drains").await;
    abort(&fixture, drain).await;
    let after = fixture.timeline.newest(cluster).await;
    assert_eq!(lists(&after), before, "ABORT-CLEAN");
    let state = cluster.state_of(RING, "n4").await;
    assert_eq!(state.as_deref(), Some("active"), "draining -> active");

    // A paused ring accepts a change but does not start it, and the status shows the reason for the
    // pause.
    let _ = cluster
        .annulus(&["ring", "pause", RING, "--reason", "someone looks"])
        .await
        .done();
    let replace = cluster
        .annulus(&[
            "node", "replace", RING, "n4", "n5", "--detach", "-o", "json",
        ])
        .await
        .done();
    let replace = annulus_tests::cluster::json_u64(&replace.json()["change_id"]);
    wait_for_current_writes(&fixture, "while paused").await;
    let show = cluster.show(RING).await;
    assert_eq!(show["paused"], "someone looks");
    assert!(show["transition"].is_null(), "{show}");
    let status = cluster.annulus(&["status"]).await.done();
    assert!(status.stdout.contains("someone looks"), "{status:#?}");
    let _ = cluster.annulus(&["ring", "resume", RING]).await.done();

    // The replacement takes over exactly the slots of the node that it replaces.
    fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Switched)
        .await;
    settle(&fixture).await;
    cluster.change_is(RING, replace, "done").await;
    let after = fixture.timeline.newest(cluster).await;
    let holder = |name: &str| {
        after
            .member(&NodeId::new(name).expect("a name"))
            .map(|one| one.handle.0)
    };
    let n5 = holder("n5").expect("n5 is a member");
    let old = before
        .iter()
        .map(|list| {
            list.iter()
                .filter(|handle| ![0, 1, 2].contains(*handle))
                .count()
        })
        .collect::<Vec<_>>();
    let new = lists(&after)
        .iter()
        .map(|list| list.iter().filter(|handle| **handle == n5).count())
        .collect::<Vec<_>>();
    assert_eq!(old, new, "n5 holds just what n4 held");

    // A member with weight 0 holds no replicas.
    let weight = cluster
        .annulus(&["node", "weight", RING, "n5", "0", "--detach", "-o", "json"])
        .await
        .done();
    let weight = annulus_tests::cluster::json_u64(&weight.json()["change_id"]);
    fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Switched)
        .await;
    settle(&fixture).await;
    cluster.change_is(RING, weight, "done").await;
    let emptied = fixture.timeline.newest(cluster).await;
    assert!(
        lists(&emptied).iter().all(|list| !list.contains(&n5)),
        "n5 has weight 0 and holds ranges"
    );
    let refused = cluster.annulus(&["node", "weight", RING, "n1", "0"]).await;
    refused.refused(&["n1", "fewer than rf"]);
    finish(fixture).await;
}
