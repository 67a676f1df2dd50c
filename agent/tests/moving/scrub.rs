//! The background scrub finds damage, and the damaged replica is repaired or reported.

use std::{sync::Arc, time::Duration};

use annulus_agent::{Copy, RangeStore as _};
use annulus_proto::v1;
use annulus_ring::{SessionId, Slot, Step};

use crate::{
    SLOT,
    leader::Reported,
    memory::MemoryStore,
    node::{Node, live},
    ring::{Ring, eventually},
};

/// Gives every store running digests, and writes three records to slot 0.
async fn filled(ring: Ring) -> Ring {
    for node in &ring.nodes.0 {
        node.store.large.lock().unwrap().enabled = true;
    }
    for key in ["k0", "k1", "k2"] {
        ring.nodes.write("a", SLOT, key, Some("x")).await.unwrap();
    }
    ring
}

/// Loses a record of slot 0, and lets the store notice it.
pub fn lose_a_record(store: &MemoryStore, copy: Copy) {
    assert!(store.damage(SLOT, copy));
    store.large.lock().unwrap().damaged.push((SLOT, copy));
}

pub async fn reports(ring: &Ring, node: &str, text: &str) {
    let says = |one: &Reported| (one.problem.as_ref()).is_some_and(|it| it.message.contains(text));
    ring.leader.until(node, text, says).await;
}

pub fn touch(node: &Node, name: &str) {
    std::fs::write(node.dir.path().join(name), "").unwrap();
}

async fn restart_last(ring: &mut Ring) {
    let last = ring.nodes.0.pop().and_then(Arc::into_inner).unwrap();
    let name = last.name;
    let (dir, store) = last.stop().await;
    let node = Node::start_on(name, &ring.leader, &ring.control, dir, store, None).await;
    ring.nodes.0.push(Arc::new(node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_owner_hands_over_and_is_repaired_from_its_successor() {
    let ring = filled(Ring::of_three().await).await;
    let owner = ring.node("a");
    lose_a_record(&owner.store, Copy::Live);
    reports(&ring, "a", "await repair").await;
    assert!(!owner.guard.is_trusted(SLOT));
    ring.fail_over(1, "b", "c").await;
    reports(&ring, "a", "was repaired").await;
    eventually("trust", || owner.guard.is_trusted(SLOT)).await;
    assert_eq!(live(owner, SLOT).len(), 3);
    assert_eq!(live(owner, SLOT), live(ring.node("b"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_does_not_vouch_for_damage_that_is_found_while_it_runs() {
    let ring = filled(Ring::bootstrapped(&["a", "b"]).await).await;
    let store = ring.node("b").store.clone();
    // The replica has taken its own digest by the time that it asks for the owner's.
    ring.node("a").store.while_digesting(move || {
        lose_a_record(&store, Copy::Live);
        let began = std::time::Instant::now();
        while !store.unchecked().is_empty() {
            assert!(began.elapsed().as_secs() < 30, "no read-back began");
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    let replica = ring.node("b");
    (replica.store.large.lock().unwrap().damaged).push((SLOT, Copy::Live));
    reports(&ring, "b", "was repaired").await;
    assert_eq!(live(replica, SLOT).len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_on_every_replica_is_reported_across_restarts_until_it_is_cleared() {
    let mut ring = filled(Ring::bootstrapped(&["a", "b"]).await).await;
    for name in ["a", "b"] {
        lose_a_record(&ring.node(name).store, Copy::Live);
        reports(&ring, name, "await repair").await;
    }
    touch(ring.node("b"), "accept-old-data");
    reports(&ring, "b", "may be lost").await;
    let marks = ring.node("b").dir.path().join("marks");
    let saved = || String::from_utf8_lossy(&std::fs::read(&marks).unwrap()).contains("\"lost\":[[");
    eventually("a durable record", saved).await;
    let before = ring.leader.reported("b").hellos.len();
    restart_last(&mut ring).await;
    let greeted = |one: &Reported| one.hellos.len() > before;
    let mut reported = ring.leader.until("b", "a handshake", greeted).await;
    let problem = reported.hellos.pop().unwrap().problem.unwrap();
    assert!(problem.message.contains("may be lost"), "{problem:?}");
    touch(ring.node("b"), "clear-damage");
    let is_clear = |one: &Reported| one.problem.is_none();
    ring.leader.until("b", "no problem", is_clear).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acceptance_on_an_intact_node_does_not_cover_later_damage() {
    let ring = filled(Ring::of_three().await).await;
    let replica = ring.node("b");
    touch(replica, "accept-old-data");
    let file = replica.dir.path().join("accept-old-data");
    eventually("the file to be deleted", || !file.exists()).await;
    for name in ["a", "b"] {
        lose_a_record(&ring.node(name).store, Copy::Live);
        reports(&ring, name, "await repair").await;
    }
    assert!(!replica.guard.is_trusted(SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_damaged_owner_is_accepted_only_once_every_other_replica_is_declared_dead() {
    let ring = filled(Ring::of_three().await).await;
    let owner = ring.node("a");
    lose_a_record(&owner.store, Copy::Live);
    reports(&ring, "a", "await repair").await;
    let view = owner.guard.view();
    let others = &view.sets(SLOT).old[1..];
    let accept = async || {
        touch(owner, "accept-old-data");
        let file = owner.dir.path().join("accept-old-data");
        eventually("the file to be taken", || !file.exists()).await;
    };
    let declare_dead = |count: usize| {
        let dead = others[..count].iter().map(|one| one.0.into()).collect();
        let directive = v1::Directive {
            dead,
            ..v1::Directive::default()
        };
        ring.leader.direct("a", directive);
    };
    declare_dead(1);
    // The second file is taken only after the first has had its effect.
    accept().await;
    accept().await;
    assert!(!owner.guard.is_trusted(SLOT));
    declare_dead(2);
    eventually("trust", || {
        touch(owner, "accept-old-data");
        owner.guard.is_trusted(SLOT)
    })
    .await;
    reports(&ring, "a", "may be lost").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_successor_that_an_operator_accepted_gets_its_records_from_an_intact_replica() {
    let ring = filled(Ring::of_three().await).await;
    for name in ["a", "b"] {
        lose_a_record(&ring.node(name).store, Copy::Live);
        reports(&ring, name, "await repair").await;
    }
    touch(ring.node("b"), "accept-old-data");
    reports(&ring, "b", "may be lost").await;
    ring.fail_over(1, "b", "c").await;
    assert_eq!(live(ring.node("b"), SLOT).len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_staging_replica_that_is_damaged_after_its_verification_is_copied_again() {
    let ring = filled(Ring::of_three().await).await;
    ring.advance_to(1, "g", Step::Verified).await;
    let (store, staging) = (&ring.node("g").store, Copy::Staging(SessionId(1)));
    lose_a_record(store, staging);
    let is_verified_again = |one: &Reported| {
        let slot = &one.slots[&(1, 0)];
        slot.attempt > 1 && slot.digest.is_some()
    };
    (ring.leader.until("g", "another copy", is_verified_again)).await;
    assert_eq!(store.newest(SLOT, staging), live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_staging_replica_that_is_ahead_of_its_owner_is_copied_again() {
    let ring = filled(Ring::of_three().await).await;
    ring.advance_to(1, "g", Step::Copying).await;
    // The owner is left as if an operator had accepted its restored directory.
    let owner = ring.node("a");
    let term = owner.guard.view().reign(SLOT);
    owner.store.forget_everything();
    owner.store.open_live(&[SLOT]).unwrap();
    owner.store.begin_reign(&[(SLOT, term)]).unwrap();
    ring.enter(1, "g", Step::CatchingUp).await;
    let staged = (ring.node("g").store).newest(SLOT, Copy::Staging(SessionId(1)));
    assert_eq!(staged, live(owner, SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn digests_that_a_split_left_unknown_are_computed_and_are_no_problem() {
    let ring = filled(Ring::bootstrapped(&["a", "b"]).await).await;
    let store = &ring.node("a").store;
    let halves = [0, 1].map(|slot| (Slot(slot), Copy::Live));
    store.large.lock().unwrap().unknown = halves.to_vec();
    eventually("all digests", || store.unchecked().is_empty()).await;
    assert_eq!(store.large.lock().unwrap().read_backs, halves);
    ring.await_heartbeats("a").await;
    assert_eq!(ring.leader.reported("a").problem, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pass_resumes_after_a_restart_and_reads_each_replica_once() {
    let mut ring = filled(Ring::with_many_slots(&["a", "b"], 16).await).await;
    let store = ring.node("b").store.clone();
    // The duration is the input: the pass rests for a multiple of it, and is stopped meanwhile.
    let slow = || std::thread::sleep(Duration::from_millis(100));
    store.large.lock().unwrap().scanning = Some(Box::new(slow));
    touch(ring.node("b"), "scrub-now");
    let read = || store.large.lock().unwrap().read_backs.clone();
    eventually("the first scan", || !read().is_empty()).await;
    store.large.lock().unwrap().scanning = None;
    restart_last(&mut ring).await;
    eventually("the whole pass", || read().len() >= 16).await;
    let expected = Vec::from_iter((0..16).map(|slot| (Slot(slot), Copy::Live)));
    assert_eq!(read(), expected);
}
