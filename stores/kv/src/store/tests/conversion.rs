//! Conversions to and from format 1.

use super::*;
use crate::{
    engine::{self, Change, Engine, EngineError, FJALL, Snapshot},
    store::{OpenError, directory::FILE, downgrade, released},
};

type Picture = Vec<(Holding, Watermark, Option<Position>, Vec<Record>)>;

fn picture(store: &Store) -> Picture {
    let replica = |holding: Holding| {
        let Holding { slot, copy, .. } = holding;
        let records = by_key(store.records(slot, copy).unwrap().unwrap());
        (
            holding,
            store.watermark(slot, copy).unwrap(),
            store.collected(slot, copy),
            records,
        )
    };
    Vec::from_iter(store.holdings().unwrap().into_iter().map(replica))
}

/// A directory of format 1 with replicas in every role, and what it holds.
fn released_directory(value_bytes: usize) -> (tempfile::TempDir, Picture) {
    let dir = scratch();
    let store = Store::open(dir.path()).unwrap();
    for slot in [SLOT, Slot(4)] {
        store.open_live(&[slot]).unwrap();
        store.begin_reign(&[(slot, Epoch(1))]).unwrap();
        fill(&store, slot, keys(5_000), value_bytes);
    }
    let deletes = vec![tombstone("k1", at(1, 5_001)), tombstone("k2", at(1, 5_003))];
    store.merge(SLOT, Copy::Live, deletes, None).unwrap();
    store.collect(Copy::Live, &[(SLOT, at(1, 5_001))]).unwrap();
    store.retain(SessionId(2), &[Slot(4)]).unwrap();
    store.open_staging(SESSION, 3, &[Slot(5)]).unwrap();
    store
        .merge(Slot(5), STAGING, vec![put("s", at(1, 4), "s")], None)
        .unwrap();
    let before = picture(&store);
    drop(store);
    let done = downgrade(dir.path()).unwrap();
    assert_eq!(
        (done.converted, done.replicas, done.records),
        (true, 3, 10_000)
    );
    (dir, before)
}

#[test]
#[ignore = "slow"]
fn a_directory_keeps_everything_through_both_conversions() {
    let (dir, before) = released_directory(10);
    for engine in BUILT_IN {
        assert!(!downgrade(dir.path()).unwrap().converted);
        let store = open_on(engine, dir.path());
        assert!(picture(&store) == before);
        for (from, count) in [(10, 4_991), (4_990, 11)] {
            assert_eq!(store.above(SLOT, Some(at(1, from))).unwrap().len(), count);
        }
        assert_eq!(store.newest_tombstone(SLOT).unwrap(), Some(at(1, 5_003)));
        assert!(matches!(
            downgrade(dir.path()),
            Err(OpenError::Engine { .. })
        ));
        drop(store);
        assert!(downgrade(dir.path()).unwrap().converted);
        assert!(!dir.path().join(engine.name).exists());
    }
}

/// fjall, until its second large commit.
struct Failing(Box<dyn Engine>, std::sync::atomic::AtomicBool);

impl Engine for Failing {
    fn get(&self, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.0.get(key)
    }

    fn snapshot(&self) -> engine::Result<Box<dyn Snapshot>> {
        self.0.snapshot()
    }

    fn commit(&self, changes: &[Change], sync: bool) -> engine::Result<()> {
        match changes.len() > 100 && self.1.swap(true, std::sync::atomic::Ordering::Relaxed) {
            true => Err(EngineError::Other("the disk is gone".into())),
            false => self.0.commit(changes, sync),
        }
    }
}

fn interrupt_conversion(dir: &Path) {
    let open: engine::Open =
        |dir, memory| Ok(Box::new(Failing((FJALL.open)(dir, memory)?, false.into())));
    let options = StoreOptions {
        engine: Some(EngineKind::new(FJALL.name, open)),
        ..StoreOptions::default()
    };
    options.open(dir).unwrap_err();
}

#[test]
#[ignore = "slow"]
fn an_interrupted_conversion_continues_where_it_was() {
    let (dir, before) = released_directory(700);
    interrupt_conversion(dir.path());
    let store = Store::open(dir.path()).unwrap();
    assert!(picture(&store) == before);
    assert_eq!(
        store.stats().commits.get(),
        2,
        "the second piece, and the end"
    );
}

#[test]
#[ignore = "slow"]
fn a_conversion_starts_again_if_a_released_version_has_written_meanwhile() {
    let (dir, _) = released_directory(700);
    interrupt_conversion(dir.path());
    // A repair changes a record that was already copied, and nothing else.
    let repaired = put("k0", at(1, 1), "repaired");
    let database = released::open(&dir.path().join(FILE)).unwrap();
    let txn = database.begin_write().unwrap();
    let (header, body) = rows::record_parts(&repaired);
    let key = released::row_key(crate::store::catalog::AreaId(1), b"k0");
    let mut records = txn.open_table(released::RECORDS).unwrap();
    assert!(
        records
            .insert(&key[..], &[&header, body].concat()[..])
            .unwrap()
            .is_some()
    );
    drop(records);
    txn.commit().unwrap();
    drop(database);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.get(SLOT, b"k0").unwrap(), Some(repaired));
}

#[test]
#[ignore = "slow"]
fn a_damaged_file_of_format_1_is_not_converted() {
    let (dir, _) = released_directory(10);
    let path = dir.path().join(FILE);
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(10).position(|part| part == b"0000004321");
    bytes[at.unwrap()] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert!(matches!(
        Store::open(dir.path()),
        Err(OpenError::Corrupt { .. })
    ));
}

#[test]
#[ignore = "slow"]
fn a_conversion_never_replaces_an_engine_that_has_served() {
    let ((old, _), (dir, store)) = (released_directory(1), live());
    fill(&store, SLOT, keys(7), 1);
    drop(store);
    std::fs::copy(old.path().join(FILE), dir.path().join(FILE)).unwrap();
    assert!(Store::open(dir.path()).is_err() && downgrade(dir.path()).is_err());
    std::fs::remove_file(dir.path().join(FILE)).unwrap();
    assert_eq!(Store::open(dir.path()).unwrap().count(SLOT).unwrap(), 7);
}
