//! The errors of opening and converting a data directory.

use std::{io, path::Path};

use annulus_agent::store::StoreError;

use super::directory::FORMAT;
use crate::engine::EngineError;

/// Why a store did not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory could not be created or synced, or a thread could not be started.
    #[error("data directory {path}: {source}")]
    Io {
        /// The data directory.
        path: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The file is locked by another process, or cannot be read.
    #[error("store {path}: {source} (is another process using the directory?)")]
    Engine {
        /// The database file.
        path: String,
        /// The storage engine's error.
        source: Box<redb::Error>,
    },
    /// The store's files are damaged.
    #[error(
        "store {path} is damaged and cannot be served: {reason}. Keep the directory until its data \
         is safe elsewhere. If the ring has other replicas, run `annulus node rebuild RING NODE` and \
         start the node with another, empty directory, or remove it with `annulus node remove RING \
         NODE --dead`"
    )]
    Corrupt {
        /// The database file.
        path: String,
        /// The storage engine's description of the damage.
        reason: String,
    },
    /// The file has a format that this version does not support.
    #[error(
        "store {path} was written by a newer version of Annulus (it has format {found}, this version reads {FORMAT}); keep the directory and start that version or a later one"
    )]
    Format {
        /// The database file.
        path: String,
        /// The file's format version.
        found: u64,
    },
    /// A replica's catalog row cannot be decoded.
    #[error(
        "store {path}: the catalog row of area {area} is damaged; rebuild this node from an empty \
         directory"
    )]
    Damaged {
        /// The database file.
        path: String,
        /// The replica's number in the file.
        area: u64,
    },
    /// The disk has no room to convert the directory to another format. It still has the former one.
    #[error(
        "data directory {path}: converting it needs {} MB of free space, and the disk has {} MB; free \
         up space or enlarge the disk, then try again",
        needed_bytes.div_ceil(1_000_000),
        free_bytes / 1_000_000
    )]
    NoSpace {
        /// The data directory.
        path: String,
        /// The estimated bytes that the conversion needs.
        needed_bytes: u64,
        /// The free bytes on the disk.
        free_bytes: u64,
    },
    /// The directory belongs to another engine than the selected one.
    #[error(
        "data directory {path} uses the engine {found} according to its kv.redb, not {wanted}; start the node with {found}, \
         or rebuild it on an empty directory to change the engine; see `annulus node rebuild --help`"
    )]
    OtherEngine {
        /// The data directory.
        path: String,
        /// The directory's engine.
        found: String,
        /// The selected engine.
        wanted: &'static str,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path, source: io::Error) -> Self {
        let path = path.display().to_string();
        Self::Io { path, source }
    }

    pub(super) fn corrupt(path: &Path, reason: impl ToString) -> Self {
        let (path, reason) = (path.display().to_string(), reason.to_string());
        Self::Corrupt { path, reason }
    }

    pub(super) fn engine(path: &Path, error: EngineError) -> Self {
        match error {
            EngineError::Damaged(reason) => Self::corrupt(path, reason),
            EngineError::NoSpace => Self::io(path, rustix::io::Errno::NOSPC.into()),
            other => Self::io(path, io::Error::other(other)),
        }
    }

    /// For a call to the store that is being converted.
    pub(super) fn store(path: &Path, error: StoreError) -> Self {
        match error {
            StoreError::Damaged { slot, .. } => {
                Self::corrupt(path, format!("the replica of slot {slot} cannot be read"))
            }
            other => Self::io(path, io::Error::other(other)),
        }
    }

    pub(super) fn redb(path: &Path, error: impl Into<redb::Error>) -> Self {
        let engine = |source| Self::Engine {
            path: path.display().to_string(),
            source: Box::new(source),
        };
        match error.into() {
            // redb reports its own newer file formats as corruption.
            redb::Error::Corrupted(reason) if reason.contains("file format version <=") => {
                let text = format!(
                    "written by a newer version of Annulus ({reason}); keep the directory and start that version or a later one"
                );
                engine(io::Error::new(io::ErrorKind::Unsupported, text).into())
            }
            redb::Error::Corrupted(reason) => Self::corrupt(path, reason),
            // An I/O error without an OS code comes from redb: the file lacks a valid header.
            redb::Error::Io(error) if error.raw_os_error().is_none() => Self::corrupt(path, error),
            redb::Error::Io(error) => Self::io(path, error),
            other => engine(other),
        }
    }
}

/// Storage engines panic on some kinds of corruption.
pub(super) fn catching<T>(
    path: &Path,
    open: impl FnOnce() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(open)).unwrap_or_else(|_| {
        Err(OpenError::corrupt(
            path,
            "the storage engine cannot read it",
        ))
    })
}
