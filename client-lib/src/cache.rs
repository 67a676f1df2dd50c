//! The last good snapshot on disk, so that a start needs no control plane.
//!
//! The file is the `SnapshotBytes` message as received; it carries its own checksum and is
//! loaded through the same door as a stream's. A new one replaces it whole: temporary file,
//! sync, rename, sync of the folder. The one before it stays beside it as `RING.snapshot.previous`, for
//! when the newest turns out to be damaged.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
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
    status::Board,
};

/// A temporary file older than this belongs to no writer that lives.
const LITTER_AFTER: Duration = Duration::from_secs(600);

/// Why a file was not used.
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
    /// Whether the file itself is at fault, and not only the way to it or what is held already.
    fn is_damage(&self) -> bool {
        !matches!(self, Self::Read { .. }) && !self.is_old_news() && !self.needs_upgrade()
    }

    /// Whether a newer version wrote the file.
    pub(crate) fn needs_upgrade(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.needs_upgrade())
    }

    /// Whether it is only not newer than what is held.
    pub(crate) fn is_old_news(&self) -> bool {
        matches!(self, Self::Refused { source, .. } if source.is_old_news())
    }
}

/// Where a ring's file lies.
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

    /// Where a damaged file is kept for whoever wants to know what happened; one per ring.
    fn aside(&self) -> PathBuf {
        self.dir.join(format!("{}.snapshot.damaged", self.ring))
    }

    fn temporary(&self) -> PathBuf {
        // Its own name per process: two programs may share the folder.
        self.dir
            .join(format!("{}.snapshot.{}.tmp", self.ring, std::process::id()))
    }

    fn previous(&self) -> PathBuf {
        self.dir.join(format!("{}.snapshot.previous", self.ring))
    }

    /// Offers the newest file to `current`, and the one before if that is of no use. A missing file is
    /// no trouble; a damaged one is counted, kept aside and replaced by the next good snapshot. Blocking.
    pub(crate) fn load_into(&self, current: &Current, board: &Board) {
        self.sweep();
        for path in [self.path(), self.previous()] {
            match load(&path, current) {
                Ok(Some((held, written))) => {
                    board.loaded(held, written);
                    tracing::info!(ring = %self.ring, epoch = %held.epoch, path = %path.display(),
                        "loaded the cached snapshot");
                    return;
                }
                Ok(None) => {}
                Err(error) => {
                    if error.is_damage() {
                        board.update(|status| status.damaged_file_count += 1);
                        if let Err(error) = fs::rename(&path, self.aside()) {
                            tracing::warn!(ring = %self.ring, %error, "cannot rename the damaged cache file");
                        }
                    }
                    tracing::warn!(ring = %self.ring, %error, "ignoring the cached snapshot");
                    board.trouble(error);
                }
            }
        }
    }

    /// The file becomes the one before. Until the new one is in its place there are two names for
    /// it, so that a crash in between leaves at least one.
    fn age(&self) {
        // Where the newest was damaged and put aside, the one before is the last good one.
        if !self.path().exists() {
            return;
        }
        let previous = self.previous();
        let _ = fs::remove_file(&previous);
        if let Err(error) = fs::hard_link(self.path(), &previous) {
            tracing::debug!(ring = %self.ring, %error, "cannot keep the previous cache file");
        }
    }

    /// Replaces the file. Its time becomes `known`, when this was last known to be the newest: whoever
    /// starts from it goes by that. Blocking; synced when it returns.
    pub(crate) fn store(&self, message: &v1::SnapshotBytes, known: SystemTime) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let written = annulus_util::write_atomically(&self.path(), &self.temporary(), |file| {
            file.write_all(&message.encode_to_vec())?;
            file.set_modified(known)?;
            self.age();
            Ok(())
        });
        written.map(drop)
    }

    /// Removes what writers left that died in the middle.
    fn sweep(&self) {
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
                Some(written.elapsed().ok()? > LITTER_AFTER)
            };
            if ours && old() == Some(true) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Offers a file to `current`; nothing if there is none. Gives when it was written.
pub(crate) fn load(
    path: &Path,
    current: &Current,
) -> Result<Option<(EpochRef, SystemTime)>, LoadError> {
    let (bytes, written) = match read(path) {
        Ok(read) => read,
        Err(ReadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(None);
        }
        Err(ReadError::Io(source)) => {
            return Err(LoadError::Read {
                path: path.into(),
                source,
            });
        }
        Err(ReadError::TooLong(found)) => {
            return Err(LoadError::TooLong {
                path: path.into(),
                found,
                limit: MAX_MESSAGE_BYTES,
            });
        }
    };
    let message = match v1::SnapshotBytes::decode(bytes::Bytes::from(bytes)) {
        Ok(message) => message,
        Err(source) => {
            return Err(LoadError::Torn {
                path: path.into(),
                source,
            });
        }
    };
    match current.offer(&message) {
        Ok(held) => Ok(Some((held, written))),
        Err(refused) => Err(LoadError::Refused {
            path: path.into(),
            source: Box::new(refused),
        }),
    }
}

enum ReadError {
    Io(io::Error),
    TooLong(u64),
}

fn read(path: &Path) -> Result<(Vec<u8>, SystemTime), ReadError> {
    let mut file = File::open(path).map_err(ReadError::Io)?;
    let metadata = file.metadata().map_err(ReadError::Io)?;
    if metadata.len() > MAX_MESSAGE_BYTES as u64 {
        return Err(ReadError::TooLong(metadata.len()));
    }
    let mut bytes = Vec::with_capacity(metadata.len() as usize);
    file.read_to_end(&mut bytes).map_err(ReadError::Io)?;
    Ok((bytes, metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH)))
}

/// Keeps the file at the newest accepted snapshot, off the watch's own path: a slow disk
/// delays no swap, and what was overtaken is not written.
pub(crate) async fn keep(
    cache: Cache,
    board: Arc<Board>,
    mut newest: watch::Receiver<Option<(EpochRef, v1::SnapshotBytes)>>,
) {
    while newest.changed().await.is_ok() {
        let Some((held, message)) = newest.borrow_and_update().clone() else {
            continue;
        };
        let writer = cache.clone();
        let now = SystemTime::now();
        let known = now.checked_sub(board.age().unwrap_or_default());
        let known = known.unwrap_or(SystemTime::UNIX_EPOCH);
        let stored = tokio::task::spawn_blocking(move || writer.store(&message, known)).await;
        match stored.map_err(io::Error::other).and_then(|stored| stored) {
            Ok(()) => board.update(|status| status.cached = Some(held)),
            Err(error) => {
                let path = cache.path();
                tracing::warn!(path = %path.display(), epoch = %held.epoch, %error,
                    "cannot write the snapshot cache");
                board.update(|status| status.cache_failed_count += 1);
                board.trouble(format!("cannot write {}: {error}", path.display()));
            }
        }
    }
}
