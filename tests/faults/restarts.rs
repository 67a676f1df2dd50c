//! Servers and data nodes restart one after another during a transition.

use std::collections::BTreeSet;

use annulus_ring::Step;
use annulus_tests::cluster::{CHANGE, RingPlan};

use crate::scene::{GUEST, NODES, RING, Scene};

/// Makes each transition step last long enough to kill the leader during it.
const PACED: &str = "[limits]\nepoch_interval_ms = 1000\n";
/// The joining node's copy rate in bytes per second per source, low enough that restarts interrupt the
/// copy.
const SLOWLY: u64 = 2_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_the_leader_is_killed_at_each_step_of_a_transition() {
    let mut scene = Scene::set_up(PACED, RingPlan::small(RING)).await;
    scene.guest().await;
    let mut killed_at = BTreeSet::new();
    for kind in ["join", "drain"] {
        let change = scene.cluster.change(kind, RING, GUEST).await;
        let begun = |snapshot: &annulus_ring::Snapshot| snapshot.transition.is_some();
        let mut now = scene
            .timeline
            .until(CHANGE, "the change to begin", begun)
            .await;
        let mut last = None;
        while let Some(step) = now.transition.as_ref().map(|running| running.step) {
            if last != Some(step) {
                last = Some(step);
                let leader = scene.cluster.leader().await;
                scene.cluster.servers[leader].kill().await;
                // Wait for a new leader first, because a server that restarts at once often wins the
                // election again.
                scene.cluster.leader().await;
                scene.cluster.servers[leader].start();
                killed_at.insert(step);
                scene.note(&format!(
                    "{kind}: leader s{} killed at step {step}",
                    leader + 1
                ));
            }
            let old = now.epoch;
            now = scene
                .timeline
                .until(CHANGE, "the next epoch", |snapshot| snapshot.epoch > old)
                .await;
        }
        scene.cluster.change_is(RING, change, "done").await;
    }
    let steps = Step::ALL
        .into_iter()
        .take_while(|step| *step <= Step::Switched);
    let missed: Vec<Step> = steps.filter(|step| !killed_at.contains(step)).collect();
    assert!(missed.is_empty(), "no leader was killed at {missed:?}");
    scene.judge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_everybody_is_restarted_in_turn_during_a_join() {
    // The soak keeps the join open even if the copy ends before the last restart.
    let plan = RingPlan {
        soak: "1h",
        ..RingPlan::small(RING)
    };
    let mut scene = Scene::set_up("", plan).await;
    scene.guest_that_copies(Some(SLOWLY)).await;
    let change = scene.cluster.change("join", RING, GUEST).await;
    scene.timeline.at_step(CHANGE, Step::Copying).await;
    for at in 0..3 {
        assert!(scene.cluster.servers[at].stop().await.success());
        scene.cluster.servers[at].start();
        scene.catches_up(at).await;
    }
    for (name, _) in NODES {
        assert!(scene.node(name).stop().await.success());
        scene.node(name).start();
        scene.cluster.registered(RING, &[name]).await;
        scene.goes_on(20, "after a restart").await;
    }
    let running = scene.timeline.snapshot().transition.is_some();
    assert!(running, "the join was over before everybody was restarted");
    scene.timeline.at_step(CHANGE, Step::Switched).await;
    let _ = scene
        .cluster
        .annulus(&["node", "settle", RING])
        .await
        .done();
    scene.cluster.change_is(RING, change, "done").await;
    scene.is_well().await;
    scene.judge().await;
}
