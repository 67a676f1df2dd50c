//! redb's file backend, with writes that outlast a full disk. After one failed write, redb rejects even
//! reads until it is reopened.

use std::{
    fs::File,
    io,
    ops::Bound,
    sync::{Arc, OnceLock},
};

use redb::{BackendError, DatabaseError, StorageBackend, backends::FileBackend};

use super::disk::Disk;

/// The disk whose ballast a file may use. It is unset for a compaction's file until that is the live one.
pub(super) type LiveOn = Arc<OnceLock<Arc<Disk>>>;

#[derive(Debug)]
pub(super) struct Backend {
    file: FileBackend,
    disk: LiveOn,
}

impl Backend {
    pub fn new(file: File, disk: LiveOn) -> Result<Self, DatabaseError> {
        let file = FileBackend::new(file)?;
        Ok(Self { file, disk })
    }

    fn retry(&self, mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        match self.disk.get() {
            Some(disk) => disk.write(write),
            None => write(),
        }
    }
}

/// Passes the lock methods on. Their defaults would leave the file unlocked.
macro_rules! forward_locks {
    ($($method:ident -> $output:ty;)*) => {$(
        fn $method(&self, start: Bound<u64>, end: Bound<u64>) -> Result<$output, BackendError> {
            self.file.$method(start, end)
        }
    )*};
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.retry(|| self.file.set_len(len))
    }

    /// A failed sync is not repeated, because the kernel may have dropped the data.
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.retry(|| self.file.write(offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    forward_locks! {
        try_lock_range -> bool;
        try_lock_shared_range -> bool;
        lock_range -> ();
        lock_shared_range -> ();
        unlock_range -> ();
        query_lock_range -> bool;
    }
}
