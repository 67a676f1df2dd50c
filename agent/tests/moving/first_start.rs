//! A new directory needs no peer's confirmation, unless another process may have run on a copy of it.

use crate::{
    SLOT,
    leader::Leader,
    node::{Closed, Node},
    peer_views::TWO_ROUNDS,
    ring::eventually,
};

#[derive(Clone, Copy, PartialEq)]
enum Start {
    Uninterrupted,
    MemberInFirstView,
    Reconnected,
}

/// Bootstraps a ring of a and b, of which b has stopped. Its socket is kept, so that no other test gets it.
async fn bootstrap_beside_a_stopped_peer(start: Start) -> (Node, Closed) {
    let (leader, control, _task) = Leader::start().await;
    if start == Start::MemberInFirstView {
        leader.freeze(&["a"]);
    }
    let a = Node::start("a", &leader, &control).await;
    let b = Node::start("b", &leader, &control).await;
    for name in ["a", "b"] {
        let has_connected = |one: &crate::leader::Reported| !one.hellos.is_empty();
        leader.until(name, "hello", has_connected).await;
    }
    let b = b.close().await;
    if start != Start::MemberInFirstView {
        leader.adopted(&["a"], 1).await;
    }
    if start == Start::Reconnected {
        let is_linked = || a.agent.metrics().linked.get() == 1;
        leader.lead(false);
        eventually("the stream to end", || !is_linked()).await;
        leader.lead(true);
        eventually("a new stream", is_linked).await;
    }
    let epoch = leader.publish(|script| {
        script.members = vec!["a", "b"];
        script.lists = vec![vec!["a", "b"]; 2];
        script.reigns = vec![script.epoch; 2];
        script.last_changes = vec![script.epoch; 2];
    });
    leader.thaw(&["a"]);
    leader.adopted(&["a"], epoch).await;
    (a, b)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_saw_itself_become_a_member_asks_no_peer() {
    let (a, _b) = bootstrap_beside_a_stopped_peer(Start::Uninterrupted).await;
    eventually("a trusts its replica", || a.guard.is_trusted(SLOT)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_new_directory_waits_for_its_peers_if_its_first_view_has_it_as_a_member() {
    let (a, _b) = bootstrap_beside_a_stopped_peer(Start::MemberInFirstView).await;
    tokio::time::sleep(TWO_ROUNDS).await;
    assert!(!a.guard.is_trusted(SLOT));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_new_directory_waits_for_its_peers_if_it_lost_its_first_control_stream() {
    let (a, _b) = bootstrap_beside_a_stopped_peer(Start::Reconnected).await;
    tokio::time::sleep(TWO_ROUNDS).await;
    assert!(!a.guard.is_trusted(SLOT));
}
