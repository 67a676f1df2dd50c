//! Replicas that an earlier release has left unequal.

use annulus_agent::Copy;

use crate::{
    SLOT,
    leader::{Leader, Reported},
    node::live,
    ring::{Ring, eventually},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_only_the_owner_holds_is_replicated_once_the_upgrade_is_finalized() {
    let leader = Leader::start().await;
    leader.0.script().feature_level = 7;
    let ring = Ring::bootstrapped_by(leader, &["a", "b"], &["a", "b"], 2).await;
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    let replica = ring.node("b");
    assert!(replica.store.damage(SLOT, Copy::Live));
    assert!(live(replica, SLOT).is_empty());

    ring.leader.script().feature_level = 8;
    ring.leader.lead(false);
    let has_reconnected = |reported: &Reported| reported.hellos.len() > 1;
    ring.leader.until("b", "a hello", has_reconnected).await;
    ring.leader.lead(true);
    eventually("NO-LOST-WRITE", || !live(replica, SLOT).is_empty()).await;
}
