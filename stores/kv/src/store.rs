//! A node's durable store, which keeps all of its slot replicas in one redb file.
//!
//! ```text
//!   write path, replica, agent --jobs--> one writer thread --one synced commit--> redb
//!   reads, cuts, tails, digests ---------read transactions-----------------------^
//! ```
//!
//! Each replica is an *area*: a number that prefixes the keys of its rows. One catalog row holds the
//! area's role (live, staging or retained). Promoting or retaining a replica therefore moves no records,
//! and a read of the live replica never sees staging data.

mod backend;
mod catalog;
mod changes;
mod compact;
mod disk;
mod in_place;
mod merge;
mod ranges;
mod running;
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
    fs::File,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_agent::store::{Copy, Record, Space, StoreError};
use annulus_ring::{Epoch, Position, Slot};
use prometheus_client::metrics::{
    counter::Counter,
    histogram::{Histogram, exponential_buckets},
};
use redb::{Database, ReadableDatabase, ReadableTable};
use tokio::sync::watch;

pub(crate) use self::writer::Done;
use self::{
    backend::Backend,
    catalog::{AreaId, Catalog, Role},
    changes::Changes,
    compact::Compactor,
    disk::{Claim, Disk},
    in_place::{InPlace, Pace},
    merge::{Merge, Outcome},
    scan::ReplicaReader,
    tables::{AREAS, FORMAT, FORMAT_KEY, META, RECORDS, VERSIONS},
    undo::Undo,
    writer::{Committer, Work, Writer},
};
use crate::{lock, read_lock, write_lock};

/// The database's file in the node's directory.
const FILE: &str = "kv.redb";
/// The size of redb's page cache.
const CACHE_BYTES: usize = 256 << 20;
/// The path shown in errors for a simulated disk.
const SIMULATED: &str = "simulated";

/// Why a store did not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory could not be created or synced, or a thread could not be started.
    #[error("data directory {path}: {source}")]
    Io {
        /// The data directory.
        path: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The file is locked by another process, or cannot be read.
    #[error("store {path}: {source}; is another process using the directory?")]
    Engine {
        /// The database file.
        path: String,
        /// The storage engine's error.
        source: Box<redb::Error>,
    },
    /// The file failed the integrity check.
    #[error(
        "store {path} is damaged and cannot be served: {reason}. Run `annulus node rebuild RING \
         NODE` and start the node with an empty directory, or remove it with `annulus node remove \
         RING NODE --dead`"
    )]
    Corrupt {
        /// The database file.
        path: String,
        /// The storage engine's description of the damage.
        reason: String,
    },
    /// The file has a format that this version does not support.
    #[error(
        "store {path} was written by a newer version of Annulus (it has format {found}, this version reads {FORMAT}); keep the directory and start that version or a later one"
    )]
    Format {
        /// The database file.
        path: String,
        /// The file's format version.
        found: u64,
    },
    /// A replica's catalog row cannot be decoded.
    #[error(
        "store {path}: the catalog row of area {area} is damaged; rebuild this node from an empty \
         directory"
    )]
    Damaged {
        /// The database file.
        path: String,
        /// The replica's number in the file.
        area: u64,
    },
}

/// The storage engine's first error, after which the store rejects all operations.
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
    /// A reference count of the iterators that still read this file. It stays open until they are
    /// dropped.
    readers: Arc<()>,
}

impl OpenFile {
    fn new(database: Database) -> Arc<Self> {
        let readers = Arc::default();
        Arc::new(Self { database, readers })
    }
}

/// The state shared by readers and the writer.
struct Shared {
    file: RwLock<Arc<OpenFile>>,
    /// Locked during each write transaction. While a compaction runs, it collects the changed keys.
    changes: Mutex<Option<Changes>>,
    /// Caches the newest tombstone that a full scan found in each replica.
    scanned_tombstones: Mutex<HashMap<AreaId, Option<Position>>>,
    swept_tombstones: Counter,
    compactions: Counter,
    /// When the running commit began.
    committing_since: Mutex<Option<tokio::time::Instant>>,
    /// The metadata of all replicas, as last committed. It is never ahead of the disk.
    catalog: RwLock<Catalog>,
    undo: Undo,
    /// Unset on a simulated disk.
    disk: OnceLock<Arc<Disk>>,
    broken: OnceLock<StoreFault>,
    fault: watch::Sender<Option<StoreFault>>,
    stats: StoreStats,
    commit_seconds: Histogram,
    /// For tests: a delay before repaired records are stored.
    repairs_late: OnceLock<Duration>,
}

/// Counters of the store; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct StoreStats {
    /// The number of commits.
    pub commits: Counter,
    /// The number of jobs committed. `jobs / commits` is the average size of a group commit.
    pub jobs: Counter,
}

impl Shared {
    fn committing_since(&self) -> MutexGuard<'_, Option<tokio::time::Instant>> {
        lock(&self.committing_since)
    }

    /// Measures the disk; see [`Disk::measure`].
    fn space(&self) -> Option<Space> {
        self.disk.get()?.measure()
    }

    fn file(&self) -> Arc<OpenFile> {
        read_lock(&self.file).clone()
    }

    /// Swaps in a compacted database and returns the old one. Call under [`Self::lock_writes`].
    fn replace_file(&self, database: Database) -> Arc<OpenFile> {
        let mut file = write_lock(&self.file);
        std::mem::replace(&mut file, OpenFile::new(database))
    }

    fn lock_writes(&self) -> MutexGuard<'_, Option<Changes>> {
        lock(&self.changes)
    }

    fn scanned_tombstones(&self) -> MutexGuard<'_, HashMap<AreaId, Option<Position>>> {
        lock(&self.scanned_tombstones)
    }

    fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        read_lock(&self.catalog)
    }

    fn publish(&self, outcome: Outcome, jobs: usize) {
        self.stats.commits.inc();
        self.stats.jobs.inc_by(jobs as u64);
        self.swept_tombstones.inc_by(outcome.swept);
        let mut catalog = write_lock(&self.catalog);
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

    fn fail_with(&self, fault: StoreFault) {
        // Reject operations before announcing the fault, so that a task that sees it can no longer read.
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
    // These two are dropped first, to end the threads that keep the database open.
    _compactor: Option<Compactor>,
    writer: Writer,
    shared: Arc<Shared>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The writer thread could not be joined while it waits for space.
        if let Some(disk) = self.shared.disk.get() {
            disk.set_waits(false);
        }
    }
}

/// A newly opened store's list of replicas, for the writer thread, and the state shared with readers.
type Opened = (Catalog, Arc<Shared>);

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl Store {
    /// Opens or creates the store in `dir`. It verifies every page first, which takes about a second per
    /// gigabyte.
    ///
    /// After a crash, a corrupt newest commit looks like a torn write and is rolled back. Two-phase
    /// commits could tell the two apart, but need a second sync (10 ms per write instead of 5 ms).
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        std::fs::create_dir_all(dir).map_err(|source| OpenError::Io {
            path: dir.display().to_string(),
            source,
        })?;
        let disk = Disk::open(dir);
        let store = Self::on(dir, open_verified(&dir.join(FILE), &disk)?)?;
        store.shared().disk.get_or_init(|| disk).set_waits(true);
        Ok(store)
    }

    /// Opens or creates the store on a simulated disk. `pace` returns the duration of each sync. Writes
    /// run on the current tokio runtime instead of a thread.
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
        let committer = Committer::new(catalog, shared.clone());
        let writer = Writer::InPlace(InPlace::new(committer, Box::new(pace) as Pace));
        Ok(Self {
            inner: Arc::new(Inner {
                _compactor: None,
                writer,
                shared,
            }),
        })
    }

    /// Builds the store on an open database whose file is in `dir`.
    fn on(dir: &Path, database: Database) -> Result<Self, OpenError> {
        let io = |source| OpenError::Io {
            path: dir.display().to_string(),
            source,
        };
        let (catalog, shared) = Self::read(dir.join(FILE).display().to_string(), database)?;
        // Delete a leftover compaction file only now that the database's file lock is held. Before
        // that, another process might be writing it.
        drop(std::fs::remove_file(dir.join(compact::PARTIAL_FILE)));
        // Sync the directory, so that a new file's name survives a power failure along with its
        // contents.
        annulus_util::sync_directory(dir).map_err(io)?;
        let committer = Committer::new(catalog, shared.clone());
        Ok(Self {
            inner: Arc::new(Inner {
                _compactor: Some(Compactor::start(shared.clone(), dir.to_owned()).map_err(io)?),
                writer: Writer::start(committer).map_err(io)?,
                shared,
            }),
        })
    }

    /// Loads the catalog, and creates the tables if the database is new. `shown` is its path in errors.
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
            disk: OnceLock::new(),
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

    fn shared(&self) -> &Shared {
        &self.inner.shared
    }

    /// Returns an error if the storage engine has failed.
    fn check(&self) -> Result<(), StoreError> {
        let fault = self.shared().broken.get();
        fault.map_or(Ok(()), |fault| Err(fault.clone().into()))
    }

    /// Whether the store rejects new writes for lack of disk space.
    pub(crate) fn is_full(&self) -> bool {
        self.shared().disk.get().is_some_and(|disk| disk.is_full())
    }

    /// Admits new records with `payload` bytes in total. Keep the claim until they are stored.
    pub(crate) fn claim_space(
        &self,
        records: usize,
        payload: usize,
    ) -> Result<Option<Claim>, StoreError> {
        let disk = self.shared().disk.get();
        disk.map(|disk| disk.claim(records, payload)).transpose()
    }

    /// Makes the disk count as full, or as it is measured.
    #[cfg(test)]
    pub(crate) fn pretend_full(&self, full: bool) {
        let disk = self.shared().disk.get().unwrap();
        disk.pretend_full(full);
        disk.measure();
    }

    fn reading(&self, slot: Slot, copy: Copy) -> Result<ReplicaReader, StoreError> {
        self.check()?;
        ReplicaReader::open(&self.inner.shared, slot, copy)
    }

    /// For tests: delays every later repair of a complete replica by `by`.
    #[doc(hidden)]
    pub fn take_repairs_late(&self, by: Duration) {
        // Only the first call, at startup, has an effect.
        let _ = self.inner.shared.repairs_late.set(by);
    }

    /// The store's counters, for a metrics registry.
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

    /// Completes when the storage engine fails. The process should then exit, and recover on restart.
    pub async fn failed(&self) -> StoreFault {
        let mut fault = self.inner.shared.fault.subscribe();
        match fault
            .wait_for(Option::is_some)
            .await
            .map(|fault| fault.clone())
        {
            Ok(Some(fault)) => fault,
            // Unreachable: `self` owns the sender, and the predicate waits for `Some`.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// The newest record of a key in the live replica, which may be a tombstone. Takes a few microseconds
    /// if the page is cached.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the slot has no live replica here.
    pub fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.get_of(slot, Copy::Live, key)
    }

    fn get_of(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.check()?;
        scan::get(&self.inner.shared, slot, copy, key)
    }

    /// Counts the keys that have a value in a slot's live replica. Scans the whole replica.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the slot has no live replica here.
    pub fn count(&self, slot: Slot) -> Result<u64, StoreError> {
        let mut count = 0;
        for record in self.reading(slot, Copy::Live)?.records()? {
            count += u64::from(record?.value.is_some());
        }
        Ok(count)
    }

    /// The total number of rows in the record and version tables.
    #[cfg(test)]
    fn rows(&self) -> u64 {
        use redb::ReadableTableMetadata;
        let txn = self.shared().file().database.begin_read().unwrap();
        let records = txn.open_table(RECORDS).unwrap().len().unwrap();
        records + txn.open_table(VERSIONS).unwrap().len().unwrap()
    }

    /// The live replica's watermark and acknowledged position. `None` if there is no live replica.
    pub(crate) fn live_positions(
        &self,
        slot: Slot,
    ) -> Option<(Option<Position>, Option<Position>)> {
        let catalog = self.inner.shared.catalog();
        let area = catalog.area(catalog.find(slot, Copy::Live)?)?;
        Some((area.held, area.acknowledged))
    }

    /// The live replica's highest position, even after a gap. `None` if there is no live replica.
    pub(crate) fn highest(&self, slot: Slot) -> Option<Position> {
        let catalog = self.inner.shared.catalog();
        Some(catalog.area(catalog.find(slot, Copy::Live)?)?.highest())
    }

    /// Whether the live replica holds this record or a newer one of its key. `None` if a different record
    /// has the same position.
    pub(crate) fn holds(&self, slot: Slot, record: &Record) -> Result<Option<bool>, StoreError> {
        self.reading(slot, Copy::Live)?.holds(record)
    }

    /// The live replica's records above `from`, in version order.
    pub(crate) fn above(
        &self,
        slot: Slot,
        from: Option<Position>,
    ) -> Result<Vec<Record>, StoreError> {
        self.reading(slot, Copy::Live)?.above(from)?.collect()
    }

    /// Queues records for one replica, along with the slot's `acknowledged` position. On `Ok`, the writer
    /// thread calls `done` once they are durable or have failed. On `Err`, nothing was queued.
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
            cursor: None,
        };
        self.inner.writer.submit(Work::Merge(merge), done)
    }

    /// As [`Store::submit`], but waits until the records are durable.
    pub(crate) async fn merge_durably(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        acknowledged: Option<Position>,
    ) -> Result<(), StoreError> {
        wait_for_job(|done| self.submit(slot, copy, records, acknowledged, done)).await
    }

    /// Starts an ownership term in the owner's live replica, unless it has started already.
    pub(crate) async fn ensure_term(&self, slot: Slot, term: Epoch) -> Result<(), StoreError> {
        let work = Work::BeginTerms(vec![(slot, term)]);
        wait_for_job(|done| self.writer().submit(work, done)).await
    }
}

/// Submits a job to the writer thread with `submit`, and waits for its result.
async fn wait_for_job(
    submit: impl FnOnce(Done) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (sender, result) = tokio::sync::oneshot::channel();
    // The caller may have given up and dropped the receiver. The job runs anyway.
    let done: Done = Box::new(move |result| drop(sender.send(result)));
    submit(done)?;
    result
        .await
        .unwrap_or_else(|_| Err(StoreFault::closed().into()))
}

fn builder() -> redb::Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// Opens or creates the file and verifies every page, so that corrupt data is never served.
fn open_verified(path: &Path, disk: &Arc<Disk>) -> Result<Database, OpenError> {
    let shown = path.display().to_string();
    let open = || -> Result<Database, redb::Error> {
        let checked = Arc::new(AtomicBool::new(false));
        let mut builder = builder();
        let repairs = Arc::clone(&checked);
        // After a crash, redb verifies the file itself and calls this, so no second check is needed.
        builder.set_repair_callback(move |_| repairs.store(true, Ordering::Relaxed));
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let backend = Backend::new(options.open(path)?, Arc::new(disk.clone().into()))?;
        let mut database = builder.create_with_backend(backend)?;
        if !checked.load(Ordering::Relaxed) && !database.check_integrity()? {
            let reason = "a file that was closed in order needs repair";
            return Err(redb::Error::Corrupted(reason.to_owned()));
        }
        Ok(database)
    };
    let engine = |source: redb::Error| OpenError::Engine {
        path: shown.clone(),
        source: Box::new(source),
    };
    let damage = match std::panic::catch_unwind(open) {
        Ok(Ok(database)) => return Ok(database),
        // redb reports its own newer file formats as corruption.
        Ok(Err(redb::Error::Corrupted(reason))) if reason.contains("file format version <=") => {
            let text = format!(
                "written by a newer version of Annulus ({reason}); keep the directory and start that version or a later one"
            );
            let error = std::io::Error::new(std::io::ErrorKind::Unsupported, text);
            return Err(engine(redb::Error::Io(error)));
        }
        Ok(Err(redb::Error::Corrupted(reason))) => reason,
        // An I/O error without an OS code comes from redb: the file lacks a valid header.
        Ok(Err(redb::Error::Io(error))) if error.raw_os_error().is_none() => error.to_string(),
        Ok(Err(error)) => return Err(engine(error)),
        // redb panics on some kinds of corruption.
        Err(_) => "the storage engine cannot read it".to_owned(),
    };
    Err(OpenError::Corrupt {
        path: shown,
        reason: damage,
    })
}

/// Creates the tables of a new file. Returns the file's format version if it is unsupported.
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

/// Reads the catalog, and recovers the positions above each watermark from the version index.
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
            let first = tables::first_version_above(id, area.held);
            let (_, end) = tables::area_bounds(id);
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
