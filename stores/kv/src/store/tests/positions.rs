//! Within a term, a position stands for one record.

use super::*;
use crate::store::{PositionTaken, merge::Merge, writer::Work};

fn write(store: &Store, records: Vec<Record>) -> Result<(), StoreError> {
    store
        .writer()
        .wait(Work::Merge(Merge::own(SLOT, records, None)))
}

fn replicate(store: &Store, record: Record) -> Result<(), StoreError> {
    let merge = Merge::replicated(SLOT, Copy::Live, record.version.reign, vec![record], None);
    store.writer().wait(Work::Merge(merge))
}

pub(super) fn damage(store: &Store, key: &'static str) {
    let damaged = store.execute(move |batch| {
        let id = batch.find(SLOT, Copy::Live)?;
        let row_key = batch.touch(id).extent.record_key(key.as_bytes());
        batch.corrupt(id, row_key)
    });
    damaged.unwrap();
}

#[test]
fn a_failed_commit_uses_up_its_positions_even_after_a_restart() {
    let (dir, store) = live();
    write(&store, vec![put("damaged", at(1, 1), "v")]).unwrap();
    damage(&store, "damaged");
    let keys = [("before", 2), ("damaged", 3), ("after", 4)];
    let records = keys.map(|(key, seq)| put(key, at(1, seq), "v"));
    assert!(write(&store, records.to_vec()).is_err());
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    let watermark = store.watermark(SLOT, Copy::Live).unwrap();
    assert_eq!((watermark.held, watermark.pending), (Some(at(1, 4)), false));
    let again = write(&store, vec![put("other", at(1, 4), "v")]);
    assert!(again.is_err_and(|error| PositionTaken::is_cause_of(&error)));
}

#[test]
fn an_owner_closes_the_gap_that_an_older_release_left() {
    let (dir, store) = live();
    let records = vec![put("a", at(1, 1), "v"), put("b", at(1, 3), "v")];
    store.merge(SLOT, Copy::Live, records, None).unwrap();
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    store.open_term(SLOT, Epoch(1), true).unwrap();
    assert_eq!(store.last_position(SLOT).unwrap(), at(1, 3));
}

#[test]
fn a_replica_refuses_a_different_write_at_a_position_that_it_holds() {
    let (_dir, store) = live();
    // The second lies above a gap.
    for (key, seq) in [("a", 1), ("b", 3)] {
        let held = put(key, at(1, seq), "v");
        replicate(&store, held.clone()).unwrap();
        for other in [put(key, at(1, seq), "w"), put("c", at(1, seq), "v")] {
            let refused = replicate(&store, other);
            assert!(refused.is_err_and(|error| PositionTaken::is_cause_of(&error)));
        }
        replicate(&store, held.clone()).unwrap();
        assert_eq!(store.get(SLOT, key.as_bytes()).unwrap(), Some(held));
    }
}

#[test]
fn a_repair_replaces_a_different_record_at_the_same_position() {
    let (_dir, store) = live();
    replicate(&store, put("k", at(1, 2), "repeated")).unwrap();
    let owners = put("k", at(1, 2), "owner's");
    let repaired = store.merge(SLOT, Copy::Live, vec![owners.clone()], Some(at(1, 2)));
    repaired.unwrap();
    assert_eq!(store.above(SLOT, Some(at(1, 0))).unwrap(), [owners]);
}
