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

/// Leaves the files of a flush whose last sync failed: `current` names the new manifest, and the previous
/// manifest and the journal are still there. Returns the new manifest and the records.
fn unfinished_flush(dir: &Path) -> (PathBuf, Vec<Record>) {
    let keyspace = dir.join("fjall/keyspaces/1");
    let manifest = || {
        let current = fs::read(keyspace.join("current")).unwrap();
        let version = u64::from_le_bytes(*current.first_chunk().unwrap());
        keyspace.join(format!("v{version}"))
    };
    let store = open_on(FJALL, dir);
    store.open_live(&[SLOT]).unwrap();
    store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
    let mut records = fill(&store, SLOT, keys(5), 100);
    store.shared().engine.reopen_if_quiet(true).unwrap();
    records.extend(fill(&store, SLOT, keys(10).skip(5), 100));
    drop(store);
    let kept = [manifest(), dir.join("fjall/0.jnl")].map(|path| (fs::read(&path).unwrap(), path));
    let engine = (FJALL.open)(&dir.join("fjall"), 0).unwrap();
    engine.prepare_reopening().unwrap();
    drop(engine);
    for (bytes, path) in kept {
        assert_ne!(path, manifest());
        fs::write(path, bytes).unwrap();
    }
    (manifest(), records)
}

#[test]
fn an_interrupted_rewrite_of_the_manifest_loses_nothing() {
    let rewrites: [fn(&mut Vec<u8>); 4] = [
        |_| {},
        Vec::clear,
        |bytes| bytes.truncate(bytes.len() / 2),
        |bytes| bytes.fill(0),
    ];
    for rewrite in rewrites {
        let dir = scratch();
        let (manifest, mut records) = unfinished_flush(dir.path());
        let mut bytes = fs::read(&manifest).unwrap();
        rewrite(&mut bytes);
        fs::write(manifest, bytes).unwrap();
        assert_holds(&open_on(FJALL, dir.path()), &records);

        let store = open_on(FJALL, dir.path());
        records.extend(fill(&store, SLOT, keys(15).skip(10), 100));
        store.shared().engine.reopen_if_quiet(true).unwrap();
        assert_holds(&store, &records);
    }
}

#[test]
fn the_previous_manifest_is_not_used_once_its_journal_or_a_table_is_gone() {
    for is_table in [false, true] {
        let dir = scratch();
        let (manifest, _) = unfinished_flush(dir.path());
        fs::write(&manifest, b"").unwrap();
        let tables = manifest.with_file_name("tables").read_dir().unwrap();
        let gone = match is_table {
            true => tables.map(|table| table.unwrap().path()).min().unwrap(),
            false => dir.path().join("fjall/0.jnl"),
        };
        fs::remove_file(gone).unwrap();
        let current = || fs::read(manifest.with_file_name("current")).unwrap();
        let before = current();
        let error = Store::open(dir.path()).map(drop).unwrap_err().to_string();
        assert!(error.contains(manifest.to_str().unwrap()), "{error}");
        assert_eq!(current(), before);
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
