use std::{collections::BTreeMap, fs::File, io::Read, path::Path};

use annulus_agent::{
    digest::{self, Sum},
    store::{Copy, Holding, RangeStore, Record, StoreError, Watermark},
};
use annulus_ring::{Epoch, Position, SessionId, Slot};
use bytes::Bytes;

use super::{Store, StoreOptions, rows};
use crate::{
    engine::{BUILT_IN, EngineKind},
    store::file_system::used_bytes,
};

mod conversion;
mod damage;
mod dead;
mod directory;
mod every_file;
mod explore;
mod failed_sync;
mod positions;
mod purge;
mod rewrite;
mod splits;

const SLOT: Slot = Slot(3);
const SESSION: SessionId = SessionId(7);
const STAGING: Copy = Copy::Staging(SESSION);

fn at(reign: u64, seq: u64) -> Position {
    Position::new(Epoch(reign), seq)
}

fn put(key: &str, version: Position, value: &str) -> Record {
    let value = Some(Bytes::copy_from_slice(value.as_bytes()));
    Record {
        key: Bytes::copy_from_slice(key.as_bytes()),
        version,
        value,
    }
}

fn tombstone(key: &str, version: Position) -> Record {
    Record {
        key: Bytes::copy_from_slice(key.as_bytes()),
        version,
        value: None,
    }
}

fn open() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    (dir, store)
}

/// A store with a live replica of `SLOT` in ownership term 1.
fn live() -> (tempfile::TempDir, Store) {
    let (dir, store) = open();
    store.open_live(&[SLOT]).unwrap();
    store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
    (dir, store)
}

fn open_on(engine: EngineKind, dir: &Path) -> Store {
    let options = StoreOptions {
        engine: Some(engine),
        memory_bytes: Some(0),
        ..StoreOptions::default()
    };
    options.open(dir).unwrap()
}

/// A temporary directory, in memory if possible, for tests that would mostly wait for syncs.
pub(super) fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let dir = match memory.is_dir() {
        true => tempfile::tempdir_in(memory),
        false => tempfile::tempdir(),
    };
    dir.unwrap()
}

fn copy_dir(from: &Path, to: &Path) {
    super::conformance::copy_dir(from, to).unwrap();
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !is_done() {
        assert!(began.elapsed().as_secs() < 60, "waited too long for {what}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

/// The number of rows besides the catalog.
fn row_count(store: &Store) -> usize {
    let (view, mut count) = (store.shared().engine.view().unwrap(), 0);
    let scanned = view.scan(rows::AREAS.end.into()..vec![u8::MAX].into(), |_, _| {
        count += 1;
        std::ops::ControlFlow::Continue(())
    });
    scanned.map(|()| count).unwrap()
}

/// Writes a value of `bytes` to each key of the live replica, in commits of a hundred.
fn fill(
    store: &Store,
    slot: Slot,
    keys: impl Iterator<Item = String>,
    bytes: usize,
) -> Vec<Record> {
    let last = store.last_position(slot).unwrap();
    let record =
        |(key, seq): (String, u64)| put(&key, at(last.reign.0, seq), &format!("{seq:0bytes$}"));
    let records = Vec::from_iter(keys.zip(last.seq + 1..).map(record));
    for piece in records.chunks(100) {
        store.merge(slot, Copy::Live, piece.to_vec(), None).unwrap();
    }
    records
}

fn keys(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("k{number}"))
}

fn by_key(records: impl IntoIterator<Item = Result<Record, StoreError>>) -> Vec<Record> {
    let mut records = Vec::from_iter(records.into_iter().map(Result::unwrap));
    records.sort_by(|one, other| one.key.cmp(&other.key));
    records
}

fn has_true_digest(store: &Store, slot: Slot) -> bool {
    let scanned = store.digest(slot, Copy::Live, None).unwrap();
    store.running_digest(slot, Copy::Live, None).unwrap() == Some(scanned)
}

fn value(store: &Store, key: &str) -> Option<Option<Bytes>> {
    store
        .get(SLOT, key.as_bytes())
        .unwrap()
        .map(|record| record.value)
}

fn naive(records: impl IntoIterator<Item = Record>) -> [u8; 32] {
    let mut sum = Sum::new();
    for record in records {
        sum.add(digest::hash(&record));
    }
    sum.to_bytes()
}

#[test]
fn newest_version_wins_whatever_the_order_of_arrival() {
    let (_dir, store) = live();
    let records = [
        put("k", at(1, 2), "new"),
        put("k", at(1, 1), "old"),
        put("j", at(1, 3), "j"),
    ];
    for record in records {
        store.merge(SLOT, Copy::Live, vec![record], None).unwrap();
    }
    assert_eq!(value(&store, "k"), Some(Some(Bytes::from("new"))));
    // A newer ownership term beats a higher sequence number.
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(2, 1), "reign 2")], None)
        .unwrap();
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 9), "stray")], None)
        .unwrap();
    assert_eq!(value(&store, "k"), Some(Some(Bytes::from("reign 2"))));
    assert_eq!(value(&store, "absent"), None);
}

#[test]
fn the_size_of_live_replicas_is_tracked_and_survives_a_restart() {
    let held = |store: &Store| {
        let held = store.held().expect("counted from the first record on");
        (held.bytes, held.keys)
    };
    let (dir, store) = live();
    assert_eq!(held(&store), (0, 0));
    for (record, expected) in [
        (put("k", at(1, 1), "value"), (6, 1)),
        (put("jj", at(1, 2), "v"), (9, 2)),
        (put("k", at(1, 3), "v"), (5, 2)),
        // An outdated write changes nothing. A tombstone counts only its key's bytes.
        (put("k", at(1, 1), "value"), (5, 2)),
        (tombstone("jj", at(1, 4)), (4, 1)),
    ] {
        store.merge(SLOT, Copy::Live, vec![record], None).unwrap();
        assert_eq!(held(&store), expected);
    }
    let other = Slot(4);
    store.open_staging(SESSION, 1, &[other]).unwrap();
    let staged = vec![put("s", at(1, 1), "s")];
    store.merge(other, STAGING, staged, None).unwrap();
    assert_eq!(held(&store), (4, 1), "what is staged is not held yet");
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(held(&store), (4, 1));
    store.retain(SESSION, &[SLOT]).unwrap();
    assert_eq!(held(&store), (0, 0), "what is retained is no longer held");
}

#[test]
fn tombstones_are_kept_copied_and_digested() {
    let (_dir, store) = live();
    let empty = store.digest(SLOT, Copy::Live, None).unwrap().digest;
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "v")], None)
        .unwrap();
    store
        .merge(SLOT, Copy::Live, vec![tombstone("k", at(1, 2))], None)
        .unwrap();
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "v")], None)
        .unwrap();
    assert_eq!(
        value(&store, "k"),
        Some(None),
        "the put came late and does not return"
    );
    assert_eq!(store.count(SLOT).unwrap(), 0);
    let cut: Vec<Record> = store
        .read_cut(SLOT)
        .unwrap()
        .records
        .collect::<Result<_, _>>()
        .unwrap();
    assert_eq!(cut, [tombstone("k", at(1, 2))]);
    let digest = store.digest(SLOT, Copy::Live, None).unwrap();
    assert_eq!((digest.digest, digest.cut), (naive(cut), at(1, 2)));
    assert_ne!(digest.digest, empty);
    assert_ne!(
        digest.digest,
        naive([put("k", at(1, 2), "")]),
        "an empty value is not a tombstone"
    );
}

#[test]
fn staging_is_hidden_until_promoted() {
    let (_dir, store) = open();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    store
        .merge(SLOT, STAGING, vec![put("k", at(1, 1), "v")], None)
        .unwrap();
    let hidden = |error| {
        matches!(
            error,
            StoreError::Missing {
                copy: Copy::Live,
                ..
            }
        )
    };
    assert!(hidden(store.get(SLOT, b"k").unwrap_err()));
    assert!(hidden(store.count(SLOT).unwrap_err()));
    assert!(hidden(store.read_cut(SLOT).unwrap_err()));
    assert!(hidden(store.tail(SLOT, None).unwrap_err()));
    assert!(hidden(store.last_position(SLOT).unwrap_err()));
    let before = Watermark {
        held: None,
        pending: true,
    };
    assert_eq!(store.watermark(SLOT, STAGING).unwrap(), before);

    store.mark_complete(SLOT, SESSION, at(1, 0)).unwrap();
    let held = Some(at(1, 1));
    assert_eq!(
        store.watermark(SLOT, STAGING).unwrap(),
        Watermark {
            held,
            pending: false
        }
    );
    store.promote(SESSION, &[SLOT]).unwrap();
    store.promote(SESSION, &[SLOT]).unwrap();
    assert_eq!(value(&store, "k"), Some(Some(Bytes::from("v"))));
    assert_eq!(store.count(SLOT).unwrap(), 1);
    assert!(matches!(
        store.watermark(SLOT, STAGING),
        Err(StoreError::Missing { .. })
    ));
}

#[test]
fn staging_one_slot_does_not_affect_the_live_replica_of_another() {
    let (_dir, store) = live();
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "live")], None)
        .unwrap();
    store.open_staging(SESSION, 1, &[Slot(4)]).unwrap();
    store
        .merge(Slot(4), STAGING, vec![put("k", at(1, 5), "staged")], None)
        .unwrap();
    assert_eq!(value(&store, "k"), Some(Some(Bytes::from("live"))));
    store.drop_staging(SESSION).unwrap();
    assert_eq!(value(&store, "k"), Some(Some(Bytes::from("live"))));
    assert_eq!(store.holdings().unwrap().len(), 1);
}

#[test]
fn reopening_staging_keeps_its_data_only_for_the_same_copy_attempt() {
    let (_dir, store) = open();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    store
        .merge(SLOT, STAGING, vec![put("k", at(1, 1), "v")], Some(at(1, 1)))
        .unwrap();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    assert_eq!(store.digest(SLOT, STAGING, None).unwrap().records, 1);
    store.open_staging(SESSION, 2, &[SLOT]).unwrap();
    let fresh = Holding {
        slot: SLOT,
        copy: STAGING,
        attempt: 2,
        watermark: None,
        complete: false,
    };
    assert_eq!(store.holdings().unwrap(), [fresh]);
    store.open_staging(SessionId(8), 1, &[SLOT]).unwrap();
    assert!(matches!(
        store.watermark(SLOT, STAGING),
        Err(StoreError::Missing { .. })
    ));
}

#[test]
fn retained_replicas_are_not_served_and_are_deleted_only_by_their_session() {
    let (_dir, store) = live();
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "v")], None)
        .unwrap();
    store.retain(SESSION, &[SLOT, Slot(9)]).unwrap();
    assert!(matches!(
        store.get(SLOT, b"k"),
        Err(StoreError::Missing { .. })
    ));
    let retained = Copy::Retained(SESSION);
    assert_eq!(store.digest(SLOT, retained, None).unwrap().records, 1);
    store.drop_retained(SessionId(1), &[SLOT]).unwrap();
    assert_eq!(
        store.holdings().unwrap().len(),
        1,
        "another session's permit deletes nothing"
    );
    store.drop_retained(SESSION, &[SLOT]).unwrap();
    assert!(store.holdings().unwrap().is_empty());
}

#[test]
fn demoting_a_replica_to_staging_hides_it_and_keeps_its_later_writes() {
    let (dir, store) = open();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    store.mark_complete(SLOT, SESSION, at(1, 0)).unwrap();
    store.promote(SESSION, &[SLOT]).unwrap();
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "v")], None)
        .unwrap();
    store.demote(SESSION, &[SLOT, Slot(9)]).unwrap();
    store.demote(SESSION, &[SLOT]).unwrap();
    assert!(matches!(
        store.get(SLOT, b"k"),
        Err(StoreError::Missing { .. })
    ));
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    let holdings = store.holdings().unwrap();
    assert_eq!(holdings.len(), 1);
    assert_eq!(holdings[0].copy, STAGING);
    assert!(holdings[0].complete);
    assert_eq!(store.digest(SLOT, STAGING, None).unwrap().records, 1);
    store.drop_staging(SESSION).unwrap();
    assert!(store.holdings().unwrap().is_empty());
}

#[test]
fn all_rows_of_a_dropped_replica_are_deleted_even_across_a_restart() {
    let (dir, store) = open();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    let records = (1..=2_000)
        .map(|seq| put(&format!("k{seq}"), at(1, seq), "v"))
        .collect();
    store.merge(SLOT, STAGING, records, None).unwrap();
    store.drop_staging(SESSION).unwrap();
    // Closing does not wait for the deletion, which resumes after the restart.
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    until("the rows to go", || row_count(&store) == 0);
}

#[test]
fn a_tail_has_the_newest_record_of_each_key_above_a_position() {
    let (_dir, store) = live();
    let records = vec![
        put("a", at(1, 1), "1"),
        put("b", at(1, 2), "2"),
        put("a", at(1, 3), "3"),
        tombstone("c", at(1, 4)),
    ];
    store.merge(SLOT, Copy::Live, records, None).unwrap();
    let tail = |from| {
        let cut = store.tail(SLOT, from).unwrap();
        assert_eq!(cut.position, at(1, 4));
        Vec::from_iter(by_key(cut.records).iter().map(|record| record.version.seq))
    };
    assert_eq!(tail(Some(at(1, 2))), [3, 4]);
    assert_eq!(tail(Some(at(1, 4))), [0_u64; 0]);
    assert_eq!(tail(None), [3, 2, 4], "all");
    assert_eq!(
        tail(Some(at(0, 9))),
        [3, 2, 4],
        "an older reign is below everything"
    );
}

#[test]
fn watermark_reports_a_gap_until_it_is_repaired() {
    let (_dir, store) = live();
    store
        .merge(SLOT, Copy::Live, vec![put("a", at(1, 1), "1")], None)
        .unwrap();
    store
        .merge(SLOT, Copy::Live, vec![put("c", at(1, 3), "3")], None)
        .unwrap();
    let holed = Watermark {
        held: Some(at(1, 1)),
        pending: true,
    };
    assert_eq!(store.watermark(SLOT, Copy::Live).unwrap(), holed);
    assert!(matches!(
        store.digest(SLOT, Copy::Live, None),
        Err(StoreError::Pending { .. })
    ));
    store
        .merge(
            SLOT,
            Copy::Live,
            vec![put("b", at(1, 2), "2")],
            Some(at(1, 2)),
        )
        .unwrap();
    let whole = Watermark {
        held: Some(at(1, 3)),
        pending: false,
    };
    assert_eq!(store.watermark(SLOT, Copy::Live).unwrap(), whole);
    // The watermark covers a new term's first write only once the replica has begun that term.
    store
        .merge(SLOT, Copy::Live, vec![put("d", at(5, 1), "4")], None)
        .unwrap();
    assert!(store.watermark(SLOT, Copy::Live).unwrap().pending);
    store.begin_reign(&[(SLOT, Epoch(5))]).unwrap();
    let whole = Watermark {
        held: Some(at(5, 1)),
        pending: false,
    };
    assert_eq!(store.watermark(SLOT, Copy::Live).unwrap(), whole);
}

#[test]
fn digest_at_an_earlier_cut_equals_a_naive_recomputation() {
    let (_dir, store) = live();
    let mut random = fastrand::Rng::with_seed(11);
    let mut model: BTreeMap<Bytes, Record> = BTreeMap::new();
    let mut expected = vec![naive([])];
    for seq in 1..=300 {
        let key = format!("k{}", random.u32(..20));
        let record = match random.u32(..10) {
            0 => tombstone(&key, at(1, seq)),
            _ => put(&key, at(1, seq), &format!("v{seq}")),
        };
        model.insert(record.key.clone(), record.clone());
        expected.push(naive(model.values().cloned()));
        store.merge(SLOT, Copy::Live, vec![record], None).unwrap();
    }
    for (seq, expected) in (0..).zip(&expected) {
        let found = store.digest(SLOT, Copy::Live, Some(at(1, seq))).unwrap();
        assert_eq!(
            (found.cut, &found.digest),
            (at(1, seq), expected),
            "cut {seq}"
        );
    }
    let ahead = store.digest(SLOT, Copy::Live, Some(at(1, 301)));
    assert!(matches!(ahead, Err(StoreError::NotThere { .. })));
    // Starting an ownership term makes the digests at earlier cuts unavailable.
    store.begin_reign(&[(SLOT, Epoch(2))]).unwrap();
    let base = store.digest(SLOT, Copy::Live, Some(at(2, 0))).unwrap();
    assert_eq!(&base.digest, expected.last().unwrap());
    let older = store.digest(SLOT, Copy::Live, Some(at(1, 299)));
    assert!(matches!(older, Err(StoreError::CutTrimmed { oldest, .. }) if oldest == at(2, 0)));
}

#[test]
fn a_digest_at_a_position_from_before_a_restart_is_reported_as_unavailable() {
    let (dir, store) = live();
    let records = (1..=5).map(|seq| put("k", at(1, seq), "v")).collect();
    store.merge(SLOT, Copy::Live, records, None).unwrap();
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    let trimmed = store.digest(SLOT, Copy::Live, Some(at(1, 3)));
    assert!(
        matches!(trimmed, Err(StoreError::CutTrimmed { .. })),
        "{trimmed:?}"
    );
    store
        .merge(SLOT, Copy::Live, vec![put("j", at(1, 6), "v")], None)
        .unwrap();
    let earlier_digest = store.digest(SLOT, Copy::Live, Some(at(1, 5))).unwrap();
    assert_eq!(earlier_digest.digest, naive([put("k", at(1, 5), "v")]));
}

#[test]
fn acknowledged_writes_survive_a_crash() {
    let (dir, store) = live();
    store.open_staging(SESSION, 3, &[Slot(9)]).unwrap();
    store
        .merge(Slot(9), STAGING, vec![put("s", at(1, 4), "s")], None)
        .unwrap();
    for seq in 1..=50 {
        let record = put(&format!("k{seq}"), at(1, seq), "v");
        store.merge(SLOT, Copy::Live, vec![record], None).unwrap();
    }
    let holdings = store.holdings().unwrap();
    // Simulate a kill by copying the directory while the store is open.
    let image = tempfile::tempdir().unwrap();
    copy_dir(dir.path(), image.path());
    let reopened = Store::open(image.path()).unwrap();
    assert_eq!(reopened.holdings().unwrap(), holdings);
    assert_eq!(reopened.count(SLOT).unwrap(), 50);
    assert_eq!(reopened.last_position(SLOT).unwrap(), at(1, 50));
    let staged = Watermark {
        held: None,
        pending: true,
    };
    assert_eq!(reopened.watermark(Slot(9), STAGING).unwrap(), staged);
    assert_eq!(
        reopened.digest(SLOT, Copy::Live, None).unwrap(),
        store.digest(SLOT, Copy::Live, None).unwrap()
    );
}

#[test]
fn a_tail_from_before_a_copy_has_the_copied_records() {
    let (_dir, store) = open();
    store.open_staging(SESSION, 1, &[SLOT]).unwrap();
    let records = Vec::from_iter(
        keys(100)
            .zip(1..)
            .map(|(key, seq)| put(&key, at(1, seq), "v")),
    );
    let (cut, after) = (at(1, 100), Bytes::new());
    let cursor = annulus_agent::store::CopyCursor { cut, after };
    store
        .merge_page(SLOT, SESSION, records.clone(), cursor)
        .unwrap();
    assert!(row_count(&store) < 120, "old records are not indexed");
    store.mark_complete(SLOT, SESSION, cut).unwrap();
    store.promote(SESSION, &[SLOT]).unwrap();
    for from in [0, 50, 84, 90, 100] {
        let tail = store.above(SLOT, Some(at(1, from as u64))).unwrap();
        assert_eq!(tail, records[from..]);
    }
    assert_eq!(store.holds(SLOT, &records[5]).unwrap(), Some(true));
    assert_eq!(
        store.holds(SLOT, &put("other", at(1, 6), "v")).unwrap(),
        None
    );
}

#[test]
fn collected_tombstones_leave_the_running_digest_at_once_and_the_disk_later() {
    let (dir, store) = live();
    fill(&store, SLOT, keys(3_000), 1);
    let deletes = keys(2_500)
        .zip(3_001..)
        .map(|(key, seq)| tombstone(&key, at(1, seq)));
    store
        .merge(SLOT, Copy::Live, deletes.collect(), None)
        .unwrap();
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.newest_tombstone(SLOT).unwrap(), Some(at(1, 5_500)));
    store.collect(Copy::Live, &[(SLOT, at(1, 5_400))]).unwrap();
    until("the tombstones to go", || {
        assert!(has_true_digest(&store, SLOT));
        row_count(&store) == 2 * 500 + 3 * 100
    });
    assert_eq!(store.digest(SLOT, Copy::Live, None).unwrap().records, 600);
}

#[test]
#[ignore = "long(kv)"]
fn the_files_shrink_after_replicas_are_dropped() {
    let dir = scratch();
    let store = open_on(crate::engine::FJALL, dir.path());
    let slots = Vec::from_iter((0..40).map(Slot));
    store.open_live(&slots).unwrap();
    for slot in &slots {
        store.begin_reign(&[(*slot, Epoch(1))]).unwrap();
        // One replica fills whole tables, and the others share theirs.
        fill(
            &store,
            *slot,
            keys(if slot.0 == 1 { 3_000 } else { 60 }),
            4_000,
        );
    }
    let tables = dir.path().join("fjall/keyspaces");
    assert!(used_bytes(&tables) > 15_000_000);
    store.retain(SESSION, &slots[1..]).unwrap();
    store.drop_retained(SESSION, &slots[1..]).unwrap();
    until("the space to return", || used_bytes(&tables) < 5_000_000);
    until("the rows to go", || row_count(&store) == 2 * 60);
    assert!(has_true_digest(&store, slots[0]));
}

#[test]
fn the_store_tells_the_agent_how_much_free_space_its_engine_needs() {
    let dir = scratch();
    let store = open_on(crate::engine::FJALL, dir.path());
    until("the engine's first upkeep", || {
        let space = store.space().unwrap();
        space.margin() >= annulus_agent::store::Space::floor(space.total_bytes.unwrap())
    });
}

#[test]
fn reading_a_slot_at_a_cut_excludes_later_writes() {
    let (_dir, store) = live();
    store
        .merge(SLOT, Copy::Live, vec![put("a", at(1, 1), "1")], None)
        .unwrap();
    let cut = store.read_cut(SLOT).unwrap();
    let more = vec![put("a", at(1, 2), "2"), put("b", at(1, 3), "3")];
    store.merge(SLOT, Copy::Live, more, None).unwrap();
    assert_eq!(cut.position, at(1, 1));
    let records: Vec<Record> = cut.records.collect::<Result<_, _>>().unwrap();
    assert_eq!(records, [put("a", at(1, 1), "1")]);
}

#[test]
fn queued_writes_share_a_disk_sync() {
    let (_dir, store) = live();
    let before = (store.stats().commits.get(), store.stats().jobs.get());
    let (answer, answers) = std::sync::mpsc::channel();
    for seq in 1..=1_000 {
        let answer = answer.clone();
        let record = put(&format!("k{seq}"), at(1, seq), "v");
        let done = Box::new(move |result: Result<(), StoreError>| answer.send(result).unwrap());
        store
            .submit(SLOT, vec![record], Some(at(1, seq - 1)), done)
            .unwrap();
    }
    for _ in 0..1_000 {
        answers.recv().unwrap().unwrap();
    }
    let stats = store.stats();
    assert_eq!(stats.jobs.get() - before.1, 1_000);
    assert!(
        stats.commits.get() - before.0 < 500,
        "{} commits",
        stats.commits.get()
    );
    assert_eq!(
        store.live_positions(SLOT),
        Some((Some(at(1, 1_000)), Some(at(1, 999))))
    );
}

/// A redb row guard does not keep its page from being reused. redb's assertions catch that mistake.
#[test]
fn reads_concurrent_with_writes_never_see_a_reused_page() {
    let dir = scratch();
    let store = open_on(crate::engine::REDB, dir.path());
    store.open_live(&[SLOT]).unwrap();
    let value = "v".repeat(300);
    let keys: Vec<_> = (0..50).map(|key| format!("k{key}")).collect();
    let first = keys
        .iter()
        .zip(1..)
        .map(|(key, seq)| put(key, at(1, seq), &value))
        .collect();
    store.merge(SLOT, Copy::Live, first, None).unwrap();
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    for key in &keys {
                        let found = store.get(SLOT, key.as_bytes()).unwrap().unwrap();
                        assert_eq!(found.value.as_deref(), Some(value.as_bytes()));
                        assert_eq!(found.key, key.as_bytes());
                    }
                }
            });
        }
        for round in 1..=150 {
            let again = keys.iter().zip(1..);
            let again = again
                .map(|(key, seq)| put(key, at(1, round * 50 + seq), &value))
                .collect();
            store.merge(SLOT, Copy::Live, again, None).unwrap();
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

#[tokio::test]
async fn a_writer_thread_panic_fails_the_store_and_is_reported() {
    let (_dir, store) = live();
    let failed = store.failed();
    let answer = tokio::task::spawn_blocking({
        let store = store.clone();
        move || store.execute(|_| panic!("as an assertion of the engine would"))
    });
    assert!(answer.await.unwrap().is_err());
    let failed = tokio::time::timeout(std::time::Duration::from_secs(10), failed).await;
    assert!(failed.unwrap().to_string().contains("panicked"));
    assert!(matches!(
        store.get(SLOT, b"k"),
        Err(StoreError::Backend { .. })
    ));
}

/// A former owner's divergent records are atomically replaced by the new owner's versions.
#[test]
fn divergent_records_are_replaced_by_the_owners_and_newer_writes_are_kept() {
    let (dir, store) = live();
    let (kept, stray) = (put("both", at(1, 1), "1"), put("both", at(1, 5), "2"));
    let records = vec![kept.clone(), put("alone", at(1, 4), "2"), stray];
    store.merge(SLOT, Copy::Live, records, None).unwrap();
    store
        .merge(SLOT, Copy::Live, vec![put("raced", at(1, 6), "2")], None)
        .unwrap();
    store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
    assert_eq!(store.fork(SLOT).unwrap(), Some(at(1, 1)));
    // This key is overwritten in the new term before its divergent record is discarded.
    let newer = put("raced", at(3, 1), "3");
    store
        .merge(SLOT, Copy::Live, vec![newer.clone()], None)
        .unwrap();
    let stray = |key: &str, seq, instead: Option<&Record>| annulus_agent::store::Stray {
        key: Bytes::copy_from_slice(key.as_bytes()),
        version: at(1, seq),
        instead: instead.cloned(),
    };
    let strays = vec![
        stray("both", 5, Some(&kept)),
        stray("alone", 4, None),
        stray("raced", 6, None),
        stray("never", 9, None),
    ];
    for _ in 0..2 {
        store.give_up(SLOT, Copy::Live, strays.clone()).unwrap();
    }
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(value(&store, "both"), Some(Some(Bytes::from("1"))));
    assert_eq!(value(&store, "alone"), None);
    assert_eq!(value(&store, "raced"), Some(Some(Bytes::from("3"))));
    let digest = store.digest(SLOT, Copy::Live, None).unwrap();
    assert_eq!(digest.digest, naive([kept.clone(), newer.clone()]));
    let versions: Result<Vec<_>, _> = store.versions(SLOT, Copy::Live, None).unwrap().collect();
    let held = [&kept, &newer].map(|record| (record.key.clone(), record.version));
    let mut versions = versions.unwrap();
    versions.sort();
    assert_eq!(versions, held);
    let above: Vec<_> = store
        .versions(SLOT, Copy::Live, Some(at(1, 1)))
        .unwrap()
        .collect();
    assert_eq!(above.len(), 1);
    assert_eq!(store.find(SLOT, Copy::Live, b"both").unwrap(), Some(kept));
    assert_eq!(
        store.fork(SLOT).unwrap(),
        Some(at(1, 1)),
        "kept over a restart"
    );
}

#[test]
fn earlier_digests_are_unavailable_after_divergent_records_are_discarded() {
    let (_dir, store) = live();
    store
        .merge(SLOT, Copy::Live, vec![put("k", at(1, 1), "1")], None)
        .unwrap();
    let whole = store.digest(SLOT, Copy::Live, Some(at(1, 1))).unwrap();
    store
        .merge(SLOT, Copy::Live, vec![put("l", at(1, 2), "1")], None)
        .unwrap();
    let earlier = store.digest(SLOT, Copy::Live, Some(at(1, 1))).unwrap();
    assert_eq!(earlier, whole);
    let stray = annulus_agent::store::Stray {
        key: Bytes::from("k"),
        version: at(1, 1),
        instead: None,
    };
    store.give_up(SLOT, Copy::Live, vec![stray]).unwrap();
    let trimmed = store.digest(SLOT, Copy::Live, Some(at(1, 1)));
    assert!(
        matches!(trimmed, Err(StoreError::CutTrimmed { .. })),
        "{trimmed:?}"
    );
    let now = store.digest(SLOT, Copy::Live, None).unwrap();
    assert_eq!(now.digest, naive([put("l", at(1, 2), "1")]));
}
