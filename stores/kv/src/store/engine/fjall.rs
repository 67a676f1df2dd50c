//! The fjall engine: one keyspace, with fjall's journal and flushes.
//!
//! This module decides when to flush and compact, and takes snapshots of the tree below the keyspace.
//! `docs/decisions/0004-fjall-under-kv.md` gives the reasons.

mod compactor;
mod inspect;
mod journal;
mod manifest;
mod purge;
mod replacement;
mod room;
mod salvage;
mod shape;
mod snapshot;

#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io,
    ops::Range,
    path::Path,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use annulus_daemon::descriptors;
use bytes::Bytes;
use fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, SeqNo,
    compaction::{Leveled, filter::Factory},
    config::{BlockSizePolicy, PartitioningPolicy, PinningPolicy},
};
use lsm_tree::Memtable;
use parking_lot::Mutex;
use rustix::io::Errno;

use self::{
    compactor::Compactor,
    room::{Gauge, Room},
    shape::{MAX_L0_RUNS, Shape},
    snapshot::{Layers, TreeSnapshot},
};
use super::{Change, Check, Engine, EngineError, Result, Snapshot, Upkeep};

const KEYSPACE: &str = "rows";
/// The folder of the keyspace's tables.
const TABLES: &str = "keyspaces/1/tables";
const BLOCK_BYTES: u32 = 16 << 10;
/// A scan of a small slot reads a block of every table in level 0.
const L0_BLOCK_BYTES: u32 = 4 << 10;
const MAX_OPEN_TABLES: u64 = 256;
/// Copies wait at this many runs in level 0, which leaves the rest to clients.
const BACKLOG_L0_RUNS: usize = 16;
const MIN_MEMTABLE_BYTES: u64 = 2 << 20;
/// A full journal is flushed after this many seconds, which returns its space.
const MAX_JOURNAL_AGE: u32 = 5;
/// How often a waiting commit looks at the flush.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The tree is purged when it exceeds one and a half times the live data by this much.
const SLACK_BYTES: u64 = 4 << 20;
/// While flushes are more frequent than this, merges deal with the garbage of this many memtables.
const BUSY: (Duration, u64) = (Duration::from_secs(3), 48);
/// A full node is purged again when this much more has become garbage.
const MIN_GARBAGE_BYTES: u64 = 64 << 10;

pub(super) fn open(dir: &Path, memory_bytes: u64) -> Result<Box<dyn Engine>> {
    open_checked(dir, memory_bytes, &Check::NOTHING)
}

pub(super) fn open_checked(
    dir: &Path,
    memory_bytes: u64,
    check: &Check<'_>,
) -> Result<Box<dyn Engine>> {
    if dir.read_dir()?.next().is_some() {
        let (journals, unfinished) = inspect::inspect(dir, check)?;
        let lock = dir.join("lock");
        let created = File::options().append(true).create(true).open(&lock);
        created.map_err(|error| inspect::in_file(&lock, error))?;
        if let Some(switch) = unfinished {
            switch.roll_back()?;
        }
        replacement::install(dir)?;
        journals.prepare(dir)?;
    }
    let gauge = Arc::new(Gauge::new(dir));
    let filters: Arc<dyn Factory> = Arc::new(gauge.filters());
    // Merges, flushes and the agent share the rest of the reserve.
    let open_tables = (descriptors::reserve() / 4).clamp(1, MAX_OPEN_TABLES);
    let database = Database::builder(dir)
        // The rest is for memtables: one fills, one is flushed, and scans and merges retain more.
        .cache_size(memory_bytes / 16 * 5)
        .max_cached_files(Some(open_tables as usize))
        // It only flushes. A second worker would spin while the first one is busy.
        .worker_threads(1)
        .max_journaling_size(u64::MAX)
        .with_compaction_filter_factories(Arc::new(move |_| Some(filters.clone())))
        .open()
        .map_err(error)?;
    let rows = database.keyspace(KEYSPACE, options).map_err(error)?;
    let max_unit = (memory_bytes / 16).max(MIN_MEMTABLE_BYTES);
    (gauge.largest_table).store(Shape::of(&rows).largest_table, Relaxed);
    Ok(Box::new(Fjall {
        compactor: Compactor::start(dir, rows.clone(), gauge.clone(), max_unit)?,
        visible: Mutex::new(database.seqno()),
        recent: Mutex::default(),
        sealed: Mutex::default(),
        writing: Mutex::default(),
        max_unit,
        gauge,
        rows,
        database,
    }))
}

/// fjall stores these with the keyspace. The limits are out of reach, so that it starts no flush or merge.
fn options() -> KeyspaceCreateOptions {
    let never = Leveled::default()
        .with_l0_threshold(u8::MAX)
        .with_table_target_size(1 << 48);
    KeyspaceCreateOptions::default()
        .max_memtable_size(u64::MAX)
        .compaction_strategy(Arc::new(never))
        .data_block_size_policy(BlockSizePolicy::new([L0_BLOCK_BYTES, BLOCK_BYTES]))
        // Below level 0, indexes and filters go through the cache, so memory does not grow with the data.
        .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
        .index_block_pinning_policy(PinningPolicy::new([true, false]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
}

struct Fjall {
    // Dropped first, which ends its thread.
    compactor: Compactor,
    /// Rows below this sequence number belong to finished commits. fjall's own counter also rises when a
    /// flush ends during a commit, and would then show a part of that commit.
    visible: Mutex<SeqNo>,
    /// The memtable and `visible` after the last commit. The tree has them too, behind a lock that it holds during I/O.
    recent: Mutex<Option<(Arc<Memtable>, SeqNo)>>,
    /// The memtable of the last flush that this process has started.
    sealed: Mutex<Weak<Memtable>>,
    writing: Mutex<Writing>,
    /// The size of a memtable on a disk with ample space.
    max_unit: u64,
    gauge: Arc<Gauge>,
    rows: Keyspace,
    database: Database,
}

#[derive(Default)]
struct Writing {
    /// The tree's shape, and the ID of the version that it describes.
    shape: Option<(u64, Shape)>,
    /// For how many calls of `maintain` a full journal has been waiting for a flush.
    journal_age: u32,
    last_flush: Option<Instant>,
    /// The lowest excess of the files over the live data since the last purge began.
    purged_at: Option<i64>,
}

/// The tree and the disk at one moment.
struct Sample {
    shape: Shape,
    /// Counts the unfinished output of merges and purges as free.
    room: Room,
    /// The size at which the memtable is flushed.
    unit: u64,
    buffered: u64,
    status: compactor::Status,
}

impl Fjall {
    fn sample(&self) -> Sample {
        let (mut writing, id) = (self.writing.lock(), self.rows.tree.current_version().id());
        writing.shape.take_if(|(known, _)| *known != id);
        let (_, shape) = (writing.shape).get_or_insert_with(|| (id, Shape::of(&self.rows)));
        self.gauge.largest_table.store(shape.largest_table, Relaxed);
        let (mut room, status) = (self.gauge.room(), self.compactor.status());
        room.available += self.gauge.merged.load(Relaxed) + status.draft_bytes;
        Sample {
            shape: shape.clone(),
            unit: shape.unit(room.available, self.max_unit),
            buffered: self.rows.tree.active_memtable().size(),
            room,
            status,
        }
    }

    /// Whether a flush fits on the disk and in level 0.
    fn may_flush(&self) -> bool {
        let (tree, room) = (&self.rows.tree, self.gauge.room());
        tree.l0_run_count() + tree.sealed_memtable_count() < MAX_L0_RUNS
            && room.available >= room.for_deletes() + tree.active_memtable().size()
    }

    /// Starts a flush of the memtable, if that is possible and none is running.
    fn start_flush(&self) -> Result<()> {
        if self.rows.sealed_memtable_count() == 0 && self.may_flush() {
            // The flush syncs the journal on fjall's thread. If that fails, a commit can still succeed before
            // fjall stops, so that sync must find nothing to lose.
            self.database
                .persist(PersistMode::SyncData)
                .map_err(error)?;
            *self.recent.lock() = None;
            *self.sealed.lock() = Arc::downgrade(&self.rows.tree.active_memtable());
            self.rows.rotate_memtable().map_err(error)?;
            self.writing.lock().last_flush = Some(Instant::now());
            self.compactor.wake();
        }
        Ok(())
    }

    fn await_flush(&self) -> Result<()> {
        while self.rows.sealed_memtable_count() > 0 {
            // Fails if the flush has.
            self.database.persist(PersistMode::Buffer).map_err(error)?;
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Flushes everything if possible, so that the next opening has no journal to replay.
    fn flush_all(&self) -> Result<()> {
        self.await_flush()?;
        self.start_flush()?;
        self.await_flush()
    }

    /// Flushes a full memtable, and slows the writer down after a commit of `bytes` if merges are behind. It
    /// never waits for a merge: without room for a flush, the memtable grows until the store refuses writes.
    fn keep_up(&self, bytes: usize) -> Result<()> {
        let now = self.sample();
        if now.buffered > now.unit + now.unit / 4 {
            self.await_flush()?;
        }
        if now.buffered >= now.unit {
            self.start_flush()?;
        }
        let pressure = (now.shape).pressure(now.room, now.unit, now.status.is_working);
        std::thread::sleep(shape::delay(pressure, bytes));
        Ok(())
    }

    /// Starts a purge if enough has become garbage since the last. The less space there is, the less it takes.
    fn purge_if_due(&self, now: &Sample, live_bytes: u64, is_full: bool) {
        let mut writing = self.writing.lock();
        let used = now.shape.bytes() + now.buffered;
        let excess = used.cast_signed() - live_bytes.cast_signed();
        writing.purged_at = writing.purged_at.map(|lowest| lowest.min(excess));
        let is_busy = writing.last_flush.is_some_and(|at| at.elapsed() < BUSY.0);
        let slack = SLACK_BYTES + if is_busy { BUSY.1 * now.unit } else { 0 };
        let (growth, share) = if is_full {
            (MIN_GARBAGE_BYTES, 256)
        } else if now.status.is_starved {
            (used / 32, 16)
        } else if used > live_bytes + live_bytes / 2 + slack {
            (used / 8, 4)
        } else {
            return;
        };
        let is_due = |lowest: i64| excess - lowest >= growth.cast_signed();
        if writing.purged_at.is_none_or(is_due) && !now.status.is_purging {
            writing.purged_at = Some(excess);
            drop(writing);
            // If fjall has stopped, the next commit reports it.
            drop(self.start_flush());
            self.compactor.purge(share);
        }
    }
}

impl Engine for Fjall {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.rows.get(key).map_err(read_error);
        let value = self.compactor.reports().note(key..key, value)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn get_from_memory(&self, key: &[u8]) -> Option<Bytes> {
        let (memtable, seqno) = self.recent.lock().clone()?;
        let row = memtable.get(key, seqno).filter(|row| !row.is_tombstone())?;
        Some(Bytes::copy_from_slice(&row.value))
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>> {
        // A commit can be flushed only after it has raised `visible`, so under this lock the tree still has
        // every row that the number selects.
        let visible = self.visible.lock();
        let (seqno, version) = (
            *visible,
            self.rows.tree.get_version_history_lock().latest_version(),
        );
        let layers = Layers::of(&self.rows, &version.active_memtable, &self.sealed);
        drop(visible);
        Ok(Box::new(TreeSnapshot {
            seqno,
            layers,
            reports: self.compactor.reports().clone(),
            scan: Box::new(move |range| {
                let range = range.start.to_vec()..range.end.to_vec();
                let rows =
                    lsm_tree::Tree::create_internal_range(version.clone(), &range, seqno, None);
                Box::new(rows)
            }),
        }))
    }

    fn commit(&self, changes: &[Change], sync: bool) -> Result<()> {
        let (mut batch, mut bytes) = (self.database.batch(), 0);
        for (key, value) in changes {
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            match value {
                Some(value) => batch.insert(&self.rows, &key[..], &value[..]),
                None => batch.remove(&self.rows, &key[..]),
            }
        }
        // See `start_flush`.
        let mode = match sync || self.rows.sealed_memtable_count() > 0 {
            true => PersistMode::SyncData,
            false => PersistMode::Buffer,
        };
        match batch.is_empty() {
            true => self.database.persist(mode).map_err(error)?,
            false => batch.durability(Some(mode)).commit().map_err(error)?,
        }
        let recent = (self.rows.tree.active_memtable(), self.database.seqno());
        *self.visible.lock() = recent.1;
        *self.recent.lock() = Some(recent);
        self.keep_up(bytes)
    }

    fn has_backlog(&self) -> bool {
        self.rows.tree.l0_run_count() >= BACKLOG_L0_RUNS
    }

    fn drop_range(&self, range: Range<&[u8]>) -> Result<bool> {
        Ok(self.compactor.drop_tables(range))
    }

    fn maintain(&self, live_bytes: Option<u64>) -> Result<Upkeep> {
        let mut writing = self.writing.lock();
        writing.journal_age = match self.database.journal_count() {
            1 => 0,
            _ => writing.journal_age.saturating_add(1),
        };
        let is_journal_old = writing.journal_age > MAX_JOURNAL_AGE;
        drop(writing);
        if is_journal_old {
            drop(self.start_flush());
        }
        let now = self.sample();
        let (room, status) = (now.room, now.status);
        // The last runs are for deletes.
        let is_stuck = status.is_failing && now.shape.l0_runs + 2 >= MAX_L0_RUNS;
        // A purge can return the garbage, however full the disk is.
        let garbage = live_bytes.map_or(u64::MAX, |live| now.shape.bytes().saturating_sub(live));
        let reserved = room.for_records() + now.shape.room_for_tombstones().saturating_sub(garbage);
        let needs_space = is_stuck || room.available < reserved;
        // The store takes writes again only at twice its floor.
        let is_full = needs_space || room.available < 2 * room.floor;
        if let Some(live_bytes) = live_bytes {
            self.purge_if_due(&now, live_bytes, is_full);
        }
        let mut upkeep = self.compactor.upkeep()?;
        // A reopening empties the journal.
        upkeep.wants_reopening |= is_full
            && !self.compactor.status().is_purging
            && self.gauge.journal_bytes() > now.unit
            && self.may_flush();
        if upkeep.wants_reopening && now.buffered > now.unit / 4 {
            // Leaves less to flush while writes wait.
            drop(self.start_flush());
        }
        Ok(Upkeep {
            needs_space,
            margin_bytes: reserved,
            // The deletes so far must fit into a table, or the journal could not be emptied.
            refuses_deletes: room.available < room.for_deletes() + now.buffered.min(now.unit),
            ..upkeep
        })
    }

    fn discard_unreadable(&self) -> Result<()> {
        // The lost rows may include the newest that the tables have of the store's commit counter.
        self.flush_all()?;
        self.compactor.accept_salvage()
    }

    fn prepare_reopening(&self) -> Result<()> {
        self.flush_all()?;
        self.database
            .persist(PersistMode::SyncData)
            .map_err(error)?;
        self.compactor.accept_purge()?;
        // Requests would otherwise wait while the opening checks up to 100 MB of batches that it then discards.
        if self.rows.sealed_memtable_count() == 0 && self.rows.tree.active_memtable().is_empty() {
            for path in self.gauge.journals() {
                // The opening empties a journal that is left.
                drop(File::options().write(true).truncate(true).open(path));
            }
        }
        Ok(())
    }
}

/// Whether a read that fails so has met a bad sector or a lost file.
fn is_unreadable(error: &io::Error) -> bool {
    // The last is `EUCLEAN`, with which Linux file systems report their own damage.
    let codes = [
        Errno::IO,
        Errno::BADMSG,
        Errno::NOENT,
        Errno::from_raw_os_error(117),
    ];
    Errno::from_io_error(error).is_some_and(|code| codes.contains(&code))
}

/// As [`error()`], for a read.
fn read_error(failure: impl Into<fjall::Error>) -> EngineError {
    use fjall::{Error, LsmError};
    match failure.into() {
        Error::Io(failure) | Error::Storage(LsmError::Io(failure)) if is_unreadable(&failure) => {
            EngineError::Damaged(failure.to_string())
        }
        other => error(other),
    }
}

fn error(error: impl Into<fjall::Error>) -> EngineError {
    use fjall::{Error, LsmError};
    match error.into() {
        Error::Io(error) | Error::Storage(LsmError::Io(error)) => error.into(),
        Error::Poisoned => EngineError::Stopped,
        Error::Locked => EngineError::Other("another process has locked the engine's files".into()),
        Error::Storage(LsmError::ChecksumMismatch { .. }) => {
            EngineError::Damaged("a block does not match its checksum".into())
        }
        Error::Storage(other) => EngineError::Damaged(format!("a table is invalid ({other:?})")),
        other => EngineError::Damaged(format!("its files are invalid ({other:?})")),
    }
}
