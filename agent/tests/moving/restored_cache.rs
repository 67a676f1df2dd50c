//! A cache node whose directory was restored keeps no entry.

use std::sync::atomic::Ordering::SeqCst;

use crate::{
    SLOT,
    cache::terms,
    leader::Reported,
    lost_store::{close, start},
    node::live,
    ring::{Ring, eventually},
    single_replica::{filled, marks_contain},
};

/// Node a holds the only replica, and member b remembers a mark of it.
async fn cache() -> Ring {
    let ring = filled().await;
    eventually("a mark of a", || marks_contain(ring.node("b"), "\"a\":[")).await;
    ring.node("a").store.repairs_cache.store(true, SeqCst);
    let epoch = ring
        .leader
        .publish(|script| script.terms = Some(terms(true, true)));
    ring.leader.adopted(&["a", "b"], epoch).await;
    ring
}

/// Restarts node a, without its marks if it `is_restored`. Returns whether it still has entries.
async fn restart(ring: &mut Ring, is_restored: bool) -> bool {
    let closed = close(ring, "a").await;
    if is_restored {
        std::fs::remove_file(closed.dir.path().join("marks")).unwrap();
    }
    start(ring, closed).await;
    !live(ring.node("a"), SLOT).is_empty()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_empties_its_store_before_it_serves() {
    let mut ring = cache().await;
    assert!(restart(&mut ring, false).await);
    assert!(!restart(&mut ring, true).await, "NO-RESURRECTION");
    ring.nodes.write("a", SLOT, "k", Some("y")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_learns_of_its_restore_late_fails_and_restarts_empty() {
    let mut ring = cache().await;
    let peer = close(&mut ring, "b").await;
    assert!(restart(&mut ring, true).await);
    start(&mut ring, peer).await;
    eventually("a failure", || ring.node("a").agent.failure().is_some()).await;
    assert!(!restart(&mut ring, false).await, "NO-RESURRECTION");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_reveals_a_restore_while_no_peer_answers() {
    let mut ring = cache().await;
    ring.leader.script().returns_marks = true;
    let _peer = close(&mut ring, "b").await;
    // The ring began as a durable one, so wait for a mark from after the jump of a start.
    let before = ring.leader.reported("a").mark;
    assert!(restart(&mut ring, false).await);
    let is_later = |reported: &Reported| reported.mark > before + 1_000;
    ring.leader.until("a", "a mark", is_later).await;
    assert!(!restart(&mut ring, true).await, "NO-RESURRECTION");
}
