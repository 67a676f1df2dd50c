//! Returning the space of old records, table by table.

use super::*;
use crate::engine::FJALL;

const VALUE_BYTES: usize = 20_000;
const KEYS: usize = 2_000;

#[test]
#[ignore = "slow"]
fn a_few_small_deletes_return_the_space_of_large_records_and_change_no_other() {
    let dir = scratch();
    let store = open_on(FJALL, dir.path());
    store.open_live(&[SLOT]).unwrap();
    store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
    let mut records = fill(&store, SLOT, keys(KEYS), VALUE_BYTES);
    let snapshot = store.read_cut(SLOT).unwrap();
    let deleted = records.iter_mut().enumerate().filter(|(at, _)| at % 4 != 0);
    for (number, record) in deleted {
        (record.version, record.value) = (at(1, (KEYS + number) as u64), None);
    }
    store
        .merge(SLOT, Copy::Live, records.clone(), None)
        .unwrap();
    let live_bytes = (KEYS / 4 * VALUE_BYTES) as u64;
    until("the space to return", || {
        used_bytes(&dir.path().join("fjall")) < 2 * live_bytes
    });
    assert!(store.compactions().get() > 0);
    // An open snapshot delays the purge for a while, and then fails instead of missing records.
    assert!(snapshot.records.last().unwrap().is_err());

    let assert_whole = |store: &Store| {
        let stored = by_key(store.read_cut(SLOT).unwrap().records);
        assert!(stored == by_key(records.iter().cloned().map(Ok)));
        for record in &records {
            assert!(store.get(SLOT, &record.key).unwrap().as_ref() == Some(record));
        }
    };
    assert_whole(&store);
    drop(store);
    assert_whole(&open_on(FJALL, dir.path()));
}

#[test]
#[ignore = "slow"]
fn the_rows_of_a_dropped_replica_do_not_return_when_their_tombstones_are_purged() {
    let dir = scratch();
    let store = open_on(FJALL, dir.path());
    let slots = Vec::from_iter((0..100).map(Slot));
    store.open_live(&slots).unwrap();
    for slot in &slots {
        store.begin_reign(&[(*slot, Epoch(1))]).unwrap();
        fill(&store, *slot, keys(KEYS / 100), VALUE_BYTES);
    }
    let dropped = Vec::from_iter(slots.into_iter().filter(|slot| slot.0 % 10 != 0));
    store.retain(SESSION, &dropped).unwrap();
    store.drop_retained(SESSION, &dropped).unwrap();
    until("the space to return", || {
        used_bytes(&dir.path().join("fjall")) < 10_000_000
    });
    drop(store);
    assert_eq!(row_count(&open_on(FJALL, dir.path())), 2 * KEYS / 10);
}
