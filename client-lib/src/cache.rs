//! Caches the latest snapshot on disk, so that a client can start without the control plane.
//!
//! The file holds the `SnapshotBytes` message as received, including its checksum, and is verified like a
//! streamed snapshot. It is replaced atomically: write a temporary file, sync, rename, sync the
//! directory. The previous file is kept as `RING.snapshot.previous`, in case the latest is corrupt.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use annulus_proto::{MAX_MESSAGE_BYTES, v1};
use annulus_ring::RingName;
use prost::Message as _;
use tokio::sync::watch;

use crate::{
    current::{Current, EpochRef, SnapshotRefused},
    dial::Dial,
    revocations::Saved,
    status::StatusCell,
};

/// A temporary file older than this was left by a dead writer.
const STALE_TEMP_FILE_AGE: Duration = Duration::from_secs(600);

/// Why a snapshot file was not loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} has {found} bytes, the limit is {limit}", path.display())]
    TooLong {
        path: PathBuf,
        found: u64,
        limit: usize,
    },
    #[error("{} is not a snapshot file: {source}", path.display())]
    Torn {
        path: PathBuf,
        source: prost::DecodeError,
    },
    #[error("{}: {source}", path.display())]
    Refused {
        path: PathBuf,
        source: Box<SnapshotRefused>,
    },
}

impl LoadError {
    /// Whether the file is corrupt, as opposed to unreadable, outdated or in a newer format.
    fn is_damage(&self) -> bool {
        !matches!(self, Self::Read { .. }) && !self.is_old_news() && !self.needs_upgrade()
    }

    /// Whether a newer version wrote the file.
    pub(crate) fn needs_upgrade(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.needs_upgrade())
    }

    /// Whether the file was skipped only because it is not newer than the current snapshot.
    pub(crate) fn is_old_news(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.is_old_news())
    }
}

/// The location of a ring's cache files.
#[derive(Clone, Debug)]
pub(crate) struct Cache {
    dir: PathBuf,
    ring: RingName,
}

impl Cache {
    pub(crate) fn new(dir: PathBuf, ring: RingName) -> Self {
        Self { dir, ring }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(format!("{}.snapshot", self.ring))
    }

    /// The path at which the latest corrupt file is kept for diagnosis.
    fn damaged_path(&self) -> PathBuf {
        self.dir.join(format!("{}.snapshot.damaged", self.ring))
    }

    fn temporary(&self) -> PathBuf {
        // Include the process ID, because several programs may share the directory.
        self.dir
            .join(format!("{}.snapshot.{}.tmp", self.ring, std::process::id()))
    }

    fn previous(&self) -> PathBuf {
        self.dir.join(format!("{}.snapshot.previous", self.ring))
    }

    /// Loads the cached snapshot into `current`, and its cluster's revocations into `dial`. Loads neither
    /// if the revocations are lost, because a relay would then serve revoked clients. Blocking.
    pub(crate) fn load_into(&self, current: &Current, status_cell: &StatusCell, dial: &Dial) {
        match Saved::read(&self.dir, dial) {
            Ok(saved) => {
                self.load_snapshot(current, status_cell);
                saved.enforce(current.cluster_id(), dial);
            }
            Err(error) => {
                tracing::warn!(ring = %self.ring, %error, "ignoring the cached snapshot");
                status_cell.update(|status| status.damaged_file_count += 1);
                status_cell.record_error(error);
            }
        }
    }

    /// Loads the latest file into `current`, falling back to the previous file. A missing file is not an
    /// error. A corrupt file is counted and moved aside. Blocking.
    fn load_snapshot(&self, current: &Current, status_cell: &StatusCell) {
        self.remove_stale_temp_files();
        for path in [self.path(), self.previous()] {
            match load(&path, current) {
                Ok(Some((held, written))) => {
                    status_cell.loaded(held, written);
                    tracing::info!(ring = %self.ring, epoch = %held.epoch, path = %path.display(),
                        "loaded the cached snapshot");
                    return;
                }
                Ok(None) => {}
                Err(error) => {
                    if error.is_damage() {
                        status_cell.update(|status| status.damaged_file_count += 1);
                        if let Err(error) = fs::rename(&path, self.damaged_path()) {
                            tracing::warn!(ring = %self.ring, %error, "cannot rename the damaged cache file");
                        }
                    }
                    tracing::warn!(ring = %self.ring, %error, "ignoring the cached snapshot");
                    status_cell.record_error(error);
                }
            }
        }
    }

    /// Keeps the current file as the previous one. A hard link, unlike a rename, leaves the current file
    /// in place if the process crashes before replacing it.
    fn keep_previous(&self) {
        // If the latest file was corrupt and moved aside, the previous file is the last good one.
        if !self.path().exists() {
            return;
        }
        let previous = self.previous();
        let _ = fs::remove_file(&previous);
        if let Err(error) = fs::hard_link(self.path(), &previous) {
            tracing::debug!(ring = %self.ring, %error, "cannot keep the previous cache file");
        }
    }

    /// Replaces the file and syncs it. Its modification time is set to `known`, when the snapshot was
    /// last confirmed as current, so that a restarted client knows its age. Blocking.
    pub(crate) fn store(&self, message: &v1::SnapshotBytes, known: SystemTime) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let written = annulus_util::write_atomically(&self.path(), &self.temporary(), |file| {
            file.write_all(&message.encode_to_vec())?;
            file.set_modified(known)?;
            self.keep_previous();
            Ok(())
        });
        written.map(drop)
    }

    /// Removes temporary files left by crashed writers.
    fn remove_stale_temp_files(&self) {
        let Ok(entries) = fs::read_dir(&self.dir) else {
            return;
        };
        let prefix = format!("{}.snapshot.", self.ring);
        for entry in entries.flatten() {
            let name = entry.file_name();
            let ours = name.to_str().is_some_and(|name| {
                name.strip_prefix(&prefix)
                    .and_then(|rest| rest.strip_suffix(".tmp"))
                    .is_some_and(|id| id.bytes().all(|byte| byte.is_ascii_digit()))
            });
            let old = || {
                let written = entry
                    .metadata()
                    .and_then(|metadata| metadata.modified())
                    .ok()?;
                Some(written.elapsed().ok()? > STALE_TEMP_FILE_AGE)
            };
            if ours && old() == Some(true) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Loads a file into `current`. Returns its epoch and modification time, or `None` if it is missing.
pub(crate) fn load(
    path: &Path,
    current: &Current,
) -> Result<Option<(EpochRef, SystemTime)>, LoadError> {
    let unreadable = |source| LoadError::Read {
        path: path.into(),
        source,
    };
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(unreadable)?,
    };
    let metadata = file.metadata().map_err(unreadable)?;
    if metadata.len() > MAX_MESSAGE_BYTES as u64 {
        return Err(LoadError::TooLong {
            path: path.into(),
            found: metadata.len(),
            limit: MAX_MESSAGE_BYTES,
        });
    }
    let bytes = annulus_util::read_limited(file, MAX_MESSAGE_BYTES).map_err(unreadable)?;
    let written = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
    let decoded = v1::SnapshotBytes::decode(bytes::Bytes::from(bytes));
    let message = decoded.map_err(|source| LoadError::Torn {
        path: path.into(),
        source,
    })?;
    match current.offer(&message) {
        Ok(held) => Ok(Some((held, written))),
        Err(refused) => Err(LoadError::Refused {
            path: path.into(),
            source: Box::new(refused),
        }),
    }
}

/// Writes each accepted snapshot to disk. Runs apart from the watch task, so a slow disk never delays an
/// update. Superseded snapshots are skipped.
pub(crate) async fn keep(
    cache: Cache,
    status_cell: Arc<StatusCell>,
    mut newest: watch::Receiver<Option<(EpochRef, v1::SnapshotBytes)>>,
) {
    while newest.changed().await.is_ok() {
        let Some((held, message)) = newest.borrow_and_update().clone() else {
            continue;
        };
        let writer = cache.clone();
        let now = SystemTime::now();
        let known = now.checked_sub(status_cell.age().unwrap_or_default());
        let known = known.unwrap_or(SystemTime::UNIX_EPOCH);
        let stored = tokio::task::spawn_blocking(move || writer.store(&message, known)).await;
        match stored.map_err(io::Error::other).and_then(|stored| stored) {
            Ok(()) => status_cell.update(|status| status.cached = Some(held)),
            Err(error) => {
                let path = cache.path();
                tracing::warn!(path = %path.display(), epoch = %held.epoch, %error,
                    "cannot write the snapshot cache");
                status_cell.update(|status| status.cache_failed_count += 1);
                status_cell.record_error(format!("cannot write {}: {error}", path.display()));
            }
        }
    }
}
