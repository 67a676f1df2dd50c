//! A slot's only replica serves nothing that may be old or incomplete, until an operator accepts it.

use std::sync::Arc;

use annulus_agent::{Intent, RangeStore as _};

use crate::{
    SLOT,
    leader::Reported,
    lost_store::{close, start},
    node::Node,
    ring::{Ring, eventually, stamp},
    scrub::{lose_a_record, reports, touch},
};

pub fn marks_contain(node: &Node, text: &str) -> bool {
    let marks = std::fs::read(node.dir.path().join("marks")).unwrap_or_default();
    String::from_utf8_lossy(&marks).contains(text)
}

/// Node a holds every slot, and member b none.
pub async fn filled() -> Ring {
    let ring = Ring::bootstrapped_with(&["a", "b"], &["a"], 2, None).await;
    let epoch = ring
        .leader
        .publish(|script| script.members = vec!["a", "b"]);
    ring.leader.adopted(&["a", "b"], epoch).await;
    ring.node("a").store.large.lock().unwrap().enabled = true;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    ring
}

async fn stops_until_accepted(ring: &Ring, problem: &str) {
    reports(ring, "a", problem).await;
    let owner = ring.node("a");
    for intent in [Intent::Write, Intent::ReadExact] {
        let admitted = owner.guard.admit(crate::placed(SLOT), stamp(owner), intent);
        assert!(admitted.await.is_err(), "{intent:?} was admitted");
    }
    touch(owner, "accept-old-data");
    eventually("trust", || owner.guard.is_trusted(SLOT)).await;
    ring.nodes.write("a", SLOT, "k", Some("z")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_records_stop_the_slot() {
    let ring = filled().await;
    lose_a_record(&ring.node("a").store, annulus_agent::Copy::Live);
    stops_until_accepted(&ring, "stopped serving slot 0").await;
    let is_lost = |report: &Reported| {
        report
            .problem
            .as_ref()
            .is_some_and(|problem| problem.data_loss.is_some())
    };
    ring.leader.until("a", "the loss", is_lost).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_lacks_a_mark_which_a_peer_has_seen_stops_the_slot() {
    let mut ring = filled().await;
    eventually("a mark of a", || marks_contain(ring.node("b"), "\"a\":[")).await;
    let closed = close(&mut ring, "a").await;
    std::fs::remove_file(closed.dir.path().join("marks")).unwrap();
    start(&mut ring, closed).await;
    stops_until_accepted(&ring, "restored from an older copy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_of_the_store_stops_the_slot() {
    let mut ring = filled().await;
    let old = ring.node("a").store.image();
    ring.nodes.write("a", SLOT, "k", Some("y")).await.unwrap();
    let latest = ring.node("a").store.last_position(SLOT).unwrap();
    let entry = serde_json::to_string(&(SLOT, latest)).unwrap();
    eventually("the position", || marks_contain(ring.node("a"), &entry)).await;
    let mut closed = close(&mut ring, "a").await;
    closed.store = Arc::new(old);
    start(&mut ring, closed).await;
    stops_until_accepted(&ring, "restored from an older copy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_waits_for_a_peer_or_for_an_operator() {
    let mut ring = filled().await;
    let peer = close(&mut ring, "b").await;
    let closed = close(&mut ring, "a").await;
    start(&mut ring, closed).await;
    stops_until_accepted(&ring, "no peer has answered").await;

    let closed = close(&mut ring, "a").await;
    start(&mut ring, closed).await;
    assert!(!ring.node("a").guard.is_trusted(SLOT));
    start(&mut ring, peer).await;
    eventually("trust", || ring.node("a").guard.is_trusted(SLOT)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_reveals_the_restore_of_the_only_member() {
    let mut ring = Ring::bootstrapped_with(&["a"], &["a"], 2, None).await;
    ring.leader.script().returns_marks = true;
    let has_mark = |reported: &Reported| reported.mark > 0;
    ring.leader.until("a", "a mark", has_mark).await;
    let closed = close(&mut ring, "a").await;
    // Such a directory accounts for no mark but its own since the start.
    std::fs::remove_file(closed.dir.path().join("marks")).unwrap();
    start(&mut ring, closed).await;
    stops_until_accepted(&ring, "restored from an older copy").await;
}
