//! Routing by a file alone, which somebody else keeps: no control plane is ever asked.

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
    status::Board,
};

/// How often it is looked at.
const EVERY: Duration = Duration::from_secs(1);

/// What tells a new file from the one before: when it was written, its length, and its number, since
/// two may follow each other within one tick of the clock.
type Mark = Option<(SystemTime, u64, u64)>;

fn mark(path: &Path) -> Mark {
    let metadata = fs::metadata(path).ok()?;
    #[cfg(unix)]
    let number = std::os::unix::fs::MetadataExt::ino(&metadata);
    #[cfg(not(unix))]
    let number = 0;
    Some((metadata.modified().ok()?, metadata.len(), number))
}

/// A file that is followed.
#[derive(Debug)]
pub(crate) struct Followed {
    pub(crate) path: PathBuf,
    pub(crate) current: Arc<Current>,
    pub(crate) board: Arc<Board>,
    seen: Mark,
}

impl Followed {
    /// Takes the file in, which must be good if it is there already, but need not be newer than what is
    /// held. Blocking.
    pub(crate) fn begin(
        path: PathBuf,
        current: Arc<Current>,
        board: Arc<Board>,
    ) -> Result<Self, LoadError> {
        let file = Self {
            // Looked at before it is read: whatever replaces it from now on is noticed.
            seen: mark(&path),
            path,
            current,
            board,
        };
        match file.take() {
            // The folder of the last good snapshots had the same, or a newer one.
            Err(error) if error.is_old_news() => {
                tracing::info!(ring = %file.current.ring(), %error, "keeping the current snapshot");
            }
            taken => taken?,
        }
        Ok(file)
    }

    /// What is refused changes nothing.
    fn take(&self) -> Result<(), LoadError> {
        if let Some((held, written)) = load(&self.path, &self.current)? {
            self.board.loaded(held, written);
            tracing::info!(ring = %self.current.ring(), epoch = %held.epoch, "loaded the snapshot file");
        }
        Ok(())
    }

    /// Takes it in again whenever it was replaced.
    pub(crate) async fn follow(self) {
        let this = Arc::new(self);
        let mut seen = this.seen;
        loop {
            sleep(EVERY).await;
            let file = Arc::clone(&this);
            let looked = tokio::task::spawn_blocking(move || {
                let now = mark(&file.path);
                (now != seen).then(|| (now, file.take()))
            });
            let Ok(Some((now, taken))) = looked.await else {
                continue;
            };
            seen = now;
            if let Err(error) = taken {
                if !error.is_old_news() {
                    if !error.needs_upgrade() {
                        this.board.update(|status| status.damaged_file_count += 1);
                    }
                    this.board.trouble(&error);
                }
                tracing::warn!(ring = %this.current.ring(), %error, "ignoring the new snapshot file");
            }
        }
    }
}
