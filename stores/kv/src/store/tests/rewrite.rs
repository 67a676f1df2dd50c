//! Which records a new owner writes again before a read may return them.

use annulus_agent::store::{Finish, SealedTail, Stray};

use super::*;
use crate::store::{merge::Merge, writer::Work};

fn replicate(store: &Store, record: Record, acknowledged: Position) {
    let term = record.version.reign;
    let merge = Merge::replicated(SLOT, Copy::Live, term, vec![record], Some(acknowledged));
    store.writer().wait(Work::Merge(merge)).unwrap();
}

fn collect_tail(store: &Store, term: u64, records: Vec<Record>, acknowledged: Option<Position>) {
    let tail = SealedTail::new(SLOT, Epoch(term), records, acknowledged);
    store.merge_sealed(tail).unwrap();
}

/// Takes the slot over in `term`, and returns the keys that got a position in it.
fn rewritten_keys(store: &Store, term: u64) -> Vec<Bytes> {
    store.begin_reign(&[(SLOT, Epoch(term))]).unwrap();
    store.open_term(SLOT, Epoch(term), true).unwrap();
    let records = store.unconfirmed(SLOT).unwrap();
    assert_eq!(records, store.above(SLOT, Some(at(term, 0))).unwrap());
    let mut keys: Vec<_> = records.into_iter().map(|record| record.key).collect();
    keys.sort();
    keys
}

/// The owner of term 1 has died with an unacknowledged write, and has then stored one of term 2.
fn briefly_returned() -> (tempfile::TempDir, Store) {
    let (dir, store) = live();
    replicate(&store, put("kept", at(1, 1), "v"), at(1, 0));
    replicate(&store, put("stranded", at(1, 2), "v"), at(1, 1));
    replicate(&store, put("later", at(2, 2), "v"), at(2, 1));
    (dir, store)
}

/// A follower in term 2, with one settled record and one in doubt.
fn follower() -> (tempfile::TempDir, Store) {
    let (dir, store) = live();
    let entered = store.merge(SLOT, Copy::Live, Vec::new(), Some(at(2, 0)));
    entered.unwrap();
    replicate(&store, put("kept", at(2, 1), "v"), at(2, 0));
    replicate(&store, put("last", at(2, 2), "v"), at(2, 1));
    (dir, store)
}

fn reopen(dir: &Path, store: Store) -> Store {
    drop(store);
    Store::open(dir).unwrap()
}

#[test]
fn a_divergent_record_stays_in_doubt_despite_a_newer_terms_acknowledgements() {
    let (dir, store) = briefly_returned();
    let store = reopen(dir.path(), store);
    assert_eq!(rewritten_keys(&store, 3), ["later", "stranded"]);
}

#[test]
fn a_position_that_an_older_release_accepted_too_early_is_not_trusted() {
    for has_begun_term in [false, true] {
        let (dir, store) = briefly_returned();
        if has_begun_term {
            store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
        }
        let as_released = store.update(|batch| {
            let id = batch.catalog.find(SLOT, Copy::Live).unwrap();
            let area = batch.touch(id);
            (area.acknowledged, area.lineage) = (Some(at(2, 1)), None);
        });
        as_released.unwrap();
        let store = reopen(dir.path(), store);
        assert_eq!(rewritten_keys(&store, 3), ["kept", "later", "stranded"]);
    }
}

#[test]
fn a_record_that_an_older_release_revived_is_rewritten() {
    let (dir, store) = follower();
    collect_tail(&store, 2, vec![put("revived", at(1, 2), "v")], None);
    let as_released = store.update(|batch| {
        let id = batch.catalog.find(SLOT, Copy::Live).unwrap();
        let area = batch.touch(id);
        (area.acknowledged, area.settled) = (Some(at(2, 1)), Vec::new());
    });
    as_released.unwrap();
    let store = reopen(dir.path(), store);
    assert_eq!(rewritten_keys(&store, 3), ["last", "revived"]);
}

#[test]
fn an_old_record_is_in_doubt_by_whichever_path_it_arrives() {
    let old = || put("old", at(1, 2), "v");
    let paths: [&dyn Fn(&Store); 4] = [
        &|store| collect_tail(store, 2, vec![old()], None),
        &|store| store.merge(SLOT, Copy::Live, vec![old()], None).unwrap(),
        &|store| store.restore(SLOT, Copy::Live, vec![old()]).unwrap(),
        &|store| {
            replicate(store, put("old", at(2, 3), "divergent"), at(2, 1));
            let stray = Stray {
                key: "old".into(),
                version: at(2, 3),
                instead: Some(old()),
            };
            store.give_up(SLOT, Copy::Live, vec![stray]).unwrap();
        },
    ];
    for path in paths {
        let (dir, store) = follower();
        path(&store);
        // A successor of 0.7.0 relies on this longer tail.
        assert!(store.common_position(SLOT, Copy::Live, at(2, 2)) < at(1, 2));
        let store = reopen(dir.path(), store);
        assert_eq!(rewritten_keys(&store, 3), ["last", "old"]);
    }
}

#[test]
fn a_lagging_successor_rewrites_only_what_its_source_doubts() {
    let (dir, store) = live();
    store.keep_lineage(false);
    replicate(&store, put("stranded", at(1, 1), "v"), at(1, 0));
    let missed = (2..=3).flat_map(|term| {
        (1..=500).map(move |seq| put(&format!("k{term}-{seq}"), at(term, seq), "v"))
    });
    collect_tail(&store, 3, missed.collect(), Some(at(3, 499)));
    let store = reopen(dir.path(), store);
    assert_eq!(rewritten_keys(&store, 4), ["k3-500", "stranded"]);
}

#[test]
fn a_copy_doubts_what_its_owner_had_not_had_acknowledged() {
    let (_dir, store) = open();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    let mut finish = Finish::new(SLOT, STAGING, at(1, 2));
    finish.records = vec![put("settled", at(1, 1), "v"), put("pending", at(1, 2), "v")];
    (finish.completes, finish.acknowledged) = (true, Some(at(1, 1)));
    store.finish(finish, Box::new(Result::unwrap));
    store.promote(SESSION, &[SLOT]).unwrap();
    assert_eq!(rewritten_keys(&store, 2), ["pending"]);
}

#[test]
fn a_rewrite_that_a_restart_interrupts_leaves_the_slot_closed_and_continues() {
    let (dir, store) = briefly_returned();
    store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
    let mut left = store.begin_rewrite(SLOT, Epoch(3), true).unwrap().unwrap();
    assert!(!store.rewrite_some(SLOT, Epoch(3), &mut left, 1).unwrap());
    drop(left);
    let store = reopen(dir.path(), store);
    assert!(!store.is_open(SLOT, Epoch(3)));
    assert_eq!(rewritten_keys(&store, 3), ["later", "stranded"]);
    assert_eq!(store.last_position(SLOT).unwrap(), at(3, 2));
}

#[test]
fn a_slower_opener_changes_nothing_in_a_term_that_is_open() {
    for may_rewrite in [false, true] {
        let (_dir, store) = briefly_returned();
        store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
        let mut left = store.begin_rewrite(SLOT, Epoch(3), true).unwrap().unwrap();
        store.open_term(SLOT, Epoch(3), may_rewrite).unwrap();
        let opened = store.above(SLOT, None).unwrap();
        assert!(store.rewrite_some(SLOT, Epoch(3), &mut left, 10).unwrap());
        assert_eq!(store.above(SLOT, None).unwrap(), opened);
    }
}

#[test]
fn a_damaged_record_in_doubt_keeps_only_its_own_slot_closed() {
    let (_dir, store) = briefly_returned();
    let other = Slot(4);
    store.open_live(&[other]).unwrap();
    let terms = [(SLOT, Epoch(3)), (other, Epoch(3))];
    store.begin_reign(&terms).unwrap();
    super::positions::damage(&store, "stranded");
    let opened = store.open_term(SLOT, Epoch(3), true);
    assert!(matches!(opened, Err(StoreError::Damaged { .. })));
    assert!(!store.is_open(SLOT, Epoch(3)));
    store.open_term(other, Epoch(3), true).unwrap();
}
