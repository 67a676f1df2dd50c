//! The thread that rewrites and deletes table files. A failure here leaves the tree as it was.
//!
//! Leveled compaction reaches garbage only as writes arrive. So the thread also drops the tables that lie
//! within a deleted range, and *purges* the tree by merging all tables when much of it is garbage.

use std::{
    collections::{HashSet, VecDeque},
    ops::Range,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, atomic::Ordering::Relaxed},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fjall::{AbstractTree, Keyspace, SeqNo, compaction::Leveled};
use lsm_tree::Table;
use tracing::{error, info, warn};

use super::{
    brake::Brake,
    error,
    salvage::{self, Reports, Salvage},
};
use crate::{
    engine::{EngineError, Result, Upkeep},
    lock,
};

/// Level 0 is merged into level 1 at this many tables.
const L0_TABLES: u8 = 12;
/// Tables grow with the data, so that there are about this many at most. Each is opened at startup, and
/// lsm-tree's time to choose a compaction is cubic in their number.
const MAX_TABLES: u64 = 4_096;
const MAX_LEVEL_RATIO: f64 = 10.0;
/// The tree is purged when it exceeds one and a half times the live data by this much.
const SLACK_BYTES: u64 = 4 << 20;
/// How long no purge starts after one failed, or had to give way to writes. It doubles each time.
const PURGE_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_PURGE_RETRY_DELAY: Duration = Duration::from_secs(24 * 3_600);
/// How many tables beyond a failed compaction's last key are searched for damage.
const SEARCHED_TABLES: usize = 32;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Compactor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    dir: PathBuf,
    rows: Keyspace,
    brake: Arc<Brake>,
    reports: Reports,
    min_table_bytes: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    closing: bool,
    /// Deleted ranges that contain whole tables. The first one stays here while it is being dropped.
    drops: VecDeque<Range<Bytes>>,
    purge: Purge,
    purge_delay: Duration,
    salvage: Option<Salvage>,
    /// Why the last step failed.
    failure: Option<EngineError>,
    compactions: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Purge {
    #[default]
    Idle,
    Requested,
    Running,
    NotBefore(Instant),
}

impl Compactor {
    pub fn start(dir: &Path, rows: Keyspace, brake: Arc<Brake>, table_bytes: u64) -> Result<Self> {
        let shared = Arc::new(Shared {
            dir: dir.to_owned(),
            rows,
            brake,
            reports: Reports::default(),
            min_table_bytes: table_bytes,
            state: Mutex::default(),
        });
        let worker = shared.clone();
        let thread = std::thread::Builder::new()
            .name("kv-compactor".to_owned())
            .spawn(move || worker.run())?;
        let thread = Some(thread);
        Ok(Self { shared, thread })
    }

    pub fn wake(&self) {
        self.thread.iter().for_each(|one| one.thread().unpark());
    }

    pub fn reports(&self) -> &Reports {
        &self.shared.reports
    }

    pub fn has_room(&self, bytes: u64) -> bool {
        self.shared.brake.has_room(bytes)
    }

    /// Whether waiting for a compaction is pointless.
    pub fn is_failing(&self) -> bool {
        let state = self.shared.state();
        state.failure.is_some() || state.salvage.is_some()
    }

    /// Has the tables within `range` dropped. Returns true once there are none.
    pub fn drop_tables(&self, range: Range<&[u8]>) -> bool {
        let mut state = self.shared.state();
        if state.drops.iter().any(|queued| queued.start == range.start) {
            return false;
        }
        let is_within = |table: &Table| {
            let keys = &table.metadata.key_range;
            range.start <= &keys.min()[..] && &keys.max()[..] < range.end
        };
        let version = self.shared.rows.tree.current_version();
        if !version.iter_tables().any(is_within) {
            return true;
        }
        (state.drops).push_back(range.start.to_vec().into()..range.end.to_vec().into());
        self.wake();
        false
    }

    /// Whether a purge would free enough, and has room for its copy of the live data.
    pub fn should_purge(&self, buffered_bytes: u64, live_bytes: u64) -> bool {
        let is_due = match self.shared.state().purge {
            Purge::Idle => true,
            Purge::NotBefore(at) => at <= Instant::now(),
            Purge::Requested | Purge::Running => false,
        };
        let used = self.shared.rows.disk_space() + buffered_bytes;
        is_due
            && used > live_bytes + live_bytes / 2 + SLACK_BYTES
            && self.has_room(buffered_bytes + live_bytes)
    }

    /// Purges the tree after the running flush.
    pub fn purge(&self) {
        self.shared.state().purge = Purge::Requested;
        self.wake();
    }

    /// Ends a running purge, which keeps level 0 from being compacted.
    pub fn interrupt_purge(&self) {
        let state = self.shared.state();
        if state.purge == Purge::Running {
            self.shared.brake.applied.store(true, Relaxed);
        }
    }

    /// `is_backed_up` is whether flushes are waiting for a compaction.
    pub fn upkeep(&self, is_backed_up: bool) -> Result<Upkeep> {
        if !self.reports().is_empty() {
            self.wake();
        }
        let mut state = self.shared.state();
        let is_fatal = |error: &mut _| matches!(error, EngineError::Other(_));
        if let Some(error) = state.failure.take_if(is_fatal) {
            return Err(error);
        }
        Ok(Upkeep {
            compactions: std::mem::take(&mut state.compactions),
            needs_space: is_backed_up && state.failure.is_some(),
            unreadable: state.salvage.as_ref().map(|salvage| salvage.lost.clone()),
        })
    }

    pub fn accept_salvage(&self) -> Result<()> {
        let mut state = self.shared.state();
        // The engine is reopened next, and the damaged table must not be salvaged twice.
        state.closing = true;
        let salvage = state.salvage.take();
        salvage.map_or(Ok(()), |salvage| salvage.accept(&self.shared.dir))
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.state().closing = true;
        self.shared.brake.applied.store(true, Relaxed);
        self.wake();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn run(&self) {
        while !self.state().closing {
            let was_flushing = self.rows.sealed_memtable_count() > 0;
            let stepped = std::panic::catch_unwind(AssertUnwindSafe(|| self.step(was_flushing)));
            let stepped = stepped.unwrap_or_else(|_| {
                let text = "a compaction panicked, see standard error";
                Err(EngineError::Other(text.into()))
            });
            let mut state = self.state();
            let before = state.failure.take();
            match stepped {
                Ok(is_busy) => {
                    drop(state);
                    match (is_busy, was_flushing) {
                        (true, _) => {}
                        (false, true) => std::thread::park_timeout(FLUSH_POLL_INTERVAL),
                        (false, false) => std::thread::park(),
                    }
                }
                Err(_) if state.closing => {}
                Err(error) => {
                    if before.is_none() {
                        warn!(%error, dir = %self.dir.display(), "a compaction failed");
                    }
                    state.failure = Some(error);
                    drop(state);
                    std::thread::park_timeout(RETRY_DELAY);
                }
            }
        }
    }

    /// Does the most urgent piece of work. Returns false if there was none.
    fn step(&self, is_flushing: bool) -> Result<bool> {
        let tree = &self.rows.tree;
        // Replaced files are deleted with the last reference, which must not be under the tree's lock.
        let _files = tree.current_version();
        let worked = self.work(is_flushing);
        // No reader uses this history, which keeps flushed memtables and replaced files.
        let forgotten = (tree.get_version_history_lock()).maintenance(self.rows.path(), SeqNo::MAX);
        forgotten.map_err(error).and(worked)
    }

    fn work(&self, is_flushing: bool) -> Result<bool> {
        let tree = &self.rows.tree;
        let mut state = self.state();
        if state.salvage.is_some() {
            return Ok(false);
        }
        let dropped = state.drops.front().cloned();
        let purges = state.purge == Purge::Requested && !is_flushing;
        if let Some(range) = dropped {
            drop(state);
            tree.drop_range(range).map_err(error)?;
            self.state().drops.pop_front();
        } else if let Some(keys) = self.reports.take() {
            drop(state);
            self.salvage(&keys, false)?;
        } else if purges {
            state.purge = Purge::Running;
            drop(state);
            self.purge()?;
        } else {
            drop(state);
            let (before, strategy) = (tree.current_version().id(), Arc::new(self.strategy()));
            self.compact(|| tree.compact(strategy, SeqNo::MAX))?;
            return Ok(tree.current_version().id() != before);
        }
        Ok(true)
    }

    fn purge(&self) -> Result<()> {
        let (tree, before) = (&self.rows.tree, self.rows.disk_space());
        let purged = self.compact(|| tree.major_compact(self.table_bytes(), SeqNo::MAX));
        let mut state = self.state();
        let was_interrupted = !state.closing && self.brake.applied.swap(false, Relaxed);
        if let Err(error) = purged {
            state.purge_delay =
                (2 * state.purge_delay).clamp(PURGE_RETRY_DELAY, MAX_PURGE_RETRY_DELAY);
            state.purge = Purge::NotBefore(Instant::now() + state.purge_delay);
            return if was_interrupted { Ok(()) } else { Err(error) };
        }
        (state.purge, state.purge_delay) = Default::default();
        state.compactions += 1;
        let after = self.rows.disk_space();
        if before > 64 * SLACK_BYTES {
            info!(before, after, "compacted the data files");
        }
        Ok(())
    }

    /// Runs a compaction, and cleans up if it fails.
    fn compact(&self, run: impl FnOnce() -> lsm_tree::Result<()>) -> Result<()> {
        let first_new = self.rows.tree.next_table_id();
        let result = run().map_err(error);
        if result.is_err() {
            self.remove_unfinished(first_new)?;
        }
        if let Err(EngineError::Damaged(_)) = result {
            let key = lock(&self.brake.last_key)
                .take()
                .unwrap_or_else(|| [0].into());
            let key = Bytes::copy_from_slice(&key);
            self.salvage(&(key.clone()..key), true)?;
        }
        result
    }

    /// Deletes the files from number `first` on that are not in the tree. lsm-tree does so only at startup.
    fn remove_unfinished(&self, first: u64) -> Result<()> {
        let _no_flush = self.rows.tree.get_flush_lock();
        let version = self.rows.tree.current_version();
        // If saving the next version failed halfway, the disk may name these tables.
        if (self.rows.path().join(format!("v{}", version.id() + 1))).exists() {
            return Ok(());
        }
        let used: HashSet<u64> = version.iter_tables().map(Table::id).collect();
        for id in (first..self.rows.tree.next_table_id()).filter(|id| !used.contains(id)) {
            let file = self.rows.path().join("tables").join(id.to_string());
            if file.exists() {
                std::fs::remove_file(file)?;
            }
        }
        Ok(())
    }

    /// Salvages the first damaged table that overlaps `keys`. A compaction that `stopped` there may also have
    /// failed in a table that begins soon after, or in the first block of any.
    fn salvage(&self, keys: &Range<Bytes>, stopped: bool) -> Result<()> {
        let version = self.rows.tree.current_version();
        let first_key = |table: &Table| table.metadata.key_range.min().clone();
        let (mut near, mut far): (Vec<&Table>, Vec<&Table>) =
            version.iter_tables().partition(|table| {
                first_key(table)[..] <= keys.end[..]
                    && keys.start[..] <= table.metadata.key_range.max()[..]
            });
        if stopped {
            near.extend(far.extract_if(.., |table| table.scan().is_err()));
            far.retain(|table| first_key(table)[..] > keys.end[..]);
            far.sort_by_key(|table| first_key(table));
            near.extend(far.into_iter().take(SEARCHED_TABLES));
        }
        let tables = near.into_iter();
        for table in tables.take_while(|_| !self.state().closing) {
            if salvage::is_damaged(table)? {
                error!(path = %table.path.display(), "a data file is damaged, saving its readable rows; check the disk");
                let salvage = Salvage::of(table, &self.dir)?;
                self.state().salvage = Some(salvage);
                break;
            }
        }
        Ok(())
    }

    fn table_bytes(&self) -> u64 {
        (self.rows.disk_space() / MAX_TABLES).max(self.min_table_bytes)
    }

    /// Sizes the levels so that each is equally many times larger than the one before, up to the last level's
    /// actual size. With fixed sizes, the next to last could double the disk use.
    fn strategy(&self) -> Leveled {
        let version = self.rows.tree.current_version();
        let last = version.iter_levels().last().map_or(0, |level| level.size());
        let first = self.table_bytes() * u64::from(L0_TABLES);
        let growth = (last as f64 / first as f64).max(2.0);
        let steps = growth.log(MAX_LEVEL_RATIO).ceil();
        let mut ratios = vec![growth.powf(steps.recip()) as f32; steps as usize];
        // lsm-tree adds a level when the last one exceeds its size too.
        ratios.last_mut().into_iter().for_each(|last| *last *= 2.0);
        Leveled::default()
            .with_l0_threshold(L0_TABLES)
            .with_table_target_size(self.table_bytes())
            .with_level_ratio_policy(ratios)
    }
}
