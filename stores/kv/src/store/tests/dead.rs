//! Scans jump over deleted keys, and never over a value.

use annulus_agent::simulated;

use super::*;
use crate::{engine::FJALL, store::dead::min_rows};

/// Keys with one tag, so that they are stored in this order.
fn key(number: usize) -> String {
    format!("{{queue}}{number:06}")
}

fn open_tagged(engine: EngineKind, dir: &Path) -> Store {
    let store = open_on(engine, dir);
    store.shared().key_hash.lock().tags = true;
    store.open_live(&[SLOT]).unwrap();
    store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
    store.keep_lineage(false);
    store
}

fn write(store: &Store, numbers: impl IntoIterator<Item = usize>, value: Option<&str>) {
    let first = store.last_position(SLOT).unwrap().seq + 1;
    let records = numbers
        .into_iter()
        .zip(first..)
        .map(|(number, seq)| match value {
            Some(value) => put(&key(number), at(1, seq), value),
            None => tombstone(&key(number), at(1, seq)),
        });
    store
        .merge(SLOT, Copy::Live, records.collect(), None)
        .unwrap();
}

/// The keys that have a value, and the number of deleted keys that the scan stepped over.
fn listed(snapshot: &crate::store::SlotSnapshot) -> (Vec<String>, usize) {
    let (mut keys, mut steps) = (Vec::new(), 0);
    let visited = snapshot.visit(None, None, |key, value| {
        keys.extend(value.map(|_| String::from_utf8(key.to_vec()).unwrap()));
        steps += usize::from(value.is_none());
        true
    });
    visited.map(|()| (keys, steps)).unwrap()
}

fn list(store: &Store) -> (Vec<String>, usize) {
    listed(&store.snapshot(SLOT).unwrap())
}

/// A queue of which 3,000 items were consumed, and that no reader has seen.
fn consumed(dir: &Path) -> Store {
    let store = open_tagged(FJALL, dir);
    write(&store, 0..3_001, Some("item"));
    for first in (0..3_000).step_by(100) {
        write(&store, first..first + 100, None);
    }
    store.open_live(&[]).unwrap();
    store
}

fn assert_is_cheap(store: &Store) {
    let (keys, steps) = list(store);
    assert_eq!(keys, [key(3_000)]);
    assert!(steps < 5 * min_rows(), "{steps} steps");
}

#[test]
fn a_list_skips_consumed_items_also_after_a_restart_and_a_collection() {
    let dir = scratch();
    drop(consumed(dir.path()));
    let store = open_tagged(FJALL, dir.path());
    assert_is_cheap(&store);
    let floor = store.last_position(SLOT).unwrap();
    store.collect(Copy::Live, &[(SLOT, floor)]).unwrap();
    until("the sweep", || store.swept_tombstones().get() == 3_000);
    assert_is_cheap(&store);
    let page = store.snapshot(SLOT).unwrap().page(None, 10, 1_000).unwrap();
    assert_eq!((page.records.len(), page.next), (1, None));
}

#[test]
fn a_reader_teaches_the_store_the_ranges_that_it_lacks() {
    let dir = scratch();
    let store = consumed(dir.path());
    let floor = store.last_position(SLOT).unwrap();
    store.collect(Copy::Live, &[(SLOT, floor)]).unwrap();
    until("the sweep", || store.swept_tombstones().get() == 3_000);
    let nothing = Bytes::new()..Bytes::new();
    store
        .update(move |batch| batch.mark_damaged(&nothing))
        .unwrap();
    assert_eq!(list(&store).1, 3_000, "the engine's own tombstones count");
    store.open_live(&[]).unwrap();
    assert_is_cheap(&store);
}

#[test]
fn ranges_are_stored_only_at_level_9_and_an_earlier_release_voids_them() {
    let stored = |store: &Store| store.shared().catalog().summary.dead_basis != 0;
    let dir = scratch();
    let store = open_tagged(FJALL, dir.path());
    store.keep_lineage(true);
    write(&store, 0..1_000, None);
    store.open_live(&[]).unwrap();
    assert!(!stored(&store) && list(&store).1 < 1_000);

    let dir = scratch();
    let store = consumed(dir.path());
    assert!(stored(&store));
    store.keep_lineage(true);
    let forgotten = store.update(|batch| batch.catalog.summary.dead_basis = 0);
    forgotten.unwrap();
    write(&store, [1_500], Some("hidden"));
    drop(store);
    let keys = list(&Store::open(dir.path()).unwrap()).0;
    assert_eq!(keys, [key(1_500), key(3_000)], "NO-LOST-WRITE");
}

#[test]
fn a_snapshot_gets_no_range_that_is_newer_than_itself() {
    let dir = scratch();
    let store = consumed(dir.path());
    let before = store.shared().catalog().summary.commits;
    write(&store, 3_000..4_000, None);
    store.open_live(&[]).unwrap();
    assert!(store.shared().dead.after(before).is_none(), "NO-LOST-WRITE");
}

#[test]
fn lists_match_a_map_through_random_writes_collections_and_restarts() {
    for (seed, engine) in BUILT_IN.into_iter().enumerate() {
        let (mut rng, dir) = (fastrand::Rng::with_seed(seed as u64), scratch());
        let (mut store, mut model) = (open_tagged(engine, dir.path()), BTreeMap::new());
        let (mut jumps, mut earlier) = (0, None);
        for _ in 0..120 {
            let first = rng.usize(..1_000);
            match rng.u8(..20) {
                0 => {
                    drop((earlier.take(), store));
                    store = open_tagged(engine, dir.path());
                }
                1 => {
                    let floor = store.last_position(SLOT).unwrap();
                    store.collect(Copy::Live, &[(SLOT, floor)]).unwrap();
                }
                kind => {
                    let value = (kind >= 10).then_some("value");
                    let most = if value.is_some() && kind < 18 { 3 } else { 400 };
                    let numbers = first..first + rng.usize(1..most);
                    write(&store, numbers.clone(), value);
                    model.extend(numbers.map(|number| (key(number), value)));
                }
            }
            let live = model.iter().filter(|(_, value)| value.is_some());
            let expected: Vec<String> = live.map(|(key, _)| key.clone()).collect();
            let snapshot = store.snapshot(SLOT).unwrap();
            let (keys, steps) = listed(&snapshot);
            assert_eq!(keys, expected, "NO-LOST-WRITE");
            jumps += usize::from(keys.len() + steps < model.len());
            if let Some((snapshot, expected)) = earlier.replace((snapshot, expected)) {
                assert_eq!(listed(&snapshot).0, expected);
            }
        }
        assert!(jumps > 60, "{jumps}");
    }
}

#[test]
fn a_page_continues_after_a_range() {
    let dir = scratch();
    let store = consumed(dir.path());
    write(&store, [0, 1_500], Some("again"));
    simulated::shrink_pages(1);
    let (snapshot, mut after, mut keys) = (store.snapshot(SLOT).unwrap(), None, Vec::new());
    loop {
        let page = snapshot.page(after.as_deref(), 1, 1_000).unwrap();
        keys.extend(page.records.into_iter().map(|record| record.key));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(keys, [0, 1_500, 3_000].map(key));
}
