//! A simulated disk for redb. After a power loss or a failed sync, unsynced writes may be kept, lost or torn.

use std::{io, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

/// One node's disk. Clones share the same disk, so a clone can be used to restart the node.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// The contents that the running process sees, including unsynced writes.
    seen: Vec<u8>,
    /// The contents as of the last sync.
    synced: Vec<u8>,
    /// The writes since the last sync, in order.
    pending: Vec<(usize, Vec<u8>)>,
    /// How often the disk was opened. Handles from earlier opens are invalid.
    opened: u64,
    /// The number of writes and syncs that will succeed before the disk fails.
    operations_until_failure: Option<u32>,
    /// Set if the next sync fails. Chooses the sectors that it still writes.
    failing_sync: Option<fastrand::Rng>,
    dead: bool,
    sync_takes: Duration,
    /// No sync ends before this simulated time.
    stalled_until: Duration,
    /// On a disk that only pretends to sync, the older contents that remain after a power loss.
    old: Option<Vec<u8>>,
    syncs: u32,
    /// Whether the store must take the disk as full.
    is_full: bool,
    /// Whether the store must refuse some writes.
    fails_commits: bool,
}

impl DiskState {
    fn write_back(&mut self) {
        let Self {
            seen,
            synced,
            pending,
            ..
        } = self;
        synced.resize(seen.len(), 0);
        for (offset, bytes) in pending.drain(..) {
            let end = (offset + bytes.len()).min(seen.len());
            if offset < end {
                synced[offset..end].copy_from_slice(&bytes[..end - offset]);
            }
        }
    }
}

/// A disk that only pretends to sync still persists its data once in this many syncs.
const LYING_SYNC_INTERVAL: u32 = 10;

impl Disk {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    /// Opens the disk for a new process, invalidating earlier handles. Like a store on real files, it syncs
    /// and then drops what a failed sync has left in the cache.
    #[must_use]
    pub fn open(&self) -> Handle {
        let mut state = self.state();
        state.opened += 1;
        state.dead = false;
        state.operations_until_failure = None;
        state.failing_sync = None;
        state.write_back();
        let DiskState { seen, synced, .. } = &mut *state;
        seen.clone_from(synced);
        Handle {
            disk: self.clone(),
            opened: state.opened,
        }
    }

    /// Simulates a power loss. Each unsynced sector is randomly kept or lost.
    pub fn cut(&self, random: &mut fastrand::Rng) {
        let mut state = self.state();
        state.dead = true;
        let mut left = std::mem::take(&mut state.synced);
        if let Some(old) = &state.old {
            left.clone_from(old);
            state.pending.clear();
        }
        tear(std::mem::take(&mut state.pending), &mut left, random);
        state.seen.clone_from(&left);
        state.synced = left;
    }

    /// Makes every write and sync fail after this many more have succeeded.
    pub fn fail_after(&self, operations: u32) {
        self.state().operations_until_failure = Some(operations);
    }

    /// Makes the next sync fail as on Linux: its writes stay readable, but later syncs succeed without them.
    pub fn fail_next_sync(&self, seed: u64) {
        self.state().failing_sync = Some(fastrand::Rng::with_seed(seed));
    }

    /// Ends the process's access. The machine stays on, and keeps its cache.
    pub fn close(&self) {
        self.state().dead = true;
    }

    /// Makes the disk acknowledge syncs before the data is durable.
    pub fn lie(&self) {
        self.state().old = Some(Vec::new());
    }

    /// Sets the latency of future syncs.
    pub fn set_sync(&self, takes: Duration) {
        self.state().sync_takes = takes;
    }

    /// Returns the current sync latency, including any stall.
    #[must_use]
    pub fn sync_takes(&self) -> Duration {
        let (state, now) = (self.state(), turmoil::sim_elapsed().unwrap_or_default());
        state
            .sync_takes
            .max(state.stalled_until.saturating_sub(now))
    }

    /// Blocks syncs until this simulated time. Returns the end time of the previous stall.
    pub fn stall_until(&self, time: Duration) -> Duration {
        std::mem::replace(&mut self.state().stalled_until, time)
    }

    /// Leaves room only for what a store writes on a full disk, or frees the space.
    pub fn set_full(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// See [`Self::set_full`].
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.state().is_full
    }

    /// Makes the store refuse the writes of some keys, or ends that.
    pub fn set_fails_commits(&self, fails: bool) {
        self.state().fails_commits = fails;
    }

    /// See [`Self::set_fails_commits`].
    #[must_use]
    pub fn fails_commits(&self) -> bool {
        self.state().fails_commits
    }

    /// Everything that was synced.
    #[must_use]
    pub fn image(&self) -> Vec<u8> {
        self.state().synced.clone()
    }

    /// Replaces the contents.
    pub fn set_image(&self, image: &[u8]) {
        self.wipe();
        let mut state = self.state();
        (state.seen, state.synced) = (image.to_vec(), image.to_vec());
    }

    /// Erases the disk.
    pub fn wipe(&self) {
        let mut state = self.state();
        *state = DiskState {
            opened: state.opened,
            sync_takes: state.sync_takes,
            old: state.old.as_ref().map(|_| Vec::new()),
            ..DiskState::default()
        };
    }
}

/// Applies a random half of the sectors of `writes`.
fn tear(writes: Vec<(usize, Vec<u8>)>, image: &mut Vec<u8>, random: &mut fastrand::Rng) {
    for (offset, bytes) in writes {
        for (at, sector) in (offset..).step_by(SECTOR).zip(bytes.chunks(SECTOR)) {
            if random.bool() {
                put(image, at, sector);
            }
        }
    }
}

fn put(image: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = at + bytes.len();
    if image.len() < end {
        image.resize(end, 0);
    }
    image[at..end].copy_from_slice(bytes);
}

/// One process's handle to a disk.
#[derive(Debug)]
pub struct Handle {
    disk: Disk,
    opened: u64,
}

impl Handle {
    /// Locks the disk, or fails if it has lost power or was reopened by a newer process.
    fn reach(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.disk.state();
        if state.dead || state.opened != self.opened {
            return Err(io::Error::other("the disk is gone"));
        }
        Ok(state)
    }

    fn change(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.reach()?;
        match &mut state.operations_until_failure {
            Some(0) => return Err(io::Error::other("the disk failed")),
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(state)
    }
}

impl StorageBackend for Handle {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.reach()?.seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.reach()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = state.seen.get(offset..offset + out.len());
        let bytes = bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.change()?;
        let len = usize::try_from(len).map_err(io::Error::other)?;
        state.seen.resize(len, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.change()?;
        if let Some(mut random) = state.failing_sync.take() {
            tear(
                std::mem::take(&mut state.pending),
                &mut state.synced,
                &mut random,
            );
            return Err(io::Error::other("the sync failed").into());
        }
        state.write_back();
        let DiskState {
            synced, old, syncs, ..
        } = &mut *state;
        *syncs += 1;
        if let Some(old) = old.as_mut().filter(|_| *syncs % LYING_SYNC_INTERVAL == 0) {
            old.clone_from(synced);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.change()?;
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        put(&mut state.seen, offset, data);
        state.pending.push((offset, data.to_vec()));
        Ok(())
    }
}
