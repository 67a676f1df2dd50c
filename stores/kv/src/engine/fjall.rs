//! The fjall engine: one keyspace, with fjall's journal and flushes.
//!
//! This module decides when to flush and compact, and takes snapshots of the tree below the keyspace.
//! `docs/decisions/0004-fjall-under-kv.md` gives the reasons.

mod brake;
mod compactor;
mod journal;
mod salvage;

#[cfg(test)]
mod tests;

use std::{
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, SeqNo,
    compaction::{Leveled, filter::Factory},
    config::{BlockSizePolicy, PartitioningPolicy, PinningPolicy},
};
use lsm_tree::{InternalValue, Memtable};

use self::{brake::Brake, compactor::Compactor};
use super::{Change, Engine, EngineError, Result, Snapshot, Upkeep, Visitor};
use crate::lock;

const KEYSPACE: &str = "rows";
const BLOCK_BYTES: u32 = 16 << 10;
/// A scan of a small slot reads a block of every table in level 0.
const L0_BLOCK_BYTES: u32 = 4 << 10;
/// Leaves most of the usual limit of 1,024 open files to connections.
const MAX_OPEN_TABLES: usize = 256;
/// Flushes wait for compaction at this many runs in level 0. At 30, fjall itself would wait, without end.
const MAX_L0_RUNS: usize = 28;
/// Copies wait at this many, which leaves the rest to clients.
const BACKLOG_L0_RUNS: usize = 16;
const MIN_MEMTABLE_BYTES: u64 = 2 << 20;
/// A full journal is flushed after this many seconds. Damage in it would go unnoticed at the next start,
/// because the commits that follow in the next journal hide the gap.
const MAX_JOURNAL_AGE: u32 = 5;
/// How often a waiting commit looks at the flush and the compaction.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) fn open(dir: &Path, memory_bytes: u64) -> Result<Box<dyn Engine>> {
    let is_new = dir.read_dir()?.next().is_none();
    if !is_new && !dir.join("version").exists() {
        return Err(EngineError::Damaged("its version file is missing".into()));
    }
    salvage::install(dir)?;
    let brake = Arc::new(Brake::new(dir));
    let database = journal::recover(dir, || {
        let filters: Arc<dyn Factory> = Arc::new(brake.filters());
        Database::builder(dir)
            // The rest is for memtables: one fills, one is flushed, and scans and compactions retain more.
            .cache_size(memory_bytes / 16 * 5)
            .max_cached_files(Some(MAX_OPEN_TABLES))
            // It only flushes. A second worker would spin while the first one is busy.
            .worker_threads(1)
            .max_journaling_size(u64::MAX)
            .with_compaction_filter_factories(Arc::new(move |_| Some(filters.clone())))
            .open()
    })?;
    if !is_new && !database.keyspace_exists(KEYSPACE) {
        return Err(EngineError::Damaged("its keyspace is missing".into()));
    }
    let rows = database.keyspace(KEYSPACE, options).map_err(error)?;
    let memtable_bytes = (memory_bytes / 16).max(MIN_MEMTABLE_BYTES);
    Ok(Box::new(Fjall {
        compactor: Compactor::start(dir, rows.clone(), brake, memtable_bytes)?,
        visible: Mutex::new(database.seqno()),
        memtable_bytes,
        journal_age: AtomicU32::new(0),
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
    memtable_bytes: u64,
    /// For how many calls of `maintain` a full journal has been waiting for a flush.
    journal_age: AtomicU32,
    rows: Keyspace,
    database: Database,
}

impl Fjall {
    /// Starts a flush of the memtable, unless one is running or level 0 is full. Returns whether it did.
    fn start_flush(&self) -> Result<bool> {
        let tree = &self.rows.tree;
        if tree.l0_run_count() >= MAX_L0_RUNS {
            self.compactor.interrupt_purge();
            return Ok(false);
        }
        if tree.sealed_memtable_count() > 0 {
            return Ok(false);
        }
        self.rows.rotate_memtable().map_err(error)?;
        self.compactor.wake();
        Ok(true)
    }

    /// Flushes a full memtable, and waits if that is overdue. Without room for the flush, the memtable
    /// grows until the store stops taking writes.
    fn limit_memtable(&self) -> Result<()> {
        let bytes = self.rows.tree.active_memtable().size();
        if bytes < self.memtable_bytes || !self.compactor.has_room(bytes) {
            return Ok(());
        }
        let is_overdue = bytes > self.memtable_bytes + self.memtable_bytes / 4;
        while !self.start_flush()? && is_overdue && !self.compactor.is_failing() {
            // Fails if the flush has.
            self.database.persist(PersistMode::Buffer).map_err(error)?;
            std::thread::sleep(STALL_POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Engine for Fjall {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.rows.get(key).map_err(error);
        let value = self.compactor.reports().note(key..key, value)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>> {
        // A commit can be flushed only after it has raised `visible`, so under this lock the tree still has
        // every row that the number selects.
        let visible = lock(&self.visible);
        let (seqno, version) = (
            *visible,
            self.rows.tree.get_version_history_lock().latest_version(),
        );
        drop(visible);
        Ok(Box::new(TreeSnapshot {
            seqno,
            memtable: version.active_memtable.clone(),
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
        let mut batch = self.database.batch();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&self.rows, &key[..], &value[..]),
                None => batch.remove(&self.rows, &key[..]),
            }
        }
        let mode = match sync {
            true => PersistMode::SyncData,
            false => PersistMode::Buffer,
        };
        match batch.is_empty() {
            true => self.database.persist(mode).map_err(error)?,
            false => batch.durability(Some(mode)).commit().map_err(error)?,
        }
        *lock(&self.visible) = self.database.seqno();
        self.limit_memtable()
    }

    fn has_backlog(&self) -> bool {
        let has_backlog = self.rows.tree.l0_run_count() >= BACKLOG_L0_RUNS;
        if has_backlog {
            self.compactor.interrupt_purge();
        }
        has_backlog
    }

    fn drop_range(&self, range: Range<&[u8]>) -> Result<bool> {
        Ok(self.compactor.drop_tables(range))
    }

    fn maintain(&self, live_bytes: Option<u64>) -> Result<Upkeep> {
        let tree = &self.rows.tree;
        let buffered = tree.active_memtable().size();
        if self.database.journal_count() == 1 {
            self.journal_age.store(0, Relaxed);
        } else if self.journal_age.fetch_add(1, Relaxed) >= MAX_JOURNAL_AGE
            && self.compactor.has_room(buffered)
        {
            drop(self.start_flush());
        }
        if let Some(live_bytes) = live_bytes
            && self.compactor.should_purge(buffered, live_bytes)
            // If fjall has stopped, the next commit reports it.
            && (buffered == 0 || self.start_flush().unwrap_or(false))
        {
            self.compactor.purge();
        }
        self.compactor.upkeep(tree.l0_run_count() >= MAX_L0_RUNS)
    }

    fn discard_unreadable(&self) -> Result<()> {
        self.compactor.accept_salvage()
    }
}

type Rows = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>;
/// A closure, because lsm-tree does not export the type of the version that it holds.
type Scan = Box<dyn Fn(Range<&[u8]>) -> Rows + Send + Sync>;

/// Holds the memtables and tables of one moment. fjall's snapshot would hold all later ones too.
struct TreeSnapshot {
    seqno: SeqNo,
    memtable: Arc<Memtable>,
    scan: Scan,
    reports: salvage::Reports,
}

impl Snapshot for TreeSnapshot {
    fn range(&self, range: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<()> {
        for row in (self.scan)(range.clone()) {
            let row = self.reports.note(range.clone(), row.map_err(error))?;
            if visit(&row.key.user_key, &row.value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        // A scan would step through every version of a busy key.
        match self.memtable.get(key, self.seqno) {
            Some(row) => Ok((!row.is_tombstone()).then(|| Bytes::copy_from_slice(&row.value))),
            None => super::first_value(self, key),
        }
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
