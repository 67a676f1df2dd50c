//! Measures the disk for the engine, and stops a merge that would fill it. lsm-tree has no call for that,
//! but gives up when a compaction filter fails.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use annulus_agent::store::Space;
use fjall::{
    UserKey,
    compaction::filter::{
        CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
    },
};
use parking_lot::Mutex;

use crate::store::file_system::{FileSystem, used_bytes};

/// A merge measures the disk whenever it has written this many bytes.
const MEASURE_BYTES: u64 = 1 << 20;
/// Stands for the free space of a file system that does not tell it.
const UNLIMITED: u64 = u64::MAX / 4;

/// The free space, and the margins that each kind of work must leave of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub available: u64,
    /// See [`Space::floor`].
    pub floor: u64,
    pub largest_table: u64,
}

impl Room {
    /// New records are refused below this, so that deletes and a purge still fit.
    pub fn for_records(self) -> u64 {
        self.floor.max(2 * self.largest_table)
    }

    /// Leaves space to the writes that arrive during a merge.
    pub fn for_merges(self) -> u64 {
        self.for_records() / 2 * 3
    }

    /// Deletes and flushes leave space for the copy of one table.
    pub fn for_deletes(self) -> u64 {
        self.for_purge() + self.largest_table + self.largest_table / 8
    }

    pub fn for_purge(self) -> u64 {
        self.floor / 8
    }
}

pub(super) struct Gauge {
    dir: PathBuf,
    /// Ends the running merge.
    pub is_stopped: AtomicBool,
    pub largest_table: AtomicU64,
    /// The bytes that the running merge has written.
    pub merged: AtomicU64,
    /// How far the last merge came.
    pub last_key: Mutex<Option<UserKey>>,
}

impl Gauge {
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            is_stopped: AtomicBool::new(false),
            largest_table: AtomicU64::new(0),
            merged: AtomicU64::new(0),
            last_key: Mutex::default(),
        }
    }

    pub fn filters(self: &Arc<Self>) -> impl Factory + use<> {
        Filters(self.clone())
    }

    pub fn journals(&self) -> impl Iterator<Item = PathBuf> {
        let files = self.dir.read_dir().into_iter().flatten().flatten();
        let paths = files.map(|file| file.path());
        paths.filter(|path| path.extension().is_some_and(|kind| kind == "jnl"))
    }

    /// The disk space that the journals take.
    pub fn journal_bytes(&self) -> u64 {
        self.journals().map(|path| used_bytes(&path)).sum()
    }

    pub fn room(&self) -> Room {
        let disk = FileSystem::of(&self.dir);
        Room {
            available: disk.map_or(UNLIMITED, |disk| disk.available.min(UNLIMITED)),
            floor: disk.map_or(0, |disk| Space::floor(disk.total)),
            largest_table: self.largest_table.load(Relaxed),
        }
    }

    /// Fails once the engine closes.
    pub fn check_running(&self) -> io::Result<()> {
        match self.is_stopped.load(Relaxed) {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => Ok(()),
        }
    }
}

/// A merge's last table is among this many of the newest, because flushes go on meanwhile.
const RECENT_TABLES: usize = 3;

struct Filters(Arc<Gauge>);

// The engine requires it. The gauge's lock guards one value, which is replaced whole.
impl std::panic::RefUnwindSafe for Filters {}

impl Factory for Filters {
    fn name(&self) -> &str {
        "brake"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Filter {
            gauge: self.0.clone(),
            unmeasured: 0,
            last_key: None,
        })
    }
}

struct Filter {
    gauge: Arc<Gauge>,
    unmeasured: u64,
    last_key: Option<UserKey>,
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        self.gauge.check_running()?;
        self.last_key = Some(item.key().clone());
        self.unmeasured += (item.key().len() + item.value()?.len()) as u64;
        if self.unmeasured >= MEASURE_BYTES {
            (self.gauge.merged).fetch_add(std::mem::take(&mut self.unmeasured), Relaxed);
            let room = self.gauge.room();
            if room.available < room.for_merges() + MEASURE_BYTES {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }
        }
        Ok(Verdict::Keep)
    }

    /// lsm-tree syncs a merge's last table under the lock that every read and commit takes. On a slow disk that would stop
    /// the node for seconds, so this leaves it little to write. A failure shows in that sync too.
    fn finish(self: Box<Self>) {
        let files = self.gauge.dir.join(super::TABLES).read_dir();
        let paths = files
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.path());
        let mut paths: Vec<PathBuf> = paths.collect();
        // A table's name is its number.
        paths.sort_unstable_by(|left, right| {
            (left.as_os_str().len(), left).cmp(&(right.as_os_str().len(), right))
        });
        for path in paths.iter().rev().take(RECENT_TABLES) {
            drop(std::fs::File::open(path).and_then(|table| table.sync_data()));
        }
    }
}

impl Drop for Filter {
    fn drop(&mut self) {
        self.gauge.merged.store(0, Relaxed);
        *self.gauge.last_key.lock() = self.last_key.take();
    }
}
