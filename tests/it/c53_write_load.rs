//! A join under a sustained write load. Replicated writes bypass the throttle, so writers can outpace
//! only the bulk copy. The join then stays in its copy step and reports what it waits for.
//! `agent/tests/moving/` covers a replica that falls behind after its copy, and a slot whose copy always
//! fails.

use annulus_ring::Step;
use annulus_tests::{cluster::CHANGE, timeline::Meaning};

use crate::c51_dead_in_mid_copy::{GUEST, RING, Scene};

/// A copy rate, in bytes per second from each source, that is far below the write rate.
const TRICKLE: u64 = 500;
const EASED: u64 = 1_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c53_a_copy_that_is_outrun_waits_by_name_and_ends_by_itself_when_it_is_eased() {
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    let mut scene = Scene::start(&nodes, TRICKLE).await;
    let join = scene.cluster.change("join", RING, GUEST).await;
    let copying = scene.timeline.at_step(CHANGE, Step::Copying).await;
    for _ in 0..3 {
        scene
            .load
            .acknowledges(CHANGE, 100, "while it copies", |_| true)
            .await;
        scene.waits_for(&[GUEST, "to copy", "slot(s)"]).await;
        let now = scene.timeline.snapshot();
        let step = now.transition.as_ref().map(|running| running.step);
        assert_eq!(step, Some(Step::Copying), "neither forth nor back");
        assert!(
            !scene.guest_serves().await,
            "active without a complete copy"
        );
    }

    // Raise the throttle. The join must finish without another request from the operator.
    let process = &mut scene.cluster.nodes.get_mut(GUEST).expect("added").process;
    process.kill().await;
    process.set_option("--throttle", &EASED.to_string());
    process.start();
    scene.cluster.change_is(RING, join, "done").await;
    assert!(scene.guest_serves().await);
    let meaning = Meaning::read(&scene.cluster.endpoints[0], RING).await;
    let steps: Vec<u8> = meaning
        .snapshots()
        .filter(|one| one.epoch >= copying.epoch)
        .filter_map(|one| one.transition.as_ref())
        .map(|running| running.step.number())
        .collect();
    assert!(steps.is_sorted(), "flip-flop: {steps:?}");
    scene.end().await;
}
