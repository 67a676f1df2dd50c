//! Slots that take long to copy and to scan.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use annulus_agent::{Copy, RangeStore as _, Record, Stray, peer::CHUNK_BYTES};
use annulus_ring::{Position, SessionId, Step};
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
/// More than one store call takes.
const PAGES: usize = 12;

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

/// Starts the copy, and lets it stall after one store call.
async fn copy_some_pages(ring: &Ring) {
    let store = &ring.node("g").store;
    store.large.lock().unwrap().room = Some(1);
    ring.leader.step(1, Step::Copying, &["a", "g"]);
    let has_cursor = || store.copy_cursor(SLOT, SESSION).unwrap().is_some();
    eventually("the first pages", has_cursor).await;
}

/// A key of `bytes` bytes. Few long keys exceed the limits that millions of short ones do.
fn long_key(n: usize, bytes: usize) -> Bytes {
    format!("{n}-{}", "k".repeat(bytes)).into()
}

/// Stores a record on `node` alone.
fn plant(node: &Node, key: Bytes, version: Position) {
    let record = Record {
        key,
        version,
        value: Some(Bytes::new()),
    };
    let planted = node.store.merge(SLOT, Copy::Live, vec![record], None);
    planted.unwrap();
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
    copy_some_pages(&ring).await;
    restart(&mut ring, |_| {}).await;
    assert_eq!(reads_from_the_start(&ring.node("a").store), 1);
    assert_eq!(ring.leader.reported("g").slots[&(1, 0)].attempt, 1);
    assert!(ring.node("g").store.newest(SLOT, STAGING) == live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_ownership_term_voids_the_cursor() {
    let mut ring = about_to_copy().await;
    copy_some_pages(&ring).await;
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
async fn the_joint_step_does_not_wait_for_a_repeated_comparison() {
    let ring = about_to_copy().await;
    ring.enter(1, "g", Step::Copying).await;
    let owner = ring.node("a").store.clone();
    // Without running digests, every comparison scans.
    owner.large.lock().unwrap().enabled = false;
    ring.enter(1, "g", Step::CatchingUp).await;
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (began, mut scans) = tokio::sync::mpsc::unbounded_channel();
    owner.while_digesting(move || {
        began.send(()).unwrap();
        released.recv().unwrap_err();
    });
    scans.recv().await.unwrap();

    let last = ring.nodes.write("a", SLOT, "k", Some("v")).await.unwrap();
    ring.enter(1, "g", Step::Verified).await;
    ring.join(1, "g").await;
    assert!(crate::leader::position(ring.leader.reported("g").slots[&(1, 0)].watermark) >= last);
    drop(release);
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
#[ignore = "slow"]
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_that_arrive_during_a_sync_share_the_next_store_call() {
    let ring = about_to_copy().await;
    let [owner, incoming] = ["a", "g"].map(|name| ring.node(name).store.clone());
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (block, blocked) = tokio::sync::oneshot::channel();
    let syncing = incoming.clone();
    std::thread::spawn(move || {
        let mut large = syncing.large.lock().unwrap();
        large.room = Some(PAGES);
        block.send(()).unwrap();
        released.recv().unwrap_err();
    });
    blocked.await.unwrap();
    ring.leader.step(1, Step::Copying, &["a", "g"]);
    let all_read = || owner.large.lock().unwrap().pages.len() == PAGES;
    eventually("the owner to read every page", all_read).await;
    drop(release);
    ring.leader.until("g", "the copy", is_copied).await;
    let calls = PAGES - incoming.large.lock().unwrap().room.unwrap();
    assert!(calls < PAGES - 1, "{calls} calls before the last page");
    assert!(incoming.newest(SLOT, STAGING) == live(ring.node("a"), SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_repair_with_more_keys_than_it_keeps_in_memory_drops_exactly_the_deleted_ones() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let (a, b) = (ring.node("a"), ring.node("b"));
    ring.nodes.write("a", SLOT, "k", Some("v")).await.unwrap();
    let keys = Vec::from_iter((0..200).map(|n| long_key(n, 4 << 10)));
    for key in &keys {
        let version = a.store.assign(SLOT, key.clone(), Some(Bytes::new()));
        plant(b, key.clone(), version);
    }
    for key in keys.into_iter().step_by(2) {
        a.store.assign(SLOT, key, None);
    }
    let floor = a.store.last_position(SLOT).unwrap();
    a.store.collect(Copy::Live, &[(SLOT, floor)]).unwrap();
    // The next write shows b its gap.
    let last = ring.nodes.write("a", SLOT, "k", Some("w")).await.unwrap();
    let caught_up = || b.store.watermark(SLOT, Copy::Live).unwrap().held == Some(last);
    eventually("the repair", caught_up).await;
    assert_eq!(live(b, SLOT).len(), 101);
    assert!(live(b, SLOT) == live(a, SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergent_records_that_fill_several_requests_are_all_discarded() {
    let ring = Ring::bootstrapped(&["a", "b"]).await;
    let (a, b) = (ring.node("a"), ring.node("b"));
    let mut version = ring.nodes.write("a", SLOT, "k", Some("v")).await.unwrap();
    for n in 0..100 {
        version.seq += 1;
        plant(b, long_key(n, 4 << 10), version);
    }
    ring.leader
        .publish(|script| script.reigns[0] = script.epoch);
    let held = || b.store.watermark(SLOT, Copy::Live).unwrap().held.unwrap();
    eventually("the new term", || held().reign > version.reign).await;
    assert!(live(b, SLOT) == live(a, SLOT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replica_that_differs_in_every_leaf_is_repaired_from_one_more_scan() {
    const KEY_BYTES: usize = 20 << 10;
    let ring = Ring::bootstrapped(&["a", "b", "g"]).await;
    ring.leader
        .publish(|script| script.members = vec!["a", "b", "g"]);
    let (a, g) = (ring.node("a"), ring.node("g"));
    let mut written = Vec::from_iter((0..640).map(|n| {
        let key = long_key(n, KEY_BYTES);
        Stray {
            version: a.store.assign(SLOT, key.clone(), Some(Bytes::new())),
            key,
            instead: None,
        }
    }));
    ring.advance_to(1, "g", Step::Copying).await;
    let lost = written.split_off(576);
    g.store.give_up(SLOT, STAGING, lost).unwrap();
    assert!(g.store.alter(SLOT, STAGING) && g.store.add_extra_record(SLOT, STAGING));
    let metrics = g.agent.metrics();
    let before = metrics.copied_bytes.get();
    ring.enter(1, "g", Step::CatchingUp).await;
    assert_eq!(ring.leader.reported("g").slots[&(1, 0)].attempt, 1);
    assert_eq!(metrics.mended.get(), 64 + 2);
    let fetched = (metrics.copied_bytes.get() - before) as usize / KEY_BYTES;
    assert!(fetched > 500, "{fetched} records, expected whole leaves");
    assert!(g.store.newest(SLOT, STAGING) == live(a, SLOT));
}
