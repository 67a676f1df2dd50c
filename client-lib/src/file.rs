//! Follows a snapshot file that another program updates, instead of watching the control plane.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::time::sleep;

use crate::{
    cache::{LoadError, load},
    current::Current,
    status::StatusCell,
};

/// How often the file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A file's modification time, length and inode. The inode distinguishes two files written within one
/// clock tick.
type Fingerprint = Option<(SystemTime, u64, u64)>;

fn fingerprint(path: &Path) -> Fingerprint {
    let metadata = fs::metadata(path).ok()?;
    #[cfg(unix)]
    let number = std::os::unix::fs::MetadataExt::ino(&metadata);
    #[cfg(not(unix))]
    let number = 0;
    Some((metadata.modified().ok()?, metadata.len(), number))
}

/// A snapshot file that is polled for changes.
#[derive(Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) current: Arc<Current>,
    pub(crate) status_cell: Arc<StatusCell>,
    seen: Fingerprint,
}

impl SnapshotFile {
    /// Loads the file for the first time. It may be missing or outdated, but not corrupt. Blocking.
    pub(crate) fn begin(
        path: PathBuf,
        current: Arc<Current>,
        status_cell: Arc<StatusCell>,
    ) -> Result<Self, LoadError> {
        let file = Self {
            // Take the fingerprint before reading, so that any later replacement is detected.
            seen: fingerprint(&path),
            path,
            current,
            status_cell,
        };
        match file.take() {
            // The cache directory already supplied this epoch or a newer one.
            Err(error) if error.is_old_news() => {
                tracing::info!(ring = %file.current.ring(), %error, "keeping the current snapshot");
            }
            taken => taken?,
        }
        Ok(file)
    }

    /// Loads the file. A rejected file changes nothing.
    fn take(&self) -> Result<(), LoadError> {
        if let Some((held, written)) = load(&self.path, &self.current)? {
            self.status_cell.loaded(held, written);
            tracing::info!(ring = %self.current.ring(), epoch = %held.epoch, "loaded the snapshot file");
        }
        Ok(())
    }

    /// Reloads the file whenever it is replaced.
    pub(crate) async fn follow(self) {
        let this = Arc::new(self);
        let mut seen = this.seen;
        loop {
            sleep(POLL_INTERVAL).await;
            let file = Arc::clone(&this);
            let looked = tokio::task::spawn_blocking(move || {
                let now = fingerprint(&file.path);
                (now != seen).then(|| (now, file.take()))
            });
            let Ok(Some((now, taken))) = looked.await else {
                continue;
            };
            seen = now;
            if let Err(error) = taken {
                if !error.is_old_news() {
                    if !error.needs_upgrade() {
                        this.status_cell
                            .update(|status| status.damaged_file_count += 1);
                    }
                    this.status_cell.record_error(&error);
                }
                tracing::warn!(ring = %this.current.ring(), %error, "ignoring the new snapshot file");
            }
        }
    }
}
