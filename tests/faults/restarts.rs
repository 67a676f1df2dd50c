//! Servers and data nodes restart one after another during a transition.

use std::collections::BTreeSet;

use annulus_ring::Step;
use annulus_tests::cluster::{CHANGE_TIMEOUT, RingPlan};

use crate::setup::{self, NODES, RING, SPARE};

/// Makes each transition step last long enough to kill the leader during it.
const PACED: &str = "[limits]\nepoch_interval_ms = 1000\n";
/// The joining node's copy rate in bytes per second per source, low enough that restarts interrupt the
/// copy.
const COPY_RATE: u64 = 2_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): needs root"]
async fn smoke_a_transition_finishes_although_the_leader_is_killed_at_each_step() {
    let mut fixture = setup::start_with(PACED, RingPlan::small(RING)).await;
    fixture.add_spare(SPARE, "z2", None).await;
    let mut killed_at = BTreeSet::new();
    for kind in ["join", "drain"] {
        let change = fixture.cluster.change(kind, RING, SPARE).await;
        let begun = |snapshot: &annulus_ring::Snapshot| snapshot.transition.is_some();
        let mut now = fixture
            .timeline
            .until(CHANGE_TIMEOUT, "the change to begin", begun)
            .await;
        let mut last = None;
        while let Some(step) = now.transition.as_ref().map(|running| running.step) {
            // An election can outlast the next step. The drain therefore leaves the leader alone until it
            // has reached the steps that the join missed.
            let is_missed = |later: &Step| {
                (step..=Step::Switched).contains(later) && !killed_at.contains(later)
            };
            let waits = killed_at.contains(&step) && Step::ALL.iter().any(is_missed);
            if last != Some(step) && !waits {
                last = Some(step);
                let leader = fixture.cluster.leader().await;
                fixture.cluster.servers[leader].kill().await;
                // Wait for a new leader first, because a server that restarts at once often wins the
                // election again.
                fixture.cluster.leader().await;
                fixture.cluster.servers[leader].start();
                killed_at.insert(step);
                fixture.note(&format!(
                    "{kind}: leader s{} killed at step {step}",
                    leader + 1
                ));
            }
            let old = now.epoch;
            now = fixture
                .timeline
                .until(CHANGE_TIMEOUT, "the next epoch", |snapshot| {
                    snapshot.epoch > old
                })
                .await;
        }
        fixture.cluster.change_is(RING, change, "done").await;
    }
    let steps = Step::ALL
        .into_iter()
        .take_while(|step| *step <= Step::Switched);
    let missed: Vec<Step> = steps.filter(|step| !killed_at.contains(step)).collect();
    assert!(missed.is_empty(), "no leader was killed at {missed:?}");
    setup::finish(fixture).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv): needs root"]
async fn smoke_a_join_survives_a_rolling_restart_of_all_servers_and_nodes() {
    // The soak keeps the join open even if the copy ends before the last restart.
    let plan = RingPlan {
        soak: "1h",
        ..RingPlan::small(RING)
    };
    let mut fixture = setup::start_with("", plan).await;
    fixture.add_spare(SPARE, "z2", Some(COPY_RATE)).await;
    let change = fixture.cluster.change("join", RING, SPARE).await;
    fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Copying)
        .await;
    for at in 0..3 {
        assert!(fixture.cluster.servers[at].stop().await.success());
        fixture.cluster.servers[at].start();
        fixture.wait_for_catch_up(at).await;
    }
    for (name, _) in NODES {
        assert!(fixture.node(name).stop().await.success());
        fixture.node(name).start();
        fixture.cluster.registered(RING, &[name]).await;
        fixture.wait_for_writes(20, "after a restart").await;
    }
    let running = fixture.timeline.snapshot().transition.is_some();
    assert!(running, "the join was over before everybody was restarted");
    fixture
        .timeline
        .at_step(CHANGE_TIMEOUT, Step::Switched)
        .await;
    let _ = fixture
        .cluster
        .annulus(&["change", "settle", RING])
        .await
        .done();
    fixture.cluster.change_is(RING, change, "done").await;
    fixture.wait_until_healthy().await;
    setup::finish(fixture).await;
}
