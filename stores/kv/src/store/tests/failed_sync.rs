//! A sync fails, and the writes since the last one never reach the disk.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use annulus_test_support::thin_volume::ThinVolume;

use super::*;
use crate::engine::{self, Change, Engine, EngineError, FJALL, Snapshot};

/// While this file is in the data directory, the next sync of a [`Lossy`] engine fails.
const TRIGGER: &str = "fail";

/// fjall, with a journal that loses its unsynced end when a sync fails.
struct Lossy {
    inner: Box<dyn Engine>,
    dir: PathBuf,
    synced_bytes: AtomicU64,
}

impl Lossy {
    fn open(dir: &Path, memory_bytes: u64) -> engine::Result<Box<dyn Engine>> {
        Ok(Box::new(Self {
            inner: (FJALL.open)(dir, memory_bytes)?,
            dir: dir.to_owned(),
            synced_bytes: dir.join("0.jnl").metadata()?.len().into(),
        }))
    }

    fn sync(&self) -> engine::Result<()> {
        let journal = File::options().write(true).open(self.dir.join("0.jnl"))?;
        if fs::remove_file(self.dir.with_file_name(TRIGGER)).is_ok() {
            journal.set_len(self.synced_bytes.load(Relaxed))?;
            return Err(EngineError::NoSpace);
        }
        self.synced_bytes.store(journal.metadata()?.len(), Relaxed);
        Ok(())
    }
}

impl Engine for Lossy {
    fn get(&self, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.inner.get(key)
    }

    fn snapshot(&self) -> engine::Result<Box<dyn Snapshot>> {
        self.inner.snapshot()
    }

    fn commit(&self, changes: &[Change], sync: bool) -> engine::Result<()> {
        self.inner.commit(changes, sync)?;
        if sync { self.sync() } else { Ok(()) }
    }

    fn prepare_reopening(&self) -> engine::Result<()> {
        self.sync()
    }
}

#[test]
fn the_unsynced_commits_that_a_failed_sync_loses_are_repeated() {
    let slots = [SLOT, Slot(4), Slot(5)];
    for is_planned in [false, true] {
        let dir = scratch();
        let store = open_on(EngineKind::new(FJALL.name, Lossy::open), dir.path());
        store.open_live(&slots).unwrap();
        for slot in slots {
            store.begin_reign(&[(slot, Epoch(7))]).unwrap();
        }
        fs::write(dir.path().join(TRIGGER), b"").unwrap();
        if is_planned {
            store.shared().engine.reopen_if_quiet(true).unwrap();
        }
        fill(&store, SLOT, keys(3), 10);
        assert_eq!(store.shared().engine.reopenings(), 1);
        drop(store);
        let store = open_on(FJALL, dir.path());
        let positions = slots.map(|slot| store.last_position(slot).unwrap());
        assert_eq!(positions, [at(7, 3), at(7, 0), at(7, 0)]);
    }
}

/// A store on the volume, with five records.
fn store_on(engine: EngineKind, volume: &ThinVolume) -> (Store, Vec<Record>) {
    let store = open_on(engine, &volume.path("kv"));
    store.open_live(&[SLOT]).unwrap();
    store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
    let records = fill(&store, SLOT, keys(5), 100);
    (store, records)
}

/// A write that needs new blocks.
fn write_large(store: &Store) -> Result<Record, StoreError> {
    let last = store.last_position(SLOT)?;
    let record = put(
        "large",
        at(last.reign.0, last.seq + 1),
        &"x".repeat(100_000),
    );
    store.merge(SLOT, Copy::Live, vec![record.clone()], None)?;
    Ok(record)
}

fn assert_holds(store: &Store, records: &[Record]) {
    for record in records {
        let found = store.get(SLOT, &record.key).unwrap();
        assert!(found.as_ref() == Some(record), "{:?} is lost", record.key);
    }
    assert!(has_true_digest(store, SLOT));
}

#[test]
#[ignore = "needs root and loop devices"]
fn a_write_that_waited_out_a_failed_sync_survives_a_reboot() {
    for engine in BUILT_IN {
        let dir = tempfile::tempdir().unwrap();
        let mut volume = ThinVolume::new(dir.path());
        let (store, mut records) = store_on(engine, &volume);
        store.begin_reign(&[(SLOT, Epoch(2))]).unwrap();
        volume.fill_pool();
        std::thread::scope(|scope| {
            let write = scope.spawn(|| write_large(&store));
            until("two failed syncs", || {
                store.shared().engine.reopenings() >= 2 || write.is_finished()
            });
            volume.free_pool();
            records.push(write.join().unwrap().unwrap());
        });
        assert!(store.shared().engine.reopenings() >= 2);
        drop(store);
        volume.remount();
        assert_holds(&open_on(engine, &volume.path("kv")), &records);
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn writes_after_a_failed_sync_and_a_restart_survive_a_reboot() {
    for engine in BUILT_IN {
        let dir = tempfile::tempdir().unwrap();
        let mut volume = ThinVolume::new(dir.path());
        let (store, mut records) = store_on(engine, &volume);
        // Without ballast or waiting, the first failure ends the store.
        fs::remove_file(volume.path("kv/ballast")).unwrap();
        fs::create_dir(volume.path("kv/ballast")).unwrap();
        store.shared().engine.disk().unwrap().set_waits(false);
        volume.fill_pool();
        assert!(write_large(&store).is_err());
        drop(store);
        fs::remove_dir(volume.path("kv/ballast")).unwrap();
        // redb writes when it opens.
        if engine.name == FJALL.name {
            assert_holds(&open_on(engine, &volume.path("kv")), &records);
        }
        volume.free_pool();
        let store = open_on(engine, &volume.path("kv"));
        records.extend(fill(&store, SLOT, keys(10).skip(5), 100));
        drop(store);
        volume.remount();
        assert_holds(&open_on(engine, &volume.path("kv")), &records);
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn the_commit_that_starts_a_flush_reports_a_failed_sync_of_the_journal() {
    let dir = tempfile::tempdir().unwrap();
    let mut volume = ThinVolume::new(dir.path());
    fs::create_dir(volume.path("fjall")).unwrap();
    let engine = (FJALL.open)(&volume.path("fjall"), 0).unwrap();
    volume.fill_pool();
    let memtable: Change = ("key".into(), Some(vec![1; 2 << 20].into()));
    assert!(engine.commit(&[memtable], false).is_err());
}
