//! Load in heartbeats and metrics.

use std::sync::{Arc, atomic::Ordering};

use annulus_agent::Intent;
use prometheus_client::{encoding::text, registry::Registry};

use crate::{
    OTHER, SLOT,
    leader::Leader,
    memory::MemoryStore,
    node::Node,
    placed,
    ring::{Ring, stamp},
    until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_admitted_client_requests_count_as_load() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let (leader, node) = (&ring.leader, ring.node("a"));
    let old = stamp(node);
    leader.adopted(&["a"], leader.publish(|_| {})).await;
    let (guard, now) = (&node.guard, stamp(node));
    for stamp in [old, now, now] {
        guard
            .admit(placed(SLOT), stamp, Intent::Write)
            .await
            .unwrap();
    }
    guard
        .admit(placed(OTHER), old, Intent::Write)
        .await
        .unwrap_err();
    guard
        .admit_internal(placed(OTHER), old, Intent::ReadAny)
        .await
        .unwrap();

    leader
        .until("a", "a hot range", |one| !one.load.hot_ranges.is_empty())
        .await;
    let load = leader.reported("a").load;
    assert_eq!(
        Vec::from_iter(load.hot_ranges.iter().map(|hot| hot.slot)),
        [SLOT.0]
    );

    let samples = leader.reported("a").slot_loads;
    assert!(samples.is_sorted_by(|one, next| one.sequence < next.sequence));
    let slots = samples.iter().flat_map(|sample| &sample.slots);
    assert!(slots.clone().all(|slot| *slot == SLOT.0));
    assert!(slots.count() > 0, "{samples:?}");

    let mut registry = Registry::default();
    node.agent.register_metrics(&mut registry);
    let has = |series: &str| {
        let mut page = String::new();
        text::encode(&mut page, &registry).unwrap();
        page.contains(&format!("\nannulus_agent_{series}"))
    };
    until("the counters", async || {
        has("requests_total 3\n") && has("stale_epoch_requests_total 2\n")
    })
    .await;
    assert!(has("snapshot_age_seconds "));
    assert!(has("adoption_duration_seconds_count ") && !has("adoption_duration_seconds_count 0"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_count_of_foreign_keys_is_repeated_before_the_next_sample() {
    let (leader, control, _task) = Leader::start().await;
    let store = Arc::<MemoryStore>::default();
    store.fails_count.store(true, Ordering::SeqCst);
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let _node = Node::start_on("a", &leader, &control, dir, store.clone(), None).await;
    let reported = leader.until("a", "the count", |one| one.load.foreign_keys == 7);
    assert!(!reported.await.load.foreign_keys_unknown);
    // Each sample counts and then reads the usage, so two counts in a row include a repeat.
    let counts = ["foreign_keys"; 2];
    until("the next sample", async || {
        store.measurements.lock().unwrap().len() >= 4
    })
    .await;
    assert_eq!(store.measurements.lock().unwrap()[2..4], counts);
}
