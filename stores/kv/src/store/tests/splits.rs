//! Doubling the slots of a ring whose hash the store knows.

use std::sync::Arc;

use annulus_agent::store::KeyHash;

use super::*;
use crate::store::{merge::Merge, writer::Work};

const HALVES: [Slot; 2] = [Slot(6), Slot(7)];

fn slot_of(key: &[u8], bits: u8) -> Slot {
    Slot::of(KeyHash::default().hash(key), bits)
}

/// A store with 500 records in `SLOT`, one of four.
fn filled() -> (tempfile::TempDir, Store, Vec<Record>) {
    let (dir, store) = live();
    let keys = keys(9_000).filter(|key| slot_of(key.as_bytes(), 2) == SLOT);
    let records = fill(&store, SLOT, keys.take(500), 1_000);
    (dir, store, records)
}

fn split(store: &Store, bits: u8) {
    store
        .split(bits, Arc::new(move |key| slot_of(key, bits)))
        .unwrap();
}

fn of_slot(records: &[Record], slot: Slot, bits: u8) -> Vec<Record> {
    let records = records.iter().filter(|one| slot_of(&one.key, bits) == slot);
    by_key(records.cloned().map(Ok))
}

#[test]
fn a_split_moves_no_record_and_leaves_the_digests_to_a_read_back() {
    let (dir, store, records) = filled();
    let (held, before) = (store.held(), used_bytes(dir.path()));
    split(&store, 3);
    assert!(used_bytes(dir.path()) < before + 100_000);
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.held(), held);
    assert_eq!(store.unchecked(), HALVES.map(|half| (half, Copy::Live)));
    for half in HALVES {
        let own = of_slot(&records, half, 3);
        assert_eq!(by_key(store.read_cut(half).unwrap().records), own);
        assert_eq!(store.running_digest(half, Copy::Live, None).unwrap(), None);
        let key = String::from_utf8(own[0].key.to_vec()).unwrap();
        fill(&store, half, [key].into_iter(), 1_000);
        store
            .read_back(half, Copy::Live, &mut || panic!("no damage"))
            .unwrap();
        assert!(has_true_digest(&store, half));
    }
    assert_eq!((store.unchecked(), store.held()), (Vec::new(), held));
}

#[test]
fn dropping_one_half_keeps_the_rows_of_the_others() {
    let (_dir, store, records) = filled();
    // Records that are in doubt would keep their index rows through a split.
    let acknowledged = store.update(|batch| {
        let id = batch.catalog.find(SLOT, Copy::Live).unwrap();
        let area = batch.touch(id);
        area.acknowledged = area.held;
    });
    acknowledged.unwrap();
    split(&store, 3);
    split(&store, 4);
    store.retain(SESSION, &[Slot(13)]).unwrap();
    store.drop_retained(SESSION, &[Slot(13)]).unwrap();
    let left = records.len() - of_slot(&records, Slot(13), 4).len();
    until("the rows to go", || row_count(&store) == left);
    for slot in [12, 14, 15].map(Slot) {
        assert_eq!(
            by_key(store.read_cut(slot).unwrap().records),
            of_slot(&records, slot, 4)
        );
    }
}

#[test]
fn a_half_keeps_its_tail_and_its_gap() {
    let (dir, store, mut records) = filled();
    records[0].version = at(1, 502);
    let late = vec![records[0].clone()];
    let merge = Merge::replicated(SLOT, Copy::Live, Epoch(1), late, Some(at(1, 490)));
    store.writer().wait(Work::Merge(merge)).unwrap();
    split(&store, 3);
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert!(
        store
            .watermark(slot_of(&records[0].key, 3), Copy::Live)
            .unwrap()
            .pending
    );
    // The first position is below the index that was carried over.
    for (half, from) in HALVES
        .into_iter()
        .flat_map(|half| [(half, 100), (half, 490)])
    {
        let mut expected = of_slot(&records, half, 3);
        expected.retain(|record| record.version > at(1, from));
        assert_eq!(
            by_key(store.tail(half, Some(at(1, from))).unwrap().records),
            expected
        );
    }
}

#[test]
fn rows_in_another_order_than_the_rings_are_rewritten_once_they_fit() {
    let (_dir, store) = live();
    let ring = KeyHash {
        seed: 7,
        ..KeyHash::default()
    };
    let keys = keys(900).filter(|key| Slot::of(ring.hash(key.as_bytes()), 2) == SLOT);
    let records = fill(&store, SLOT, keys, 10);
    let split = || store.split(3, Arc::new(move |key| Slot::of(ring.hash(key), 3)));
    store.pretend_full(true);
    let refused = split();
    assert!(matches!(
        refused,
        Err(annulus_agent::store::StoreError::NoSpace { .. })
    ));
    store.pretend_full(false);
    split().unwrap();
    for record in records {
        let half = Slot::of(ring.hash(&record.key), 3);
        assert_eq!(store.get(half, &record.key).unwrap(), Some(record));
    }
    assert!(HALVES.iter().all(|half| has_true_digest(&store, *half)));
}

#[test]
fn a_damaged_replica_splits_into_halves_that_report_the_damage() {
    let other_order = KeyHash {
        seed: 7,
        ..KeyHash::default()
    };
    for (ring, loses_all) in [KeyHash::default(), other_order]
        .into_iter()
        .flat_map(|ring| [(ring, false), (ring, true)])
    {
        let (dir, store) = live();
        let keys = keys(400).filter(|key| Slot::of(ring.hash(key.as_bytes()), 2) == SLOT);
        let records = fill(&store, SLOT, keys, 10);
        let key = store.damage_record(SLOT).unwrap();
        if loses_all {
            store.lose_records(SLOT).unwrap();
        }
        let half_of = move |key: &[u8]| Slot::of(ring.hash(key), 3);
        store.split(3, Arc::new(half_of)).unwrap();
        drop(store);

        let store = Store::open(dir.path()).unwrap();
        let read = store.get(half_of(&key), &key);
        assert!(matches!(read, Err(StoreError::Damaged { .. })), "{read:?}");
        for half in HALVES {
            let reports = damage::read_back(&store, half).unwrap();
            assert!(reports == 1 || half != half_of(&key));
        }
        let left: u64 = HALVES.iter().map(|half| store.count(*half).unwrap()).sum();
        assert_eq!(left as usize, if loses_all { 0 } else { records.len() - 1 });
    }
}
