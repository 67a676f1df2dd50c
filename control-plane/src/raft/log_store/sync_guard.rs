//! Routes the syncs of sled's log writes through a private descriptor, so that none misses a write error.
//!
//! Linux reports a write error once per open file. sled syncs one descriptor from several threads, and does
//! not check the sync that follows a truncation. One thread could therefore consume the error of another
//! thread's write, which sled would then count as durable.

#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A file's device and inode.
type FileId = (u64, u64);

static GUARDS: Mutex<Vec<(FileId, Weak<SyncGuard>)>> = Mutex::new(Vec::new());

/// Performs the syncs that [`sync`] receives for one file, for as long as it lives.
pub(super) struct SyncGuard {
    file: File,
    /// The number of syncs that have begun.
    begun: AtomicU64,
    /// The error number of the first failed sync. Locked during a sync.
    failure: Mutex<Option<i32>>,
}

fn id_of(file: &File) -> io::Result<FileId> {
    file.metadata().map(|found| (found.dev(), found.ino()))
}

/// Syncs the data of `file`, through its guard if it has one.
pub(super) fn sync(file: &File) -> io::Result<()> {
    let id = id_of(file)?;
    let guard = GUARDS
        .lock()
        .iter()
        .rfind(|(guarded, _)| *guarded == id)
        .and_then(|(_, guard)| guard.upgrade());
    match guard {
        Some(guard) => guard.sync(File::sync_data),
        None => file.sync_data(),
    }
}

impl SyncGuard {
    pub(super) fn open(path: &Path) -> io::Result<Arc<Self>> {
        let file = File::options().write(true).open(path)?;
        let id = id_of(&file)?;
        let guard = Arc::new(Self {
            file,
            begun: AtomicU64::new(0),
            failure: Mutex::new(None),
        });
        let mut guards = GUARDS.lock();
        guards.retain(|(_, guard)| guard.strong_count() > 0);
        guards.push((id, Arc::downgrade(&guard)));
        Ok(guard)
    }

    /// Runs `sync_file`, unless a sync has failed, or one that began after this call has finished.
    fn sync(&self, sync_file: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let begun = self.begun.load(Ordering::SeqCst);
        let mut failure = self.failure.lock();
        if failure.is_none() && self.begun.load(Ordering::SeqCst) == begun {
            self.begun.fetch_add(1, Ordering::SeqCst);
            let error = sync_file(&self.file).err();
            *failure = error.map(|error| error.raw_os_error().unwrap_or(libc::EIO));
        }
        failure.map_or(Ok(()), |code| Err(io::Error::from_raw_os_error(code)))
    }
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    #[test]
    fn a_failed_sync_fails_every_later_sync_of_that_file() {
        let [file, other] = [(); 2].map(|()| NamedTempFile::new().unwrap());
        let guard = SyncGuard::open(file.path()).unwrap();
        sync(file.as_file()).unwrap();
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        guard.sync(|_| Err(full)).unwrap_err();
        let error = sync(file.as_file()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        sync(other.as_file()).unwrap();
    }

    #[test]
    fn a_sync_that_is_already_running_does_not_count_for_a_later_call() {
        let file = NamedTempFile::new().unwrap();
        let guard = &SyncGuard::open(file.path()).unwrap();
        std::thread::scope(|scope| {
            let first = guard.sync(|_| {
                scope.spawn(move || guard.sync(|_| Ok(())).unwrap());
                Ok(())
            });
            first.unwrap();
        });
        assert_eq!(guard.begun.load(Ordering::SeqCst), 2);
    }
}
