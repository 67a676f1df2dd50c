//! Processes that are killed or frozen without warning.

use std::time::Duration;

use annulus_tests::{cluster::CHANGE, wait::by_night};

use crate::scene::{Scene, lasts, owned};

/// Longer than the 15 s stream timeout and every request deadline. The nightly value also exceeds a
/// hold-down.
const FROZEN: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(150));

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_killed_without_a_word() {
    let mut scene = Scene::start().await;
    for round in 0..by_night(2, 20) {
        let name = ["n1", "n2", "n3", "n4"][round % 4];
        let leader = scene.cluster.leader().await;
        scene.node(name).kill().await;
        scene.cluster.servers[leader].kill().await;
        scene.note(&format!(
            "round {round}: {name} and leader s{} killed",
            leader + 1
        ));
        scene
            .goes_on(100, "without a data node and the leader")
            .await;
        scene.cluster.servers[leader].start();
        scene.node(name).start();
        scene.is_well().await;
    }
    scene.judge().await;
}

/// Freezes the leader and an owner. The owner resumes unaware that its slots have failed over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_frozen_for_longer_than_any_window() {
    let mut scene = Scene::start().await;
    let leader = scene.cluster.leader().await;
    assert!(owned(&scene.timeline.snapshot(), "n2") > 0);
    scene.cluster.servers[leader].pause();
    scene.node("n2").pause();
    lasts(by_night(FROZEN.0, FROZEN.1)).await;
    scene
        .timeline
        .until(CHANGE, "other owners of everything", |snapshot| {
            owned(snapshot, "n2") == 0
        })
        .await;
    scene.goes_on(100, "under the new owners").await;
    scene.node("n2").resume();
    scene.cluster.servers[leader].resume();
    scene.goes_on(200, "with those that slept").await;
    scene.is_well().await;
    scene.judge().await;
}
