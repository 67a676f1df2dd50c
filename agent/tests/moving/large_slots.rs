//! Slots that take long to copy and to scan.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use annulus_agent::{Copy, RangeStore as _, peer::CHUNK_BYTES};
use annulus_ring::{SessionId, Step};
use bytes::Bytes;

use crate::{
    SLOT,
    leader::Reported,
    memory::MemoryStore,
    node::{Node, live},
    ring::{Ring, eventually},
};

const SESSION: SessionId = SessionId(1);
const STAGING: Copy = Copy::Staging(SESSION);
const PAGES: usize = 6;

/// A ring in the writing step of a move of one slot from `b` to `g`. Each of its records fills a page.
async fn about_to_copy() -> Ring {
    let ring = Ring::bootstrapped(&["a", "b", "g"]).await;
    ring.leader
        .publish(|script| script.members = vec!["a", "b", "g"]);
    let value = "x".repeat(CHUNK_BYTES - 10);
    for n in 0..PAGES {
        ring.nodes
            .write("a", SLOT, &format!("k{n}"), Some(&value))
            .await
            .unwrap();
    }
    for name in ["a", "g"] {
        ring.node(name).store.large.lock().unwrap().enabled = true;
    }
    ring.advance_to(1, "g", Step::Writing).await;
    ring
}

/// Starts the copy, and lets it stall after two pages.
async fn copy_two_pages(ring: &Ring) {
    let store = &ring.node("g").store;
    store.large.lock().unwrap().room = Some(2);
    ring.leader.step(1, Step::Copying, &["a", "g"]);
    let after = || {
        store
            .copy_cursor(SLOT, SESSION)
            .unwrap()
            .map(|cursor| cursor.after)
    };
    eventually("two pages", || after().is_some_and(|after| after == "k1")).await;
}

fn reads_from_the_start(store: &MemoryStore) -> usize {
    let large = store.large.lock().unwrap();
    large.pages.iter().filter(|after| after.is_none()).count()
}

fn is_copied(reported: &Reported) -> bool {
    reported
        .slots
        .get(&(1, 0))
        .is_some_and(|slot| slot.copied.is_some())
}

/// Stops `g`, runs `meanwhile`, and starts it again with room for the whole copy.
async fn restart(ring: &mut Ring, meanwhile: impl FnOnce(&Ring)) {
    let last = ring.nodes.0.pop().and_then(Arc::into_inner).unwrap();
    let (dir, store) = last.stop().await;
    store.large.lock().unwrap().room = None;
    meanwhile(ring);
    let node = Node::start_on("g", &ring.leader, &ring.control, dir, store, None).await;
    ring.nodes.0.push(Arc::new(node));
    ring.leader.until("g", "the copy", is_copied).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_copy_continues_at_its_cursor_even_after_a_restart() {
    let mut ring = about_to_copy().await;
    copy_two_pages(&ring).await;
    restart(&mut ring, |_| {}).await;
    assert_eq!(reads_from_the_start(&ring.node("a").store), 1);
    assert_eq!(ring.leader.reported("g").slots[&(1, 0)].attempt, 1);
    assert!(ring.node("g").store.newest(SLOT, STAGING) == live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_ownership_term_voids_the_cursor() {
    let mut ring = about_to_copy().await;
    copy_two_pages(&ring).await;
    restart(&mut ring, |ring| {
        ring.leader
            .publish(|script| script.reigns[0] = script.epoch);
    })
    .await;
    assert!(ring.leader.reported("g").slots[&(1, 0)].attempt > 1);
    assert!(ring.node("g").store.newest(SLOT, STAGING) == live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_claims_no_write_that_happened_behind_its_cursor() {
    let ring = about_to_copy().await;
    let owner = ring.node("a").store.clone();
    let before = owner.last_position(SLOT).unwrap();
    let writer = Arc::downgrade(&owner);
    owner.large.lock().unwrap().between_pages = Some(Box::new(move || {
        writer.upgrade().unwrap().assign(SLOT, "k0".into(), None);
    }));
    ring.enter(1, "g", Step::Copying).await;
    let incoming = &ring.node("g").store;
    assert_eq!(
        incoming.watermark(SLOT, STAGING).unwrap().held,
        Some(before)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_side_scans_once_although_the_owner_forgets_every_cut_during_a_scan() {
    let ring = about_to_copy().await;
    ring.enter(1, "g", Step::Copying).await;
    let stores = ["a", "g"].map(|name| ring.node(name).store.clone());
    stores[0].forgets_cuts.store(true, Ordering::SeqCst);
    for store in &stores {
        let owner = Arc::downgrade(&stores[0]);
        store.large.lock().unwrap().scanning = Some(Box::new(move || {
            // The duration is the input: a read-back counts for a multiple of it.
            std::thread::sleep(Duration::from_millis(200));
            owner
                .upgrade()
                .unwrap()
                .assign(SLOT, "hot".into(), Some(Bytes::new()));
        }));
    }
    ring.enter(1, "g", Step::CatchingUp).await;
    let scans = stores.map(|store| store.large.lock().unwrap().read_backs.clone());
    assert_eq!(scans, [[(SLOT, Copy::Live)], [(SLOT, STAGING)]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_whose_records_differ_from_its_digest_stops_serving_and_vouches_for_nothing() {
    let ring = about_to_copy().await;
    ring.enter(1, "g", Step::Copying).await;
    ring.node("a").store.large.lock().unwrap().is_damaged = true;
    ring.leader.step(1, Step::CatchingUp, &["a", "g"]);
    let names_the_slot = |one: &Reported| {
        (one.problem.as_ref()).is_some_and(|problem| problem.message.contains("slot 0 differed"))
    };
    ring.leader.until("a", "the damage", names_the_slot).await;
    ring.await_heartbeats("a").await;
    assert!(!ring.node("a").agent.guard().is_trusted(SLOT));
    assert!(ring.leader.reported("a").source.is_empty());
    assert_eq!(ring.leader.reported("g").slots[&(1, 0)].digest, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_reads_its_records_back_again_before_a_replica_is_repaired_from_them() {
    let ring = about_to_copy().await;
    ring.enter(1, "g", Step::Copying).await;
    assert!(ring.node("g").store.damage(SLOT, STAGING));
    let owner = &ring.node("a").store;
    let long_enough_to_count = || std::thread::sleep(Duration::from_millis(200));
    owner.large.lock().unwrap().scanning = Some(Box::new(long_enough_to_count));
    ring.enter(1, "g", Step::CatchingUp).await;
    assert_eq!(owner.large.lock().unwrap().read_backs.len(), 2);
}
