//! The thread that rewrites and deletes table files, in steps of a few tables. A failure here leaves the
//! tree as it was.
//!
//! Merges reach garbage only as writes arrive. So the thread also drops the tables that lie within a deleted
//! range, and [purges](super::purge) the others.

use std::{
    collections::{HashSet, VecDeque},
    ops::Range,
    panic::AssertUnwindSafe,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use annulus_util::sync_directory;
use bytes::Bytes;
use fjall::{AbstractTree, Keyspace, SeqNo};
use lsm_tree::{Table, TableId};
use parking_lot::{Mutex, MutexGuard};
use tracing::{error, info, warn};

use super::{
    error, is_unreadable,
    purge::{self, Census},
    replacement::Draft,
    room::Gauge,
    salvage::{self, Reports, Salvage},
    shape::Shape,
};
use crate::engine::{EngineError, Result, Upkeep};

/// A purge of a smaller tree merges all tables, which needs no reopening. Flushes wait meanwhile.
const MAX_MERGED_TREE_BYTES: u64 = 32 << 20;
/// A table is not copied to gain less.
const MIN_GAIN_BYTES: u64 = 8 << 10;
/// How many tables beyond a failed merge's last key are searched for damage.
const SEARCHED_TABLES: usize = 32;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A merge that lacked space is tried again after this time, or once there is a quarter more.
const STARVED_DELAY: Duration = Duration::from_secs(60);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Compactor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    dir: PathBuf,
    rows: Keyspace,
    gauge: Arc<Gauge>,
    reports: Reports,
    max_unit: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Deleted ranges that contain whole tables. The first one stays here while it is being dropped.
    drops: VecDeque<Range<Bytes>>,
    purge: Option<Purge>,
    salvage: Option<Salvage>,
    /// The free space and the time at which the last merge ran out of room.
    starved: Option<(u64, Instant)>,
    /// Why the last step failed.
    failure: Option<EngineError>,
    is_working: bool,
    compactions: u64,
}

struct Purge {
    /// A table is copied if at least one byte in this many is garbage.
    share: u64,
    /// The tables that are left. `None` before the first step.
    queue: Option<VecDeque<TableId>>,
    drafts: Vec<Draft>,
    /// The size of the drafts, including one that is being written.
    draft_bytes: u64,
    gained_bytes: u64,
    /// The drafts await the reopening of the engine.
    is_ready: bool,
}

/// What the thread is doing.
#[derive(Clone, Copy)]
pub(super) struct Status {
    pub is_working: bool,
    pub is_starved: bool,
    /// Whether waiting for a merge is pointless.
    pub is_failing: bool,
    pub is_purging: bool,
    /// Space that returns when the purge ends.
    pub draft_bytes: u64,
}

impl Compactor {
    pub fn start(dir: &Path, rows: Keyspace, gauge: Arc<Gauge>, max_unit: u64) -> Result<Self> {
        let shared = Arc::new(Shared {
            dir: dir.to_owned(),
            rows,
            gauge,
            reports: Reports::default(),
            max_unit,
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
        self.thread
            .iter()
            .for_each(|handle| handle.thread().unpark());
    }

    pub fn reports(&self) -> &Reports {
        &self.shared.reports
    }

    pub fn status(&self) -> Status {
        let state = self.shared.state();
        let is_starved = state.starved.is_some();
        Status {
            is_working: state.is_working || state.purge.is_some(),
            is_starved,
            is_failing: is_starved || state.failure.is_some() || state.salvage.is_some(),
            is_purging: state.purge.is_some(),
            draft_bytes: state.purge.as_ref().map_or(0, |purge| purge.draft_bytes),
        }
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

    /// After the running flush, purges the tables in which one byte in `share` is garbage.
    pub fn purge(&self, share: u64) {
        self.shared.state().purge.get_or_insert(Purge {
            share,
            queue: None,
            drafts: Vec::new(),
            draft_bytes: 0,
            gained_bytes: 0,
            is_ready: false,
        });
        self.wake();
    }

    pub fn upkeep(&self) -> Result<Upkeep> {
        let mut state = self.shared.state();
        if !self.reports().is_empty() || state.starved.is_some() {
            self.wake();
        }
        let is_fatal = |error: &mut _| matches!(error, EngineError::Other(_));
        if let Some(error) = state.failure.take_if(is_fatal) {
            return Err(error);
        }
        let compactions = std::mem::take(&mut state.compactions);
        let salvage = state.salvage.as_ref();
        Ok(Upkeep {
            compactions,
            unreadable: salvage.map(|salvage| salvage.lost.clone()),
            unreadable_file: salvage.map(|salvage| salvage.file.clone()),
            wants_reopening: state.purge.as_ref().is_some_and(|purge| purge.is_ready),
            ..Upkeep::default()
        })
    }

    /// Ends the thread's work, and has the salvaged table replaced at the next opening.
    pub fn accept_salvage(&self) -> Result<()> {
        self.stop();
        let salvage = self.shared.state().salvage.take();
        self.accept(salvage.map(|salvage| salvage.draft))
    }

    /// As [`Self::accept_salvage`], for the purged tables. All commits must be synced.
    pub fn accept_purge(&self) -> Result<()> {
        self.stop();
        let Some(purge) = self.shared.state().purge.take() else {
            return Ok(());
        };
        let (tables, bytes) = (purge.drafts.len(), purge.gained_bytes);
        info!(tables, bytes, "returning the space of old records");
        self.accept(purge.drafts)
    }

    fn accept(&self, drafts: impl IntoIterator<Item = Draft>) -> Result<()> {
        drafts.into_iter().try_for_each(Draft::accept)?;
        Ok(sync_directory(&self.shared.dir)?)
    }

    fn stop(&self) {
        self.shared.gauge.is_stopped.store(true, Relaxed);
        self.wake();
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.stop();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn is_stopped(&self) -> bool {
        self.gauge.is_stopped.load(Relaxed)
    }

    fn run(&self) {
        while !self.is_stopped() {
            let was_flushing = self.rows.sealed_memtable_count() > 0;
            let stepped = std::panic::catch_unwind(AssertUnwindSafe(|| self.step(was_flushing)));
            let stepped = stepped.unwrap_or_else(|_| {
                let text = "a compaction panicked, see standard error";
                Err(EngineError::Other(text.into()))
            });
            let mut state = self.state();
            let before = state.failure.take();
            state.is_working = matches!(stepped, Ok(true));
            match stepped {
                Ok(is_busy) => {
                    drop(state);
                    match (is_busy, was_flushing) {
                        (true, _) => {}
                        (false, true) => std::thread::park_timeout(FLUSH_POLL_INTERVAL),
                        (false, false) => std::thread::park(),
                    }
                }
                Err(_) if self.is_stopped() => {}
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
        let state = self.state();
        if state.salvage.is_some() {
            return Ok(false);
        }
        let dropped = state.drops.front().cloned();
        drop(state);
        if let Some(range) = dropped {
            self.rows.tree.drop_range(range).map_err(error)?;
            self.state().drops.pop_front();
            return Ok(true);
        }
        if let Some(keys) = self.reports.take() {
            return self.salvage(&keys, false).map(|_| true);
        }
        // Each gets a turn, so that neither starves the other.
        Ok(self.merge_next()? | self.purge_next(is_flushing)?)
    }

    /// Runs the merge that the levels need most, if any.
    fn merge_next(&self) -> Result<bool> {
        let (tree, available) = (&self.rows.tree, self.gauge.room().available);
        let is_hopeless = |(before, at): (u64, Instant)| {
            available <= before + before / 4 && at.elapsed() < STARVED_DELAY
        };
        if self.state().starved.is_some_and(is_hopeless) {
            return Ok(false);
        }
        let shape = Shape::of(&self.rows);
        let unit = shape.unit(available, self.max_unit);
        for strategy in [shape.strategy(unit)]
            .into_iter()
            .chain(shape.l0_strategy(unit))
        {
            let before = tree.current_version().id();
            match self.merge(|| tree.compact(Arc::new(strategy), SeqNo::MAX)) {
                Err(EngineError::NoSpace) => {
                    if (self.state().starved.replace((available, Instant::now()))).is_none() {
                        warn!(available, dir = %self.dir.display(), "a compaction lacks disk space");
                    }
                    return Ok(false);
                }
                merged => merged?,
            }
            self.state().starved = None;
            if tree.current_version().id() != before {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Looks at the purge's next table, if there is one.
    fn purge_next(&self, is_flushing: bool) -> Result<bool> {
        let mut state = self.state();
        let Some(purge) = state.purge.as_mut().filter(|purge| !purge.is_ready) else {
            return Ok(false);
        };
        let Some(queue) = &mut purge.queue else {
            drop(state);
            return if is_flushing {
                Ok(false)
            } else {
                self.begin_purge()
            };
        };
        let (next, share, draft_bytes) = (queue.pop_front(), purge.share, purge.draft_bytes);
        drop(state);
        let census = next.map(|id| Census::take(&self.rows, id, &self.gauge));
        let copied = match census {
            None => Ok(false),
            Some(Ok(None)) => Ok(true),
            Some(Ok(Some(census))) => self.copy_live_rows(census, share, draft_bytes),
            Some(Err(error)) => Err(error),
        };
        let goes_on = match copied {
            Err(EngineError::Damaged(_)) => self.salvage_around(next).map(|()| true)?,
            Err(EngineError::NoSpace) => false,
            copied => copied?,
        };
        if !goes_on {
            let mut state = self.state();
            let Some(purge) = &mut state.purge else {
                return Ok(false);
            };
            let tables = HashSet::<TableId>::from_iter(purge::queue(&self.rows));
            purge.drafts.retain(|draft| tables.contains(&draft.table));
            purge.is_ready = true;
            match purge.drafts.is_empty() {
                true => state.purge = None,
                false => state.compactions += 1,
            }
        }
        Ok(true)
    }

    fn begin_purge(&self) -> Result<bool> {
        let (shape, room) = (Shape::of(&self.rows), self.gauge.room());
        if shape.bytes() <= MAX_MERGED_TREE_BYTES
            && room.available > room.for_merges() + shape.bytes()
        {
            let table_bytes = shape.unit(room.available, self.max_unit);
            let merged = self.merge(|| self.rows.tree.major_compact(table_bytes, SeqNo::MAX));
            let mut state = self.state();
            state.purge = None;
            state.compactions += u64::from(merged.is_ok());
            return merged.map(|()| true);
        }
        let queue = purge::queue(&self.rows).into();
        self.change_purge(|purge| purge.queue = Some(queue));
        Ok(true)
    }

    /// Copies a table if that gains enough. Returns false if the earlier copies must be installed first.
    fn copy_live_rows(&self, census: Census, share: u64, draft_bytes: u64) -> Result<bool> {
        let (live, dead, room) = (census.live_bytes, census.dead_bytes, self.gauge.room());
        if dead < MIN_GAIN_BYTES.max((live + dead) / share) {
            return Ok(true);
        }
        // The copies take half of the free space at most, and do not make the node count as full.
        let margin = match room.available + draft_bytes < room.for_merges() + live {
            true => room.for_purge(),
            false => room.for_merges(),
        };
        if room.available < live + margin.max(draft_bytes) {
            return Ok(draft_bytes == 0);
        }
        self.change_purge(|purge| purge.draft_bytes += live);
        let draft = census.copy(&self.dir, &self.gauge);
        self.change_purge(|purge| purge.draft_bytes -= live);
        let draft = draft?;
        self.change_purge(|purge| {
            purge.drafts.push(draft);
            purge.draft_bytes += live.max(1);
            purge.gained_bytes += dead;
        });
        Ok(true)
    }

    fn change_purge(&self, change: impl FnOnce(&mut Purge)) {
        self.state().purge.as_mut().map(change);
    }

    /// Runs a merge, and cleans up if it fails.
    fn merge(&self, run: impl FnOnce() -> lsm_tree::Result<()>) -> Result<()> {
        let first_new = self.rows.tree.next_table_id();
        self.state().is_working = true;
        let Err(failure) = run() else {
            return Ok(());
        };
        self.remove_unfinished(first_new)?;
        let may_be_a_read = matches!(&failure, lsm_tree::Error::Io(error) if is_unreadable(error));
        let failure = error(failure);
        if may_be_a_read || matches!(failure, EngineError::Damaged(_)) {
            let key = self.gauge.last_key.lock().take();
            let key = Bytes::copy_from_slice(key.as_deref().unwrap_or(&[0]));
            if self.salvage(&(key.clone()..key), true)? {
                return Err(EngineError::Damaged(failure.to_string()));
            }
        }
        Err(failure)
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

    /// Salvages a damaged table among those that overlap the table `id`.
    fn salvage_around(&self, id: Option<TableId>) -> Result<()> {
        let version = self.rows.tree.current_version();
        if let Some(table) = version.iter_tables().find(|table| Some(table.id()) == id) {
            let keys = &table.metadata.key_range;
            self.salvage(
                &(keys.min().to_vec().into()..keys.max().to_vec().into()),
                false,
            )?;
        }
        Ok(())
    }

    /// Salvages the first damaged table that overlaps `keys`, and returns whether there is one. A merge that
    /// `stopped` there may also have failed in a table that begins soon after, or in the first block of any.
    fn salvage(&self, keys: &Range<Bytes>, stopped: bool) -> Result<bool> {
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
        for table in near.into_iter().take_while(|_| !self.is_stopped()) {
            if salvage::is_damaged(table)? {
                error!(path = %table.path.display(), "a data file is damaged, saving its readable rows; check the disk");
                // Its copies need the space, and may rely on the rows that are lost.
                self.state().purge = None;
                let salvage = Salvage::of(table, &self.dir)?;
                self.state().salvage = Some(salvage);
                return Ok(true);
            }
        }
        Ok(false)
    }
}
