//! Keeps a node running on a full disk. Nothing here depends on the storage engine.
//!
//! The store rejects new writes below [`Space::floor`], and takes them again at twice that. It still
//! takes deletes. Another program can still take the last byte at any moment, so a ballast file holds space back. It pays for
//! the commit in progress, and for the metadata of handovers, failovers and restarts.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use annulus_agent::store::{Space, StoreError};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use tracing::{info, warn};

use crate::{
    engine::{self, EngineError, Upkeep},
    store::file_system::FileSystem,
};

pub(super) const BALLAST_FILE: &str = "ballast";
const PROBE_FILE: &str = "ballast.probe";
const MAX_BALLAST_BYTES: u64 = 8 << 20;
/// The ballast shrinks in steps this small, so that a program that keeps writing gets little of it.
const RELEASE_BYTES: u64 = 64 << 10;
/// How often a write is tried once the ballast is used up.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The assumed bytes on disk per record, besides twice its payload.
const RECORD_BYTES: u64 = 4 << 10;

/// The file system that holds a data directory.
#[derive(Debug)]
pub(super) struct Disk {
    dir: PathBuf,
    ballast: Mutex<Ballast>,
    full: AtomicBool,
    free_bytes: AtomicU64,
    /// The estimated size of the writes that were admitted and are not stored yet.
    claimed: Arc<AtomicU64>,
    /// Whether a write that finds no space waits for some. Otherwise it fails.
    waits: AtomicBool,
    /// Whether the engine needs more space than is free, however much that is.
    starved: AtomicBool,
    /// The free bytes below which the engine is starved.
    margin_bytes: AtomicU64,
    /// Whether the engine needs the rest of the space to free any.
    refuses_deletes: AtomicBool,
    /// The bytes that deletes may take, which include released ballast.
    delete_bytes: AtomicU64,
}

#[derive(Debug)]
struct Ballast {
    path: PathBuf,
    bytes: u64,
    /// The limit on its size; lowered if the file system cannot preallocate.
    max_bytes: u64,
}

impl Ballast {
    fn resize(&mut self, bytes: u64) -> io::Result<()> {
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(false);
        let file = options.open(&self.path)?;
        if bytes > self.bytes
            && let Err(error) = fallocate(&file, FallocateFlags::empty(), 0, bytes)
        {
            file.set_len(self.bytes)?;
            return Err(error.into());
        }
        file.set_len(bytes)?;
        self.bytes = bytes;
        Ok(())
    }
}

/// Counts writes against the free space until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    claimed: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claimed.fetch_sub(self.bytes, Relaxed);
    }
}

impl Disk {
    /// The first [`Self::measure`] creates the ballast.
    pub fn open(dir: &Path) -> Arc<Self> {
        let path = dir.join(BALLAST_FILE);
        // A copy of the directory may have a sparse ballast, which holds nothing back.
        let bytes = fs::metadata(&path).map_or(0, |file| file.len().min(file.blocks() * 512));
        Arc::new(Self {
            dir: dir.to_owned(),
            ballast: Mutex::new(Ballast {
                path,
                bytes,
                max_bytes: MAX_BALLAST_BYTES,
            }),
            full: AtomicBool::new(false),
            free_bytes: AtomicU64::new(u64::MAX),
            claimed: Arc::default(),
            waits: AtomicBool::new(false),
            starved: AtomicBool::new(false),
            margin_bytes: AtomicU64::new(0),
            refuses_deletes: AtomicBool::new(false),
            delete_bytes: AtomicU64::new(u64::MAX),
        })
    }

    /// Updates [`Self::is_full`] and the ballast. `None` if the file system does not tell its size.
    pub fn measure(&self) -> Option<Space> {
        let mut ballast = self.ballast.lock();
        let Some(disk) = FileSystem::of(&self.dir) else {
            // Nothing would show that space has returned.
            self.set_full(false);
            return None;
        };
        Some(self.update(&mut ballast, disk.available, disk.total))
    }

    fn update(&self, ballast: &mut Ballast, available: u64, total: u64) -> Space {
        let floor = Space::floor(total);
        let wanted = floor.min(ballast.max_bytes);
        // Released ballast does not count as free, or releasing it would end the shortage.
        let free_bytes = available.saturating_sub(wanted.saturating_sub(ballast.bytes));
        let mut full = free_bytes < if self.is_full() { 2 * floor } else { floor };
        full |= self.starved.load(Relaxed);
        if !full && ballast.bytes < wanted {
            match ballast.resize(wanted) {
                Ok(()) => {}
                // A quota does not show in the free space.
                Err(error) if is_no_space(&error) => full = true,
                Err(error) => {
                    warn!(%error, path = %ballast.path.display(), "cannot preallocate the ballast file");
                    ballast.max_bytes = ballast.bytes;
                }
            }
        }
        if full && ballast.bytes > wanted / 2 {
            // This half is for the agent's files. A failure is retried with the next measurement.
            drop(ballast.resize(wanted / 2));
        }
        self.free_bytes.store(free_bytes, Relaxed);
        // A disk with less was filled by another program, and the rest is for handovers.
        let kept = floor / 16 + wanted.saturating_sub(ballast.bytes).min(floor / 16);
        self.delete_bytes
            .store(available.saturating_sub(kept), Relaxed);
        self.set_full(full);
        Space::new(free_bytes, Some(total), full).with_margin(self.margin_bytes.load(Relaxed))
    }

    fn set_full(&self, full: bool) {
        let dir = self.dir.display();
        match (self.full.swap(full, Relaxed), full) {
            (false, true) => {
                warn!(%dir, "the disk is full, rejecting writes other than deletes until space is freed")
            }
            (true, false) => info!(%dir, "disk space is back, accepting writes"),
            _ => {}
        }
    }

    pub fn is_full(&self) -> bool {
        self.full.load(Relaxed)
    }

    pub fn takes_deletes(&self) -> bool {
        self.delete_bytes.load(Relaxed) > 0 && !self.refuses_deletes.load(Relaxed)
    }

    /// Admits `records` new records with `payload` bytes, unless the disk is full or the writes in
    /// progress may fill it. Records that all `delete` are admitted on a full disk too. Does not block.
    pub fn claim(&self, records: usize, payload: usize, delete: bool) -> Result<Claim, StoreError> {
        let bytes = 2 * payload as u64 + RECORD_BYTES * records as u64;
        let earlier = self.claimed.fetch_add(bytes, Relaxed);
        let claimed = self.claimed.clone();
        let claim = Claim { claimed, bytes };
        let free_bytes = self.free_bytes.load(Relaxed);
        let (is_full, room) = match (self.is_full(), delete) {
            (true, true) => (!self.takes_deletes(), self.delete_bytes.load(Relaxed)),
            (is_full, _) => (is_full, free_bytes),
        };
        // A lone write is admitted whatever its size, or it could fail forever on a disk that is not full.
        if is_full || (earlier > 0 && earlier + bytes > room) {
            return Err(StoreError::NoSpace { free_bytes });
        }
        Ok(claim)
    }

    /// Sets whether [`Self::write`] waits for space. It must not while the store opens or closes.
    pub fn set_waits(&self, waits: bool) {
        self.waits.store(waits, Relaxed);
    }

    /// Takes in the engine's needs, from the next measurement on.
    pub fn set_needs(&self, upkeep: &Upkeep) {
        self.starved.store(upkeep.needs_space, Relaxed);
        self.margin_bytes.store(upkeep.margin_bytes, Relaxed);
        self.refuses_deletes.store(upkeep.refuses_deletes, Relaxed);
    }

    /// Fails unless `bytes` can be written now. Unless `distrusts` is set, enough free space counts as proof,
    /// although a quota may be lower.
    pub fn probe(&self, bytes: u64, distrusts: bool) -> engine::Result<()> {
        if !distrusts && FileSystem::of(&self.dir).is_none_or(|disk| disk.available >= bytes) {
            return Ok(());
        }
        let path = self.dir.join(PROBE_FILE);
        let allocated = File::create(&path)
            .and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, bytes)?));
        drop(fs::remove_file(path));
        match allocated {
            Err(error) if is_no_space(&error) => Err(EngineError::NoSpace),
            // The write itself reports any other problem.
            _ => Ok(()),
        }
    }

    /// Runs an idempotent `write`, and repeats it with some of the ballast if it finds no space. Once
    /// the ballast is gone, or without file descriptors, it waits, and the node reports a stalled disk.
    pub fn write<T>(&self, mut write: impl FnMut() -> engine::Result<T>) -> engine::Result<T> {
        loop {
            let error = match write() {
                Err(error @ EngineError::NoSpace) => error,
                Err(error @ EngineError::NoDescriptors) if self.waits.load(Relaxed) => {
                    warn!(%error, "a write to the store waits");
                    std::thread::sleep(RETRY_DELAY);
                    continue;
                }
                result => return result,
            };
            let mut ballast = self.ballast.lock();
            self.set_full(true);
            let smaller = ballast.bytes.saturating_sub(RELEASE_BYTES);
            if ballast.bytes > 0 && ballast.resize(smaller).is_ok() {
                continue;
            }
            drop(ballast);
            if !self.waits.load(Relaxed) {
                return Err(error);
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn ballast_bytes(dir: &Path) -> u64 {
        fs::metadata(dir.join(BALLAST_FILE)).unwrap().len()
    }

    #[test]
    fn a_full_disk_rejects_writes_and_releases_ballast_until_enough_space_returns() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path());
        disk.measure();
        // On 80 MiB, the floor and the ballast are 2 MiB.
        for (available, full, ballast) in [(0, true, 1), (4, true, 1), (5, false, 2), (2, false, 2)]
        {
            let space = disk.update(&mut disk.ballast.lock(), available * MIB, 80 * MIB);
            assert_eq!((space.full, disk.claim(1, 1, false).is_err()), (full, full));
            assert_eq!(ballast_bytes(dir.path()), ballast * MIB);
            assert_eq!(disk.claim(1, 1, true).is_ok(), available > 0);
        }
    }

    #[test]
    fn a_write_that_finds_no_space_succeeds_with_some_of_the_ballast() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path());
        disk.measure();
        let before = ballast_bytes(dir.path());
        let needs = |bytes: u64| match before - ballast_bytes(dir.path()) >= bytes {
            true => Ok(()),
            false => Err(EngineError::NoSpace),
        };
        disk.write(|| needs(2 * RELEASE_BYTES)).unwrap();
        assert_eq!(ballast_bytes(dir.path()), before - 2 * RELEASE_BYTES);
        assert!(disk.is_full());
        assert!(disk.write(|| needs(u64::MAX)).is_err());
    }

    #[test]
    fn writes_in_progress_count_against_the_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path());
        disk.measure();
        disk.update(&mut disk.ballast.lock(), 3 * MIB, 80 * MIB);
        let first = disk.claim(1, MIB as usize, false).unwrap();
        assert!(disk.claim(1, MIB as usize, false).is_err());
        drop(first);
        assert!(disk.claim(1, MIB as usize, false).is_ok());
    }
}
