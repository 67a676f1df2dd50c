//! The durable store of one node: copies of slots in one redb file.
//!
//! ```text
//!   write path, replica, agent --jobs--> one writer thread --one synced commit--> redb
//!   reads, cuts, tails, digests ---------read transactions-----------------------^
//! ```
//!
//! A copy is an *area*, a number that prefixes its rows. What an area is (live, staging, retained)
//! is one row, so promoting and retaining move no record, and nothing that reads the live copy can
//! stumble over a staging one.

mod catalog;
mod changes;
mod compact;
mod in_place;
mod merge;
mod ranges;
mod scan;
mod tables;
mod undo;
mod writer;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_agent::store::{Copy, Record, StoreError};
use annulus_ring::{Epoch, Position, Slot};
use prometheus_client::metrics::{
    counter::Counter,
    histogram::{Histogram, exponential_buckets},
};
use redb::{Database, ReadableDatabase, ReadableTable};
use tokio::sync::watch;

pub(crate) use self::writer::Done;
use self::{
    catalog::{AreaId, Catalog, Role},
    changes::Changes,
    compact::Compactor,
    in_place::{InPlace, Pace},
    merge::{Merge, Outcome},
    scan::Reading,
    tables::{AREAS, FORMAT, FORMAT_KEY, META, RECORDS, VERSIONS},
    undo::Undo,
    writer::{Desk, Work, Writer},
};

/// The database's file in the node's directory.
const FILE: &str = "kv.redb";
/// redb's page cache.
const CACHE_BYTES: usize = 256 << 20;
/// What a simulated disk is called, which has no file.
const SIMULATED: &str = "simulated";

/// Why a store did not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory or the writer's thread.
    #[error("data directory {path}: {source}")]
    Io {
        /// Which directory.
        path: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// The file is another process's, or cannot be read.
    #[error("store {path}: {source}; is another process using the directory?")]
    Engine {
        /// Which file.
        path: String,
        /// What the engine said.
        source: Box<redb::Error>,
    },
    /// Something in the file is not as it was written.
    #[error(
        "store {path} is damaged and cannot be served: {reason}. Remove this node with `annulus \
         node remove RING NODE --dead`, then join it again with an empty directory"
    )]
    Corrupt {
        /// Which file.
        path: String,
        /// What the engine said.
        reason: String,
    },
    /// Written by another version.
    #[error(
        "store {path} was written by a newer version of Annulus (it has format {found}, this version reads {FORMAT}); keep the directory and start that version or a later one"
    )]
    Format {
        /// Which file.
        path: String,
        /// As found.
        found: u64,
    },
    /// A copy's row makes no sense.
    #[error(
        "store {path}: the catalog row of area {area} is damaged; rebuild this node from an empty \
         directory"
    )]
    Damaged {
        /// Which file.
        path: String,
        /// Which area.
        area: u64,
    },
}

/// Why a store takes nothing more: the engine's first error.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{doing}: {cause}")]
pub struct StoreFault {
    doing: &'static str,
    cause: Arc<str>,
}

impl StoreFault {
    pub(crate) fn engine(doing: &'static str, error: &dyn std::error::Error) -> Self {
        Self {
            doing,
            cause: error.to_string().into(),
        }
    }

    fn panicked() -> Self {
        Self {
            doing: "write",
            cause: "the storage engine panicked, see standard error".into(),
        }
    }

    fn closed() -> Self {
        Self {
            doing: "write",
            cause: "the store is closed".into(),
        }
    }
}

impl From<StoreFault> for StoreError {
    fn from(fault: StoreFault) -> Self {
        Self::Backend {
            doing: fault.doing,
            source: (*fault.cause).into(),
        }
    }
}

/// The open database. A compaction replaces it.
struct OpenFile {
    database: Database,
    /// Cloned by each reader that outlives its call.
    readers: Arc<()>,
}

impl OpenFile {
    fn new(database: Database) -> Arc<Self> {
        let readers = Arc::default();
        Arc::new(Self { database, readers })
    }
}

/// What readers and the writer share.
struct Shared {
    file: RwLock<Arc<OpenFile>>,
    /// Held during each write transaction. Set while a compaction runs.
    changes: Mutex<Option<Changes>>,
    /// The newest tombstone that each area held when it was scanned.
    scanned_tombstones: Mutex<HashMap<AreaId, Option<Position>>>,
    swept_tombstones: Counter,
    compactions: Counter,
    /// When the running commit of client writes began.
    committing_since: Mutex<Option<tokio::time::Instant>>,
    /// As committed, never ahead of the disk.
    catalog: RwLock<Catalog>,
    undo: Undo,
    broken: OnceLock<StoreFault>,
    fault: watch::Sender<Option<StoreFault>>,
    stats: StoreStats,
    commit_seconds: Histogram,
    /// For tests: how much later repairs are taken in.
    repairs_late: OnceLock<Duration>,
}

/// Counters of the store; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct StoreStats {
    /// Synced commits.
    pub commits: prometheus_client::metrics::counter::Counter,
    /// Jobs in them: jobs / commits is how many writes shared a sync.
    pub jobs: prometheus_client::metrics::counter::Counter,
}

impl Shared {
    fn committing_since(&self) -> std::sync::MutexGuard<'_, Option<tokio::time::Instant>> {
        (self.committing_since.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    fn file(&self) -> Arc<OpenFile> {
        self.file
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Call under [`Self::lock_writes`].
    fn replace_file(&self, database: Database) -> Arc<OpenFile> {
        let mut file = self.file.write().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut file, OpenFile::new(database))
    }

    fn lock_writes(&self) -> MutexGuard<'_, Option<Changes>> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn scanned_tombstones(&self) -> MutexGuard<'_, HashMap<AreaId, Option<Position>>> {
        self.scanned_tombstones
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, outcome: Outcome, jobs: usize) {
        self.stats.commits.inc();
        self.stats.jobs.inc_by(jobs as u64);
        self.swept_tombstones.inc_by(outcome.swept);
        let mut catalog = self.catalog.write().unwrap_or_else(PoisonError::into_inner);
        for (id, area) in outcome.areas {
            match area {
                Some(area) => {
                    if area.role != Role::Live {
                        self.undo.forget(id);
                    }
                    catalog.put(id, area);
                }
                None => {
                    catalog.remove(id);
                    self.scanned_tombstones().remove(&id);
                }
            }
        }
    }

    fn break_with(&self, fault: StoreFault) {
        // Refused before it is told: who has heard of the fault must not read from the store.
        drop(self.broken.set(fault.clone()));
        self.fault.send_replace(Some(fault));
    }
}

/// The durable store of one node. Cheap to clone; the file closes with the last clone.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    // Dropped first: they end the threads, which keep the database open.
    _compactor: Option<Compactor>,
    writer: Writer,
    shared: Arc<Shared>,
    /// None: simulated.
    dir: Option<PathBuf>,
}

/// What writer and readers begin with.
type Opened = (Catalog, Arc<Shared>);

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl Store {
    /// Opens or creates the store in `dir`. Every page is checked first, which takes about a second a
    /// gigabyte.
    ///
    /// One kind of damage is not told apart: after a crash, a newest commit that does not verify is taken
    /// for one that the crash tore, and is given up. Commits in two phases would know, for a second
    /// sync each (5 ms became 10 ms a write).
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        std::fs::create_dir_all(dir).map_err(|source| OpenError::Io {
            path: dir.display().to_string(),
            source,
        })?;
        let path = dir.join(FILE);
        Self::on(dir, open_whole(&path)?)
    }

    /// Opens or creates the store on a disk that a simulation made; `pace` says how long each sync
    /// of the data path takes. There is no thread: the present runtime does the writing.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_simulated(
        disk: impl redb::StorageBackend,
        pace: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        let database = builder()
            .create_with_backend(disk)
            .map_err(|error| OpenError::Engine {
                path: SIMULATED.to_owned(),
                source: Box::new(error.into()),
            })?;
        let (catalog, shared) = Self::read(SIMULATED.to_owned(), database)?;
        let desk = Desk::new(catalog, shared.clone());
        let writer = Writer::InPlace(InPlace::new(desk, Box::new(pace) as Pace));
        Ok(Self {
            inner: Arc::new(Inner {
                _compactor: None,
                writer,
                shared,
                dir: None,
            }),
        })
    }

    /// The store on an opened database, whose file is in `dir`.
    fn on(dir: &Path, database: Database) -> Result<Self, OpenError> {
        let io = |source| OpenError::Io {
            path: dir.display().to_string(),
            source,
        };
        let (catalog, shared) = Self::read(dir.join(FILE).display().to_string(), database)?;
        // Only now that the file is locked: another process may be compacting it.
        drop(std::fs::remove_file(dir.join(compact::PARTIAL_FILE)));
        // The new file's name must survive a power cut as well as its pages.
        annulus_util::sync_directory(dir).map_err(io)?;
        let desk = Desk::new(catalog, shared.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                _compactor: Some(Compactor::start(shared.clone(), dir.to_owned()).map_err(io)?),
                writer: Writer::start(desk).map_err(io)?,
                shared,
                dir: Some(dir.to_owned()),
            }),
        })
    }

    /// What is on an opened database, made where there is nothing; `shown` names it.
    fn read(shown: String, database: Database) -> Result<Opened, OpenError> {
        let engine = |source: redb::Error| OpenError::Engine {
            path: shown.clone(),
            source: source.into(),
        };
        if let Some(found) = prepare(&database).map_err(engine)? {
            return Err(OpenError::Format { path: shown, found });
        }
        let catalog = load(&database)
            .map_err(engine)?
            .map_err(|area| OpenError::Damaged {
                path: shown,
                area: area.0,
            })?;
        let shared = Arc::new(Shared {
            file: RwLock::new(OpenFile::new(database)),
            changes: Mutex::default(),
            scanned_tombstones: Mutex::default(),
            swept_tombstones: Counter::default(),
            compactions: Counter::default(),
            committing_since: Mutex::default(),
            catalog: RwLock::new(catalog.clone()),
            undo: Undo::default(),
            broken: OnceLock::new(),
            fault: watch::Sender::new(None),
            stats: StoreStats::default(),
            commit_seconds: Histogram::new(exponential_buckets(0.000_25, 2.0, 16)),
            repairs_late: OnceLock::new(),
        });
        Ok((catalog, shared))
    }

    fn writer(&self) -> &Writer {
        &self.inner.writer
    }

    fn dir(&self) -> Option<&Path> {
        self.inner.dir.as_deref()
    }

    fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    /// Refuses everything once the engine failed.
    fn check(&self) -> Result<(), StoreError> {
        self.inner
            .shared
            .broken
            .get()
            .map_or(Ok(()), |fault| Err(fault.clone().into()))
    }

    fn reading(&self, slot: Slot, copy: Copy) -> Result<Reading, StoreError> {
        self.check()?;
        Reading::open(&self.inner.shared, slot, copy)
    }

    /// For tests: from now on, what a repair brings to a complete copy is taken in that much later.
    #[doc(hidden)]
    pub fn take_repairs_late(&self, by: Duration) {
        // Said once, at the start.
        let _ = self.inner.shared.repairs_late.set(by);
    }

    /// Counters for a registry.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        self.inner.shared.stats.clone()
    }

    pub(crate) fn commit_seconds(&self) -> Histogram {
        self.inner.shared.commit_seconds.clone()
    }

    pub(crate) fn swept_tombstones(&self) -> Counter {
        self.inner.shared.swept_tombstones.clone()
    }

    pub(crate) fn compactions(&self) -> Counter {
        self.inner.shared.compactions.clone()
    }

    /// Done when the engine failed: the process should end, and recover when started again.
    pub async fn failed(&self) -> StoreFault {
        let mut fault = self.inner.shared.fault.subscribe();
        match fault
            .wait_for(Option::is_some)
            .await
            .map(|fault| fault.clone())
        {
            Ok(Some(fault)) => fault,
            // The sender lives in `self`, and the predicate asked for some.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// The newest record of a key in the live copy, tombstones included. Reads the page cache or
    /// the disk; a few microseconds when warm.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live copy.
    pub fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.get_of(slot, Copy::Live, key)
    }

    fn get_of(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.check()?;
        scan::get(&self.inner.shared, slot, copy, key)
    }

    /// How many keys with a value the live copy of a slot has. Reads all of them.
    ///
    /// # Errors
    /// [`StoreError::Missing`] without a live copy.
    pub fn count(&self, slot: Slot) -> Result<u64, StoreError> {
        let mut count = 0;
        for record in self.reading(slot, Copy::Live)?.records()? {
            count += u64::from(record?.value.is_some());
        }
        Ok(count)
    }

    /// Rows of records and versions, of whatever area.
    #[cfg(test)]
    fn rows(&self) -> u64 {
        use redb::ReadableTableMetadata;
        let txn = self.shared().file().database.begin_read().unwrap();
        let records = txn.open_table(RECORDS).unwrap().len().unwrap();
        records + txn.open_table(VERSIONS).unwrap().len().unwrap()
    }

    /// How far the live copy has got: (watermark, acknowledged). `None`: no live copy.
    pub(crate) fn standing(&self, slot: Slot) -> Option<(Option<Position>, Option<Position>)> {
        let catalog = self.inner.shared.catalog();
        let area = catalog.area(catalog.find(slot, Copy::Live)?)?;
        Some((area.held, area.acknowledged))
    }

    /// The highest position that the live copy holds, also above a hole. `None`: no live copy.
    pub(crate) fn highest(&self, slot: Slot) -> Option<Position> {
        let catalog = self.inner.shared.catalog();
        Some(catalog.area(catalog.find(slot, Copy::Live)?)?.highest())
    }

    /// Whether the live copy holds this very record, or a newer one of its key; none where its
    /// position is another record's.
    pub(crate) fn holds(&self, slot: Slot, record: &Record) -> Result<Option<bool>, StoreError> {
        self.reading(slot, Copy::Live)?.holds(record)
    }

    /// Records of the live copy above `from`, in the order of their versions.
    pub(crate) fn above(
        &self,
        slot: Slot,
        from: Option<Position>,
    ) -> Result<Vec<Record>, StoreError> {
        self.reading(slot, Copy::Live)?.above(from)?.collect()
    }

    /// Submits records for one copy without waiting. On `Ok` `done` is called on the writer's
    /// thread once they are durable (or failed); on `Err` nothing was done. `acknowledged` is noted
    /// with them.
    pub(crate) fn submit(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        acknowledged: Option<Position>,
        done: Done,
    ) -> Result<(), StoreError> {
        let merge = Merge {
            slot,
            copy,
            records,
            through: None,
            completes: false,
            acknowledged,
            collected: None,
        };
        self.inner.writer.submit(Work::Merge(merge), done)
    }

    /// As [`Store::submit`], awaited.
    pub(crate) async fn take_in(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        acknowledged: Option<Position>,
    ) -> Result<(), StoreError> {
        let (done, answer) = tokio::sync::oneshot::channel();
        // The receiver may be gone when the caller gave up; the records are stored all the same.
        let done: Done = Box::new(move |result| drop(done.send(result)));
        self.submit(slot, copy, records, acknowledged, done)?;
        answer
            .await
            .unwrap_or_else(|_| Err(StoreFault::closed().into()))
    }

    /// The owner's copy holds the base of this reign.
    pub(crate) async fn ensure_reign(&self, slot: Slot, reign: Epoch) -> Result<(), StoreError> {
        let (done, answer) = tokio::sync::oneshot::channel();
        self.inner.writer.submit(
            Work::Reigns(vec![(slot, reign)]),
            Box::new(move |result| drop(done.send(result))),
        )?;
        answer
            .await
            .unwrap_or_else(|_| Err(StoreFault::closed().into()))
    }
}

fn free_bytes(dir: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    Some(disk.f_bavail * disk.f_frsize)
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// Opens or creates the file, and checks every page of it: a disk may forget bits while nobody looks,
/// and what it forgot must not be read as if it had been written.
fn open_whole(path: &Path) -> Result<Database, OpenError> {
    let shown = path.display().to_string();
    let open = || -> Result<Database, redb::Error> {
        let checked = Arc::new(AtomicBool::new(false));
        let mut builder = builder();
        let repairs = Arc::clone(&checked);
        // After a kill the engine does it by itself.
        builder.set_repair_callback(move |_| repairs.store(true, Ordering::Relaxed));
        let mut database = builder.create(path)?;
        if !checked.load(Ordering::Relaxed) && !database.check_integrity()? {
            let reason = "a file that was closed in order needs repair";
            return Err(redb::Error::Corrupted(reason.to_owned()));
        }
        Ok(database)
    };
    let damage = match std::panic::catch_unwind(open) {
        Ok(Ok(database)) => return Ok(database),
        // redb reports its own newer file formats as corruption.
        Ok(Err(redb::Error::Corrupted(reason))) if reason.contains("file format version <=") => {
            let text = format!(
                "written by a newer version of Annulus ({reason}); keep the directory and start that version or a later one"
            );
            let error = std::io::Error::new(std::io::ErrorKind::Unsupported, text);
            return Err(OpenError::Engine {
                path: shown,
                source: Box::new(redb::Error::Io(error)),
            });
        }
        Ok(Err(redb::Error::Corrupted(reason))) => reason,
        // The engine's own word, not the system's: the file does not begin like one of its files.
        Ok(Err(redb::Error::Io(error))) if error.raw_os_error().is_none() => error.to_string(),
        Ok(Err(error)) => {
            return Err(OpenError::Engine {
                path: shown,
                source: Box::new(error),
            });
        }
        // It has not foreseen all damage.
        Err(_) => "the storage engine cannot read it".to_owned(),
    };
    Err(OpenError::Corrupt {
        path: shown,
        reason: damage,
    })
}

/// Makes the tables of a new file; answers the format if it is another one.
fn prepare(database: &Database) -> Result<Option<u64>, redb::Error> {
    let txn = database.begin_write()?;
    {
        let mut meta = txn.open_table(META)?;
        let found = meta.get(FORMAT_KEY)?.map(|format| format.value());
        match found {
            Some(FORMAT) => {}
            Some(other) => return Ok(Some(other)),
            None => {
                meta.insert(FORMAT_KEY, FORMAT)?;
            }
        }
        txn.open_table(RECORDS)?;
        txn.open_table(VERSIONS)?;
        txn.open_table(AREAS)?;
    }
    txn.commit()?;
    Ok(None)
}

/// The catalog as on disk; positions above a watermark are found in the version index.
fn load(database: &Database) -> Result<Result<Catalog, AreaId>, redb::Error> {
    let txn = database.begin_read()?;
    let versions = txn.open_table(VERSIONS)?;
    let mut catalog = Catalog::default();
    for row in txn.open_table(AREAS)?.iter()? {
        let (id, row) = row?;
        let id = AreaId(id.value());
        let Some(mut area) = tables::parse_area(row.value()) else {
            return Ok(Err(id));
        };
        if matches!(area.role, Role::Live | Role::Staging(_)) {
            let (first, end) = tables::area_bounds(id);
            let first = area.held.map_or_else(
                || first.to_vec(),
                |held| tables::version_key(id, Position::new(held.reign, held.seq + 1)).to_vec(),
            );
            for row in versions.range(first.as_slice()..end.as_slice())? {
                let Some(at) = tables::parse_version_key(row?.0.value()) else {
                    return Ok(Err(id));
                };
                area.took(at);
            }
        }
        catalog.put(id, area);
    }
    Ok(Ok(catalog))
}
