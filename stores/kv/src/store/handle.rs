//! The open engine. After a write that found no space, it is closed and opened again, because an engine
//! cannot be expected to go on. Snapshots are therefore kept here, where they can be closed with it.

use std::{
    collections::HashMap,
    fs::File,
    ops::{ControlFlow, Range},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tracing::warn;

use super::{
    commit_mark::CommitMark,
    disk::Disk,
    rows::{SUMMARY_KEY, Summary},
};
use crate::engine::{Change, Engine, EngineError, EntryVisitor, Result, Snapshot, Upkeep};

/// A scan lets the engine close after this many bytes.
const SCAN_PIECE_BYTES: usize = 4 << 20;
/// The assumed bytes on disk per commit, besides twice its rows.
const COMMIT_BYTES: u64 = 64 << 10;
const QUOTA_PROBE_BYTES: u64 = 1 << 20;
/// Bounds the commits that are kept in memory until a sync.
const MAX_UNSYNCED_COMMITS: usize = 64;
/// How long an engine that wants to be reopened waits for the open snapshots, whose reads then fail.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(5);
/// How long writes wait for those that were taken at the last moment.
const LAST_SNAPSHOT_GRACE: Duration = Duration::from_millis(100);
/// An engine that stops twice within this time, on a disk that is not full, has another problem.
const MIN_STOP_INTERVAL: Duration = Duration::from_secs(60);

/// What an engine in a data directory has, and a simulated one lacks.
pub(super) struct Files {
    pub disk: Arc<Disk>,
    pub mark: CommitMark,
    pub open: Box<dyn Fn() -> Result<Box<dyn Engine>> + Send + Sync>,
}

pub(super) struct Handle {
    open: RwLock<Option<Open>>,
    files: Option<Files>,
    next_view: AtomicU64,
    reopenings: AtomicU64,
    writing: Mutex<Writing>,
}

struct Open {
    // Dropped before the engine.
    snapshots: Mutex<HashMap<u64, Arc<dyn Snapshot>>>,
    engine: Box<dyn Engine>,
}

#[derive(Default)]
struct Writing {
    /// The commits since the last sync, with their numbers. A failed sync may lose them.
    unsynced: Vec<(u64, Vec<Change>)>,
    last_stop: Option<Instant>,
    /// Since when the engine wants to be reopened.
    reopen_since: Option<Instant>,
}

impl Open {
    fn new(engine: Box<dyn Engine>) -> Self {
        let snapshots = Mutex::default();
        Self { snapshots, engine }
    }
}

fn closed() -> EngineError {
    EngineError::Other("the storage engine was closed or reopened; retry".into())
}

impl Handle {
    pub fn new(engine: Box<dyn Engine>, files: Option<Files>) -> Arc<Self> {
        Arc::new(Self {
            open: RwLock::new(Some(Open::new(engine))),
            files,
            next_view: AtomicU64::new(0),
            reopenings: AtomicU64::new(0),
            writing: Mutex::default(),
        })
    }

    pub fn disk(&self) -> Option<&Disk> {
        self.files.as_ref().map(|files| &*files.disk)
    }

    pub fn close(&self) {
        *self.open.write() = None;
    }

    fn with<T>(&self, call: impl FnOnce(&Open) -> Result<T>) -> Result<T> {
        call(self.open.read().as_ref().ok_or_else(closed)?)
    }

    /// Opens the engine again, and repeats the unsynced commits that it has lost. Reads wait meanwhile.
    fn reopen(&self, files: &Files, writing: &Writing) -> Result<()> {
        let mut open = self.open.write();
        self.reopenings.fetch_add(1, Relaxed);
        *open = None;
        let engine = &open.insert(Open::new((files.open)()?)).engine;
        if writing.unsynced.is_empty() {
            return Ok(());
        }
        let summary = engine
            .get(SUMMARY_KEY)?
            .and_then(|row| Summary::parse(&row));
        let invalid = || EngineError::Damaged("the number of commits is invalid".into());
        let kept = summary.ok_or_else(invalid)?.commits;
        // One by one, because a start takes a gap in the numbers for damage.
        let mut lost = writing.unsynced.iter().filter(|(number, _)| *number > kept);
        lost.try_for_each(|(_, changes)| engine.commit(changes, false))
    }

    /// Rises whenever the open snapshots are closed.
    pub fn reopenings(&self) -> u64 {
        self.reopenings.load(Relaxed)
    }

    fn has_snapshots(&self) -> bool {
        (self.with(|open| Ok(!open.snapshots.lock().is_empty()))).unwrap_or(false)
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.with(|open| open.engine.get(key))
    }

    /// Does not wait for a reopening.
    pub fn get_from_memory(&self, key: &[u8]) -> Option<Bytes> {
        self.open.try_read()?.as_ref()?.engine.get_from_memory(key)
    }

    pub fn view(self: &Arc<Self>) -> Result<View> {
        let id = self.next_view.fetch_add(1, Relaxed);
        self.with(|open| {
            let snapshot = open.engine.snapshot()?;
            open.snapshots.lock().insert(id, snapshot.into());
            Ok(())
        })?;
        let handle = self.clone();
        Ok(View { handle, id })
    }

    /// Commits `changes` as the store's commit `number`. On a full disk, it uses the ballast and then waits.
    pub fn commit(&self, changes: Vec<Change>, number: u64, sync: bool) -> Result<()> {
        let Some(files) = &self.files else {
            return self.with(|open| open.engine.commit(&changes, sync));
        };
        let mut writing = self.writing.lock();
        let sync = sync || writing.unsynced.len() >= MAX_UNSYNCED_COMMITS;
        let sizes = changes.iter();
        let sizes = sizes.map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        let bytes = COMMIT_BYTES + 2 * sizes.sum::<usize>() as u64;
        let mut has_failed = false;
        files.disk.write(|| {
            files.disk.probe(bytes, has_failed)?;
            let mut attempt = |reopens: bool| {
                if reopens {
                    warn!("reopening the storage engine after a failed write");
                    self.reopen(files, &writing)?;
                }
                match self.with(|open| open.engine.commit(&changes, sync)) {
                    Err(EngineError::Stopped) => writing.explain_stop(&files.disk).map(|()| false),
                    result => result.map(|()| true),
                }
            };
            while !attempt(std::mem::replace(&mut has_failed, true))? {}
            Ok(())
        })?;
        if sync {
            writing.unsynced.clear();
            files.mark.write(number);
        } else {
            writing.unsynced.push((number, changes));
        }
        Ok(())
    }

    pub fn has_backlog(&self) -> bool {
        (self.with(|open| Ok(open.engine.has_backlog()))).unwrap_or(false)
    }

    pub fn drop_range(&self, range: &Range<Bytes>) -> Result<bool> {
        self.with(|open| open.engine.drop_range(&range.start[..]..&range.end[..]))
    }

    pub fn maintain(&self, live_bytes: Option<u64>) -> Result<Upkeep> {
        let upkeep = self.with(|open| open.engine.maintain(live_bytes))?;
        if let Some(disk) = self.disk() {
            disk.set_needs(&upkeep);
        }
        Ok(upkeep)
    }

    /// Call it right after a synced commit.
    pub fn discard_unreadable(&self) -> Result<()> {
        let discarded = self.with(|open| open.engine.discard_unreadable());
        self.reopen_after(discarded, &self.writing.lock())
    }

    /// Reopens an engine that `wants` it, once no snapshot is open or that has taken too long.
    pub fn reopen_if_quiet(&self, wants: bool) -> Result<()> {
        let mut writing = self.writing.lock();
        let since = writing.reopen_since.take().unwrap_or_else(Instant::now);
        if !wants {
            return Ok(());
        }
        if self.has_snapshots() && since.elapsed() < SNAPSHOT_GRACE {
            writing.reopen_since = Some(since);
            return Ok(());
        }
        let (prepared, began) = (
            self.with(|open| open.engine.prepare_reopening()),
            Instant::now(),
        );
        while self.has_snapshots() && began.elapsed() < LAST_SNAPSHOT_GRACE {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.reopen_after(prepared, &writing)
    }

    /// A new engine repeats the work that a passing shortage has interrupted.
    fn reopen_after(&self, prepared: Result<()>, writing: &Writing) -> Result<()> {
        match prepared {
            Ok(()) => {}
            Err(
                error @ (EngineError::NoSpace | EngineError::NoDescriptors | EngineError::Stopped),
            ) => {
                warn!(%error, "cannot replace data files yet");
            }
            Err(error) => return Err(error),
        }
        let files = self.files.as_ref();
        files.map_or(Ok(()), |files| {
            files.disk.write(|| self.reopen(files, writing))
        })
    }
}

impl Writing {
    /// Returns the shortage that has stopped the engine, which does not tell. If none is left, the engine
    /// gets one more try.
    fn explain_stop(&mut self, disk: &Disk) -> Result<()> {
        if let Err(error @ EngineError::NoDescriptors) = File::open("/").map_err(EngineError::from)
        {
            return Err(error);
        }
        if disk.measure().is_some_and(|space| space.full) {
            return Err(EngineError::NoSpace);
        }
        // A quota does not show in the free space.
        disk.probe(QUOTA_PROBE_BYTES, true)?;
        match self.last_stop.replace(Instant::now()) {
            Some(last) if last.elapsed() <= MIN_STOP_INTERVAL => Err(EngineError::Stopped),
            _ => Ok(()),
        }
    }
}

/// A snapshot of the engine. Its reads fail once the engine was closed or reopened.
pub(super) struct View {
    handle: Arc<Handle>,
    id: u64,
}

impl View {
    fn with<T>(&self, call: impl FnOnce(&dyn Snapshot) -> Result<T>) -> Result<T> {
        self.handle.with(|open| {
            let snapshot = open.snapshots.lock().get(&self.id).cloned();
            call(&*snapshot.ok_or_else(closed)?)
        })
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.with(|snapshot| snapshot.get(key))
    }

    /// Visits the rows of `range` in order. `visit` must not call the engine.
    pub fn scan(
        &self,
        range: Range<Bytes>,
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()> {
        self.scan_in_pieces(
            range,
            |snapshot, range, visit| snapshot.range(range, &mut |key, row| visit(key, Some(row))),
            |key, row| visit(key, row.unwrap_or_default()),
        )
    }

    /// As [`Self::scan`], with the keys that the engine has deleted; see [`Snapshot::entries`].
    pub fn scan_entries(
        &self,
        range: Range<Bytes>,
        visit: impl FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()>,
    ) -> Result<()> {
        self.scan_in_pieces(
            range,
            |snapshot, range, visit| snapshot.entries(range, visit),
            visit,
        )
    }

    fn scan_in_pieces(
        &self,
        range: Range<Bytes>,
        scan: impl Fn(&dyn Snapshot, Range<&[u8]>, &mut EntryVisitor<'_>) -> Result<()>,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut next = Some(range.start);
        while let Some(from) = next.take().filter(|from| *from < range.end) {
            let mut bytes = 0;
            self.with(|snapshot| {
                scan(snapshot, &from[..]..&range.end[..], &mut |key, row| {
                    if bytes >= SCAN_PIECE_BYTES {
                        next = Some(Bytes::copy_from_slice(key));
                        return ControlFlow::Break(());
                    }
                    bytes += key.len() + row.map_or(0, <[u8]>::len);
                    visit(key, row)
                })
            })?;
        }
        Ok(())
    }
}

impl Drop for View {
    fn drop(&mut self) {
        drop(self.handle.with(|open| {
            // Released after the lock, because that may delete files.
            let snapshot = open.snapshots.lock().remove(&self.id);
            drop(snapshot);
            Ok(())
        }));
    }
}
