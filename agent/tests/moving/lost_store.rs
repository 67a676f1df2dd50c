//! A node that has lost its store, but not its agent directory, is refilled from the owners.

use std::sync::Arc;

use annulus_agent::{Copy, Intent, RangeStore};
use annulus_ring::Step;

use crate::{
    OTHER, SLOT,
    node::{Closed, Node, live},
    ring::{Ring, eventually, stamp},
    scrub::reports,
    single_replica::marks_contain,
};

async fn filled() -> Ring {
    let ring = Ring::of_three().await;
    for (owner, slot) in [("a", SLOT), ("b", OTHER)] {
        ring.nodes.write(owner, slot, "k", Some("x")).await.unwrap();
    }
    ring
}

pub async fn close(ring: &mut Ring, name: &str) -> Closed {
    let at = ring.nodes.0.iter().position(|node| node.name == name);
    let node = Arc::into_inner(ring.nodes.0.remove(at.unwrap()));
    node.unwrap().close().await
}

/// Starts the node, and waits until it has acknowledged a new epoch.
pub async fn start(ring: &mut Ring, closed: Closed) {
    let node = Node::start_again(closed, &ring.leader, &ring.control);
    let epoch = ring.leader.publish(|_| {});
    ring.leader.adopted(&[node.name], epoch).await;
    ring.nodes.0.push(Arc::new(node));
}

async fn lose_store(ring: &mut Ring, name: &str) {
    let closed = close(ring, name).await;
    closed.store.forget_everything();
    start(ring, closed).await;
}

fn has_replica(node: &Node, slot: annulus_ring::Slot) -> bool {
    node.store.copies().contains(&(slot, Copy::Live))
}

async fn is_refilled(node: &Node, slot: annulus_ring::Slot) {
    eventually("a trusted replica", || {
        has_replica(node, slot) && node.guard.is_trusted(slot)
    })
    .await;
    assert!(live(node, slot).keys().eq(["k"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_replica_is_refilled_at_once_and_an_owned_one_after_its_failover() {
    let mut ring = filled().await;
    lose_store(&mut ring, "a").await;
    is_refilled(ring.node("a"), OTHER).await;
    assert!(!has_replica(ring.node("a"), SLOT));
    ring.fail_over(1, "b", "c").await;
    is_refilled(ring.node("a"), SLOT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_replica_is_not_served_after_a_restart_until_it_is_refilled() {
    let mut ring = filled().await;
    let owner = close(&mut ring, "a").await;
    lose_store(&mut ring, "c").await;
    eventually("an empty replica", || has_replica(ring.node("c"), SLOT)).await;
    let closed = close(&mut ring, "c").await;
    start(&mut ring, closed).await;
    let node = ring.node("c");
    let read = node
        .guard
        .admit(crate::placed(SLOT), stamp(node), Intent::ReadAny)
        .await;
    assert_eq!(read.unwrap_err().kind(), "no_copy");
    start(&mut ring, owner).await;
    is_refilled(ring.node("c"), SLOT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_accepted_owner_does_not_start_empty_beside_another_replica() {
    let mut ring = filled().await;
    lose_store(&mut ring, "a").await;
    let file = ring.node("a").dir.path().join("accept-old-data");
    // The second file is taken only after the first has had its effect.
    for _ in 0..2 {
        std::fs::write(&file, "").unwrap();
        eventually("the file to be taken", || !file.exists()).await;
    }
    assert!(!has_replica(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_without_its_replica_acknowledges_the_joint_step_but_reports_no_position() {
    let mut ring = filled().await;
    ring.advance_to(1, "g", Step::Verified).await;
    lose_store(&mut ring, "a").await;
    ring.enter(1, "g", Step::Joint).await;
    let reported = ring.leader.reported("a").slots;
    assert!(reported.values().all(|slot| slot.joint.is_none()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_of_the_store_is_not_served_until_it_is_repaired() {
    let mut ring = filled().await;
    let old = ring.node("c").store.image();
    ring.nodes.write("a", SLOT, "k", Some("y")).await.unwrap();
    let latest = ring.node("a").store.last_position(SLOT).unwrap();
    let entry = serde_json::to_string(&(SLOT, latest)).unwrap();
    let marks = ring.node("c").dir.path().join("marks");
    eventually("the position to be saved", || {
        String::from_utf8_lossy(&std::fs::read(&marks).unwrap_or_default()).contains(&entry)
    })
    .await;
    let owner = close(&mut ring, "a").await;
    let closed = close(&mut ring, "c").await;
    start(&mut ring, closed).await;
    eventually("trust in the current store", || {
        ring.node("c").guard.is_trusted(SLOT)
    })
    .await;

    let mut closed = close(&mut ring, "c").await;
    closed.store = Arc::new(old);
    start(&mut ring, closed).await;
    is_refilled(ring.node("c"), OTHER).await;
    assert!(!ring.node("c").guard.is_trusted(SLOT));
    start(&mut ring, owner).await;
    is_refilled(ring.node("c"), SLOT).await;
    assert_eq!(live(ring.node("c"), SLOT), live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_rebuilt_does_not_trust_what_its_store_holds() {
    let mut ring = filled().await;
    let closed = close(&mut ring, "a").await;
    ring.leader.script().rebuilds = true;
    start(&mut ring, closed).await;
    ring.leader.script().rebuilds = false;
    is_refilled(ring.node("a"), OTHER).await;
    assert!(!ring.node("a").guard.is_trusted(SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_files_that_are_put_back_after_a_failover_are_recognized() {
    let mut ring = filled().await;
    let old = ring.node("a").store.image();
    let latest = ring.nodes.write("a", SLOT, "k", Some("y")).await.unwrap();
    let entry = serde_json::to_string(&(SLOT, latest)).unwrap();
    eventually("the position", || marks_contain(ring.node("a"), &entry)).await;
    lose_store(&mut ring, "a").await;
    is_refilled(ring.node("a"), OTHER).await;
    ring.fail_over(1, "b", "c").await;
    is_refilled(ring.node("a"), SLOT).await;

    let mut closed = close(&mut ring, "a").await;
    // Keep the replica from being repaired.
    old.break_slot(Some(SLOT));
    closed.store = Arc::new(old);
    start(&mut ring, closed).await;
    reports(&ring, "a", "restored from an older copy").await;
}
