//! Tests an [`Engine`] with the agent's conformance suite, which crashes the store after and during each call.

use std::{
    cell::RefCell,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use annulus_agent::{
    conformance::{self, Lab, OpenError, Report, Subject},
    store::{Copy, RangeStore, Record, StoreError},
};
use annulus_ring::{Position, Slot};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{MIN_MEMORY_BYTES, Store, StoreOptions};
use crate::engine::{self, Change, Engine, EngineError, EngineKind, Snapshot};

/// Runs every check on a store with this engine, in directories below `scratch`. The suite opens the engine
/// hundreds of times, so a file system in memory is much faster.
#[must_use]
pub fn run(engine: EngineKind, scratch: &Path) -> Report {
    conformance::run(&KvLab(engine), scratch)
}

/// Copies a directory, but not the ballast, nor the hole at the end of a preallocated file.
pub(super) fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in from.read_dir()? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        if path.is_dir() {
            copy_dir(&path, &to.join(name))?;
        } else if name != super::disk::BALLAST_FILE {
            let (mut source, mut copy) = (File::open(&path)?, File::create(to.join(name))?);
            let length = source.metadata()?.len();
            let data = crate::store::file_system::data_end(&source).unwrap_or(length);
            source.seek(SeekFrom::Start(0))?;
            io::copy(&mut source.take(data), &mut copy)?;
            copy.set_len(length)?;
        }
    }
    Ok(())
}

struct KvLab(EngineKind);

fn open(engine: EngineKind, dir: &Path) -> Result<Store, super::OpenError> {
    let options = StoreOptions {
        engine: Some(engine),
        memory_bytes: Some(MIN_MEMORY_BYTES),
        ..StoreOptions::default()
    };
    options.open(dir)
}

impl Lab for KvLab {
    fn open(&self, dir: &Path) -> Result<Box<dyn Subject>, OpenError> {
        Ok(Box::new(open(self.0, dir)?))
    }

    /// Simulates a crash by reopening a copy of the files taken before the engine closed them.
    fn crash(&self, store: Box<dyn Subject>, dir: &Path) -> Result<Box<dyn Subject>, OpenError> {
        let image = dir.with_extension("image");
        // Ends the deletions in the background, which would change files during the copy.
        (0..3).try_for_each(|_| store.open_live(&[]))?;
        copy_dir(dir, &image)?;
        drop(store);
        fs::remove_dir_all(dir)?;
        fs::rename(&image, dir)?;
        self.open(dir)
    }

    fn fork(&self, from: &Path, to: &Path) -> Result<(), OpenError> {
        Ok(copy_dir(from, to)?)
    }

    fn open_failing(&self, dir: &Path, writes: u64) -> Option<Result<Box<dyn Subject>, OpenError>> {
        let opened = open_faulty(self.0, dir).map(|(store, faults)| {
            faults.commits_left.store(writes, Ordering::SeqCst);
            Box::new(store) as Box<dyn Subject>
        });
        Some(opened)
    }
}

#[derive(Default)]
struct Faults {
    commits_left: AtomicU64,
    /// Commits hang while a test holds this lock.
    gate: Mutex<()>,
    /// How often the engine still reports a backlog.
    backlog: AtomicU64,
}

thread_local! {
    /// For the next engine that this thread opens.
    static NEXT: RefCell<Option<(EngineKind, Arc<Faults>)>> = const { RefCell::new(None) };
}

/// An engine whose commits fail or hang on demand.
struct Faulty(Box<dyn Engine>, Arc<Faults>);

fn open_faulty(inner: EngineKind, dir: &Path) -> Result<(Store, Arc<Faults>), OpenError> {
    let faults = Arc::new(Faults::default());
    faults.commits_left.store(u64::MAX, Ordering::SeqCst);
    NEXT.set(Some((inner, faults.clone())));
    let kind = EngineKind::new(inner.name, |dir, memory_bytes| {
        let (inner, faults) = NEXT.take().ok_or(EngineError::Stopped)?;
        Ok(Box::new(Faulty((inner.open)(dir, memory_bytes)?, faults)))
    });
    Ok((open(kind, dir)?, faults))
}

/// Lowers the counter, unless it is 0.
fn count_down(counter: &AtomicU64) -> bool {
    let lower = |left: u64| left.checked_sub(1);
    (counter.try_update(Ordering::SeqCst, Ordering::SeqCst, lower)).is_ok()
}

impl Engine for Faulty {
    fn get(&self, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.0.get(key)
    }

    fn snapshot(&self) -> engine::Result<Box<dyn Snapshot>> {
        self.0.snapshot()
    }

    fn has_backlog(&self) -> bool {
        count_down(&self.1.backlog)
    }

    fn commit(&self, changes: &[Change], sync: bool) -> engine::Result<()> {
        drop(self.1.gate.lock());
        if !count_down(&self.1.commits_left) {
            return Err(EngineError::Other("the disk is gone".into()));
        }
        self.0.commit(changes, sync)
    }
}

impl Subject for Store {
    fn write(&self, slot: Slot, key: &[u8], value: Option<&[u8]>) -> Result<Position, StoreError> {
        // Like an owner, assign the next position and commit it locally.
        let last = self.last_position(slot)?;
        let version = Position::new(last.reign, last.seq + 1);
        let record = Record {
            key: Bytes::copy_from_slice(key),
            version,
            value: value.map(Bytes::copy_from_slice),
        };
        self.merge(slot, Copy::Live, vec![record], None)?;
        Ok(version)
    }

    fn read(&self, slot: Slot, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.get(slot, key)?.and_then(|record| record.value))
    }

    fn scan(&self, slot: Slot) -> Result<Vec<Bytes>, StoreError> {
        let records = self.reading(slot, Copy::Live)?.records();
        let keys = records.filter_map(|record| match record {
            Ok(record) => record.value.is_some().then_some(Ok(record.key)),
            Err(error) => Some(Err(error)),
        });
        keys.collect()
    }

    fn count(&self, slot: Slot) -> Result<u64, StoreError> {
        Self::count(self, slot)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::{
        engine::{FJALL, REDB},
        store::tests::scratch,
    };

    #[test]
    #[ignore = "slow"]
    fn the_store_passes_the_conformance_suite() {
        let report = run(FJALL, scratch().path());
        assert!(report.passed_all(), "{report}");
    }

    #[test]
    #[ignore = "slow"]
    fn the_store_passes_the_conformance_suite_on_redb() {
        let report = run(REDB, scratch().path());
        assert!(report.passed_all(), "{report}");
    }

    #[test]
    fn a_copy_waits_for_the_engines_backlog_and_a_client_does_not() {
        let dir = scratch();
        drop(open(FJALL, dir.path()).unwrap());
        let (store, faults) = open_faulty(FJALL, dir.path()).unwrap();
        let (session, term) = (annulus_ring::SessionId(1), annulus_ring::Epoch(1));
        store.open_live(&[Slot(0)]).unwrap();
        store.begin_reign(&[(Slot(0), term)]).unwrap();
        store.open_staging(session, 1, &[Slot(1)]).unwrap();
        faults.backlog.store(2, Ordering::SeqCst);
        let cut = store.write(Slot(0), b"k", None).unwrap();
        assert_eq!(faults.backlog.load(Ordering::SeqCst), 2);
        let after = Bytes::new();
        let cursor = annulus_agent::store::CopyCursor { cut, after };
        store
            .merge_page(Slot(1), session, Vec::new(), cursor)
            .unwrap();
        assert_eq!(faults.backlog.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn a_queued_write_keeps_its_admission_after_the_caller_gives_up() {
        let dir = scratch();
        drop(open(FJALL, dir.path()).unwrap());
        let (store, faults) = open_faulty(FJALL, dir.path()).unwrap();
        store.open_live(&[Slot(0)]).unwrap();
        let record = Record {
            key: Bytes::from_static(b"k"),
            version: Position::new(annulus_ring::Epoch(1), 1),
            value: Some(Bytes::new()),
        };
        let (admission, released) = std::sync::mpsc::channel::<()>();
        let hanging = faults.gate.lock();
        let write = store.merge_durably(
            (Slot(0), Copy::Live),
            record.version.reign,
            vec![record],
            None,
            admission,
        );
        assert!(futures::FutureExt::now_or_never(write).is_none());
        let is_held = released.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty);
        drop(hanging);
        assert!(is_held && released.recv().is_err());
        assert!(store.get(Slot(0), b"k").unwrap().is_some());
    }

    #[test]
    fn a_hanging_sync_is_reported_as_a_stall_without_client_writes() {
        let dir = scratch();
        drop(open(FJALL, dir.path()).unwrap());
        let (store, faults) = open_faulty(FJALL, dir.path()).unwrap();
        store.open_live(&[Slot(0)]).unwrap();
        std::thread::scope(|scope| {
            let _hanging = faults.gate.lock();
            scope.spawn(|| store.open_live(&[Slot(1)]).unwrap());
            let began = Instant::now();
            while store.stalled_for() < Some(Duration::from_millis(50)) {
                assert!(began.elapsed().as_secs() < 30, "no stall was reported");
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        assert_eq!(store.stalled_for(), None);
    }
}
