//! A node's durable store, which keeps all of its slot replicas in one [engine].
//!
//! ```text
//!   write path, replica, agent --jobs--> one writer thread --one synced commit--> engine
//!   reads, cuts, tails, digests ---------snapshots-------------------------------^
//! ```
//!
//! Each replica is an *area*: a range of rows, and one catalog row with its role (live, staging or
//! retained). Promoting, retaining or splitting a replica therefore moves no records, and a read of the
//! live replica never sees staging data.

mod catalog;
mod commit_mark;
mod dead;
mod directory;
mod disk;
mod doubt;
#[cfg(any(test, feature = "conformance"))]
mod downgrade;
pub mod engine;
mod error;
pub(crate) mod file_system;
mod handle;
mod in_place;
mod job_queue;
mod lineage;
mod merge;
mod progress;
mod ranges;
mod read_back;
mod released;
mod rewrite;
mod rows;
mod scan;
mod snapshot;
mod split;
mod undo;
mod upgrade;
mod writer;

#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs::File,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use annulus_agent::{
    blocking::Pool,
    store::{Copy, KeyHash, Record, Space, StoreError},
};
use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use prometheus_client::metrics::{
    counter::Counter,
    histogram::{Histogram, exponential_buckets},
};
use tokio::sync::watch;

#[cfg(any(test, feature = "conformance"))]
#[doc(hidden)]
pub use self::downgrade::{Downgrade, downgrade};
pub use self::error::OpenError;
use self::{
    catalog::{Area, AreaId, Catalog, Role},
    dead::DeadRanges,
    directory::Directory,
    disk::{Claim, Disk},
    handle::Handle,
    in_place::{InPlace, Pace},
    merge::{Merge, Outcome},
    scan::ReplicaReader,
    undo::Undo,
    writer::{Committer, Work, Writer},
};
pub(crate) use self::{merge::PositionTaken, snapshot::SlotSnapshot, writer::Done};
use crate::engine::{EngineError, EngineKind, Redb};

/// The default of [`StoreOptions::memory_bytes`].
pub const DEFAULT_MEMORY_BYTES: u64 = 256 << 20;
/// A lower [`StoreOptions::memory_bytes`] is raised to this.
pub const MIN_MEMORY_BYTES: u64 = 16 << 20;
/// The maximum number of reads of one kind that wait for the disk at once.
const READS_AT_ONCE: usize = 32;
/// The path shown in errors for a simulated disk.
const SIMULATED: &str = "simulated";

/// How to open a store. Start from [`Default::default`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StoreOptions {
    /// The engine, which must be the one that the directory already has. `None` selects that one if it is
    /// built in, and [`FJALL`](crate::engine::FJALL) for a new directory or one of format 1.
    pub engine: Option<EngineKind>,
    /// The budget for the engine's caches and write buffers. Default: [`DEFAULT_MEMORY_BYTES`].
    pub memory_bytes: Option<u64>,
    /// The hash that orders rows until the agent passes the ring's. If a conversion uses another one, the
    /// first doubling of the slots has to rewrite the records.
    pub key_hash: Option<KeyHash>,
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

/// The state shared by readers and the writer.
struct Shared {
    engine: Arc<Handle>,
    /// The hash that orders the rows of new replicas.
    key_hash: Mutex<KeyHash>,
    /// The last epoch in which the ring was stopped, or its slots were renumbered.
    last_stop: AtomicU64,
    /// The replicas in which a read has met damage since their last read-back.
    suspects: Mutex<BTreeSet<AreaId>>,
    /// The last file from which the engine has discarded rows.
    damaged_file: Mutex<Option<PathBuf>>,
    /// For tests: the disk counts as full, whatever is measured.
    pretends_full: AtomicBool,
    /// For tests: the bytes that the disk writes in a second, or 0.
    disk_speed: AtomicU64,
    /// For tests: commits cannot read half of the rows.
    fails_commits: AtomicBool,
    /// Whether the ring may hold revived records; see [`lineage`].
    has_lineage: AtomicBool,
    swept_tombstones: Counter,
    compactions: Counter,
    /// When the running commit began.
    committing_since: Mutex<Option<tokio::time::Instant>>,
    /// The metadata of all replicas, as last committed. It is never ahead of the disk.
    catalog: RwLock<Catalog>,
    dead: DeadRanges,
    undo: Undo,
    broken: OnceLock<StoreFault>,
    fault: watch::Sender<Option<StoreFault>>,
    stats: StoreStats,
    commit_seconds: Histogram,
    /// What the node shows as its problem.
    notices: Mutex<std::sync::Weak<crate::tags::Notices>>,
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
    /// The number of records in doubt that this node has written again as a new owner.
    pub rewritten: Counter,
}

/// An owner's acknowledged position, for one replica.
pub(crate) struct Acknowledged {
    pub slot: Slot,
    pub copy: Copy,
    pub term: Epoch,
    pub position: Position,
}

impl Shared {
    fn committing_since(&self) -> MutexGuard<'_, Option<tokio::time::Instant>> {
        self.committing_since.lock()
    }

    /// Measures the disk; see [`Disk::measure`].
    fn space(&self) -> Option<Space> {
        if self.pretends_full.load(Relaxed) {
            return Some(Space::new(0, None, true));
        }
        self.disk()?.measure()
    }

    /// See [`Store::pretend_slow`].
    fn delay_commit(&self, changes: &[engine::Change]) {
        if let speed @ 1.. = self.disk_speed.load(Relaxed) {
            let size = |(key, row): &engine::Change| key.len() + row.as_ref().map_or(0, Bytes::len);
            let bytes = changes.iter().map(size).sum::<usize>() as u64;
            std::thread::sleep(Duration::from_micros(bytes * 1_000_000 / speed));
        }
    }

    /// `None` on a simulated disk.
    fn disk(&self) -> Option<&Disk> {
        self.engine.disk()
    }

    /// Notes that a replica needs a read-back, and returns the error for the read that found this.
    fn damaged(&self, id: AreaId, slot: Slot) -> StoreError {
        self.suspects.lock().insert(id);
        let what = "a part of the replica".to_owned();
        StoreError::Damaged { slot, what }
    }

    /// The error for a read of a replica from which the engine has discarded rows.
    fn awaits_read_back(&self, slot: Slot) -> StoreError {
        let what = match &*self.damaged_file.lock() {
            Some(file) => format!("the file {}", file.display()),
            None => "a part of the replica".to_owned(),
        };
        StoreError::Damaged { slot, what }
    }

    /// The error for a failed read of a replica.
    fn read_failed(&self, id: AreaId, slot: Slot, error: EngineError) -> StoreError {
        match error {
            EngineError::Damaged(_) => self.damaged(id, slot),
            error => StoreFault::engine("read", &error).into(),
        }
    }

    fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        self.catalog.read()
    }

    fn publish(&self, outcome: Outcome, jobs: usize) {
        self.stats.commits.inc();
        self.stats.jobs.inc_by(jobs as u64);
        self.swept_tombstones.inc_by(outcome.swept);
        let mut catalog = self.catalog.write();
        catalog.summary = outcome.summary;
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
                    self.suspects.lock().remove(&id);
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

/// The durable store of one node. Cheap to clone; the engine closes with the last clone.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    writer: Writer,
    readers: Pool,
    shared: Arc<Shared>,
    /// Keeps other processes out of the directory.
    _lock: Option<File>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The writer thread could not be joined while it waits for space.
        if let Some(disk) = self.shared.disk() {
            disk.set_waits(false);
        }
        self.writer.stop();
        self.shared.engine.close();
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl StoreOptions {
    /// Opens or creates the store in `dir`. Blocks while the engine recovers. A directory of format 1 is
    /// converted first, which copies all its data.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(&self, dir: &Path) -> Result<Store, OpenError> {
        annulus_util::create_private_dir(dir).map_err(|source| OpenError::io(dir, source))?;
        let directory = Directory::lock(dir, self)?;
        let store = directory.open()?;
        directory.disk.set_waits(true);
        Ok(store)
    }
}

impl Store {
    /// [`StoreOptions::open`] with the default options.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        StoreOptions::default().open(dir)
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
        let path = Path::new(SIMULATED);
        let engine = Redb::on(disk).map_err(|error| OpenError::engine(path, error))?;
        let handle = Handle::new(Box::new(engine), None);
        let in_place = |committer| InPlace::new(committer, Box::new(pace) as Pace);
        Self::on(path, handle, None, |committer| {
            Ok(Writer::InPlace(in_place(committer)))
        })
    }

    /// Builds the store on an open engine whose files are at `path`.
    fn on(
        path: &Path,
        engine: Arc<Handle>,
        lock: Option<File>,
        start: impl FnOnce(Committer) -> Result<Writer, OpenError>,
    ) -> Result<Self, OpenError> {
        let (mut catalog, suspects) =
            scan::load(&engine).map_err(|error| OpenError::engine(path, error))?;
        let shared = Arc::new(Shared {
            dead: DeadRanges::load(&engine, &mut catalog.summary),
            engine,
            key_hash: Mutex::default(),
            last_stop: AtomicU64::new(0),
            suspects: Mutex::new(suspects),
            damaged_file: Mutex::default(),
            pretends_full: AtomicBool::new(false),
            disk_speed: AtomicU64::new(0),
            fails_commits: AtomicBool::new(false),
            has_lineage: AtomicBool::new(true),
            swept_tombstones: Counter::default(),
            compactions: Counter::default(),
            committing_since: Mutex::default(),
            catalog: RwLock::new(catalog.clone()),
            undo: Undo::default(),
            broken: OnceLock::new(),
            fault: watch::Sender::new(None),
            stats: StoreStats::default(),
            commit_seconds: Histogram::new(exponential_buckets(0.000_25, 2.0, 16)),
            notices: Mutex::default(),
            repairs_late: OnceLock::new(),
        });
        let writer = start(Committer::new(catalog, shared.clone()))?;
        let inner = Inner {
            writer,
            readers: Pool::new(READS_AT_ONCE),
            shared,
            _lock: lock,
        };
        let inner = Arc::new(inner);
        Ok(Self { inner })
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
        let shared = self.shared();
        shared.pretends_full.load(Relaxed) || shared.disk().is_some_and(|disk| disk.is_full())
    }

    /// Whether a full store still has room for deletes.
    pub(crate) fn takes_deletes(&self) -> bool {
        self.shared().disk().is_none_or(Disk::takes_deletes)
    }

    /// Admits new records, given as keys and values. Those that `free_space` count as deletes. Keep the claim until they
    /// are stored.
    pub(crate) fn claim_space<'a>(
        &self,
        records: impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
        free_space: bool,
    ) -> Result<Option<Claim>, StoreError> {
        let (mut count, mut payload, mut delete) = (0, 0, true);
        for (key, value) in records {
            count += 1;
            payload += key.len() + value.as_ref().map_or(0, Bytes::len);
            delete &= free_space || value.is_none();
        }
        if !delete && self.shared().pretends_full.load(Relaxed) {
            return Err(StoreError::NoSpace { free_bytes: 0 });
        }
        let disk = self.shared().disk();
        (disk.map(|disk| disk.claim(count, payload, delete))).transpose()
    }

    /// Makes `notices` part of the store's health, which the agent reports.
    pub(crate) fn show_notices(&self, notices: &Arc<crate::tags::Notices>) {
        *self.shared().notices.lock() = Arc::downgrade(notices);
    }

    /// For tests: makes the disk count as full, or as it is measured.
    #[doc(hidden)]
    pub fn pretend_full(&self, full: bool) {
        self.shared().pretends_full.store(full, Relaxed);
    }

    /// For tests and benchmarks: makes commits as slow as on a disk of this speed. 0 ends that.
    #[doc(hidden)]
    pub fn pretend_slow(&self, bytes_per_second: u64) {
        self.shared().disk_speed.store(bytes_per_second, Relaxed);
    }

    /// For tests: makes the writes of keys whose last byte is odd fail, as a lack of file descriptors can.
    #[doc(hidden)]
    pub fn fail_commits(&self, fails: bool) {
        self.shared().fails_commits.store(fails, Relaxed);
    }

    fn reading(&self, slot: Slot, copy: Copy) -> Result<ReplicaReader, StoreError> {
        self.check()?;
        ReplicaReader::open(&self.inner.shared, slot, copy)
    }

    /// For tests: delays every later repair of a complete replica by `by`.
    #[doc(hidden)]
    pub(crate) fn take_repairs_late(&self, by: Duration) {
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

    /// The newest record of a key in the live replica, which may be a tombstone. Blocks if it is not
    /// cached.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the slot has no live replica here.
    pub fn get(&self, slot: Slot, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.get_of(slot, Copy::Live, key)
    }

    /// As [`Self::get`], on a blocking thread only if the record is not in memory. Waking that thread costs more than the
    /// lookup.
    pub(crate) async fn find_live(
        &self,
        slot: Slot,
        key: &[u8],
    ) -> Result<Option<Record>, StoreError> {
        self.check()?;
        let read = |engine: &Handle, key: &[u8]| Ok(engine.get_from_memory(key));
        if let Some(record) = scan::get(&self.inner.shared, slot, Copy::Live, key, read)? {
            return Ok(Some(record));
        }
        let key = key.to_vec();
        self.read(move |store| store.get(slot, &key)).await
    }

    /// Runs a read on a blocking thread, because it may wait for the disk.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        let result = self.inner.readers.run(move || read(&store)).await;
        result.map_err(|error| StoreFault::engine("read", &error))?
    }

    fn get_of(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.check()?;
        scan::get(&self.inner.shared, slot, copy, key, Handle::get)
    }

    /// Counts the keys that have a value in a slot's live replica. Scans the whole replica.
    ///
    /// # Errors
    /// [`StoreError::Missing`] if the slot has no live replica here.
    pub fn count(&self, slot: Slot) -> Result<u64, StoreError> {
        let mut count = 0;
        for record in self.reading(slot, Copy::Live)?.records() {
            count += u64::from(record?.value.is_some());
        }
        Ok(count)
    }

    /// Reads the live replica's metadata.
    fn live<T>(&self, slot: Slot, read: impl FnOnce(&Area) -> T) -> Result<T, StoreError> {
        let (catalog, copy) = (self.shared().catalog(), Copy::Live);
        let area = catalog.replica(slot, copy);
        area.map(read).ok_or(StoreError::Missing { slot, copy })
    }

    /// The live replica's watermark and acknowledged position. `None` if there is no live replica.
    pub(crate) fn live_positions(
        &self,
        slot: Slot,
    ) -> Option<(Option<Position>, Option<Position>)> {
        let catalog = self.inner.shared.catalog();
        let area = catalog.replica(slot, Copy::Live)?;
        Some((area.held, area.acknowledged))
    }

    /// The live replica's highest position, even after a gap. `None` if there is no live replica.
    pub(crate) fn highest(&self, slot: Slot) -> Option<Position> {
        let catalog = self.inner.shared.catalog();
        Some(
            catalog
                .replica(slot, Copy::Live)?
                .highest()
                .unwrap_or_default(),
        )
    }

    /// Whether the live replica holds this record or a newer one of its key. `None` if a different record
    /// has the same position.
    pub(crate) fn holds(&self, slot: Slot, record: &Record) -> Result<Option<bool>, StoreError> {
        self.reading(slot, Copy::Live)?.holds(record)
    }

    /// The live replica's records above `from`, in version order.
    #[cfg(test)]
    fn above(&self, slot: Slot, from: Option<Position>) -> Result<Vec<Record>, StoreError> {
        let records = self.reading(slot, Copy::Live)?.cut(from).records;
        let mut records = records.collect::<Result<Vec<_>, _>>()?;
        records.sort_by_key(|record| record.version);
        Ok(records)
    }

    /// Queues this owner's writes, along with its `acknowledged` position. On `Ok`, the writer thread calls `done` once
    /// they are durable or have failed. On `Err`, nothing was queued.
    pub(crate) fn submit(
        &self,
        slot: Slot,
        records: Vec<Record>,
        acknowledged: Option<Position>,
        done: Done,
    ) -> Result<(), StoreError> {
        let merge = Merge::own(slot, records, acknowledged);
        self.writer().submit(Work::Merge(merge), done)
    }

    /// Stores the writes of the owner of `term`, along with its `acknowledged` position, and waits until they are
    /// durable. `admission` is kept until then, even if the caller gives up.
    pub(crate) async fn merge_durably(
        &self,
        (slot, copy): (Slot, Copy),
        term: Epoch,
        records: Vec<Record>,
        acknowledged: Option<Position>,
        admission: impl Send + 'static,
    ) -> Result<(), StoreError> {
        let merge = Merge::replicated(slot, copy, term, records, acknowledged);
        wait_for_job(|done| {
            let done = Box::new(move |result| {
                drop(admission);
                done(result);
            });
            self.writer().submit(Work::Merge(merge), done)
        })
        .await
    }

    /// Changes whenever a doubling renumbers the slots, whose halves keep their term for a moment.
    pub(crate) fn slot_bits(&self) -> u32 {
        self.shared().catalog().summary.slot_bits
    }

    /// Queues the positions, without a sync. They are dropped if the queue is full, or if the slots have been
    /// renumbered since [`Self::slot_bits`] returned `slot_bits`.
    pub(crate) fn note_acknowledged(&self, slot_bits: u32, positions: Vec<Acknowledged>) {
        if !positions.is_empty() {
            let work = Work::acknowledge(slot_bits, positions);
            drop(self.writer().submit(work, Box::new(|_| {})));
        }
    }

    /// A cache's copy can be cut short, and then knows no acknowledged position. Its owner must not send all of it again.
    pub(crate) async fn settle_unfinished_copy(
        &self,
        slot: Slot,
        term: Epoch,
    ) -> Result<(), StoreError> {
        if self.live(slot, |area| area.acknowledged)? != Some(Position::default()) {
            return Ok(());
        }
        let start = Acknowledged {
            slot,
            copy: Copy::Live,
            term,
            position: Position::new(term, 0),
        };
        let work = Work::acknowledge(self.slot_bits(), vec![start]);
        wait_for_job(|done| self.writer().submit(work, done)).await
    }

    /// Starts an ownership term in the owner's live replica, unless it has started already.
    pub(crate) async fn ensure_term(&self, slot: Slot, term: Epoch) -> Result<(), StoreError> {
        let work = Work::begin_terms(vec![(slot, term)]);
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
