//! C53: catch-up under a write load that does not let up, and among many ranges of which one always
//! fails. What outruns a copy that is not whole yet is in `tests/it/c53_write_load.rs`.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use annulus_agent::{Copy, RangeStore, Record};
use annulus_ring::{SessionId, Slot, Step};
use bytes::Bytes;

use crate::{
    SLOT,
    leader::Reported,
    memory::MemoryStore,
    node::live,
    ring::{Ring, eventually},
};

const STAGING: Copy = Copy::Staging(SessionId(1));
/// Writes that come between any two looks of the gainer.
const BURST: u64 = 40;
/// Ranges, all but one of which move from one source, one at a time.
const RANGES: u32 = 2_048;
/// The first in every order.
const FAILS: Slot = Slot(1);

/// Whenever the gainer would compare its copy, the owner has made more writes, and only the last of
/// them has arrived.
fn outrun(gainer: &Arc<MemoryStore>, owner: &Arc<MemoryStore>, eased: &Arc<AtomicBool>) {
    let (store, owner, eased) = (gainer.clone(), owner.clone(), eased.clone());
    gainer.while_digesting(move || {
        if eased.load(Ordering::SeqCst) {
            return;
        }
        let (key, value) = (Bytes::from_static(b"hot"), Some(Bytes::from_static(b"x")));
        let written = (0..BURST).map(|_| owner.assign(SLOT, key.clone(), value.clone()));
        let last = written.last().map(|version| Record {
            key,
            version,
            value,
        });
        let arrived = store.merge(SLOT, STAGING, Vec::from_iter(last), None);
        arrived.unwrap();
        outrun(&store, &owner, &eased);
    });
}

/// Steps 1, 3 and 4, for a copy that is whole and never comes to be compared.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c53_a_gainer_that_writes_outrun_tells_its_lag_and_ends_by_itself_when_they_ease() {
    let ring = Ring::founded(&["a", "b", "g"]).await;
    ring.leader
        .publish(|script| script.members = vec!["a", "b", "g"]);
    ring.nodes.write("a", SLOT, "k", Some("x")).await.unwrap();
    ring.walk(1, "g", Step::Copying).await;
    let eased = Arc::new(AtomicBool::new(false));
    outrun(&ring.node("g").store, &ring.node("a").store, &eased);
    ring.leader.step(1, Step::CatchingUp, &["a", "g"]);
    let lags = |one: &Reported| one.slots[&(1, 0)].lag == Some(BURST);
    for _ in 0..3 {
        let behind = ring.leader.until("g", "its lag", lags).await;
        let standing = &behind.slots[&(1, 0)];
        assert_eq!(standing.digest, None, "verified while it lags");
        assert_eq!(standing.attempt, 1, "copied again, which does not help");
        ring.some_renewals("g").await;
    }

    eased.store(true, Ordering::SeqCst);
    ring.verified(1, "g").await;
    let lag = ring.leader.reported("g").slots[&(1, 0)].lag;
    assert_eq!(lag, None, "it does not lag any more");
    let staged = ring.node("g").store.newest(SLOT, STAGING);
    assert_eq!(staged, live(ring.node("a"), SLOT));
}

/// Step 2. Its tries take their turns like every other copy's, and keep no place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c53_one_range_that_always_fails_starves_none_of_many_that_are_copied_one_by_one() {
    let ring = Ring::of_many_ranges(&["a", "b", "g"], RANGES).await;
    ring.leader.publish(|script| {
        script.members = vec!["a", "b", "g"];
        script.other = Some(vec!["b", "g"]);
    });
    for slot in (1..RANGES).map(Slot) {
        ring.nodes.write("b", slot, "k", Some("x")).await.unwrap();
    }
    ring.walk(1, "g", Step::Writing).await;
    let store = &ring.node("g").store;
    store.break_slot(Some(FAILS));
    ring.leader.step(1, Step::Copying, &["a", "g"]);
    let copied = |one: &Reported, slot: u32| {
        let standing = one.slots.get(&(1, slot));
        standing.is_some_and(|standing| standing.copied.is_some())
    };
    let others = |one: &Reported| {
        let all = (0..RANGES).all(|slot| copied(one, slot) || slot == FAILS.0);
        all && one.slots[&(1, FAILS.0)].attempt >= 3
    };
    let reported = ring
        .leader
        .until("g", "every other copy, and a third try at this one", others)
        .await;
    assert!(!copied(&reported, FAILS.0), "nothing of it is stored");
    let again = (0..RANGES).filter(|slot| reported.slots[&(1, *slot)].attempt > 1);
    assert_eq!(Vec::from_iter(again), [FAILS.0], "copied more than once");

    store.break_slot(None);
    let all = |one: &Reported| copied(one, FAILS.0);
    ring.leader.until("g", "the copy that failed", all).await;
    eventually("an equal copy", || {
        store.newest(FAILS, STAGING) == live(ring.node("b"), FAILS)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incoming_replica_that_missed_the_last_write_of_an_idle_slot_is_verified() {
    let ring = Ring::of_three().await;
    ring.walk(1, "g", Step::Copying).await;
    let owner = &ring.node("a").store;
    owner.assign(SLOT, Bytes::from_static(b"last"), Some(Bytes::new()));
    owner.forgets_cuts.store(true, Ordering::SeqCst);
    ring.enter(1, "g", Step::CatchingUp).await;
    let digest = &ring.leader.reported("g").slots[&(1, 0)].digest;
    assert_eq!(digest.as_ref().map(|digest| digest.records), Some(1));
}
