//! Measures file systems and directories.

use std::{fs::File, os::unix::fs::MetadataExt, path::Path};

/// The size of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileSystem {
    pub available: u64,
    pub total: u64,
}

impl FileSystem {
    /// `None` if the file system of `path` does not tell its size.
    pub fn of(path: &Path) -> Option<Self> {
        let disk = rustix::fs::statvfs(path).ok()?;
        (disk.f_blocks > 0).then(|| Self {
            available: disk.f_bavail.saturating_mul(disk.f_frsize),
            total: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }
}

/// The disk space that a file or a directory tree takes. What cannot be read counts as nothing.
pub(crate) fn used_bytes(path: &Path) -> u64 {
    match path.read_dir() {
        Ok(entries) => entries
            .flatten()
            .map(|entry| used_bytes(&entry.path()))
            .sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

/// Where the file's first hole begins, if no data follows it. Moves the file's position.
pub(crate) fn data_end(file: &File) -> Option<u64> {
    use rustix::fs::{SeekFrom, seek};
    let hole = seek(file, SeekFrom::Hole(0)).ok()?;
    seek(file, SeekFrom::Data(hole)).is_err().then_some(hole)
}
