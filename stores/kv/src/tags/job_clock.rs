//! Keeps a job's pause running across restarts. Otherwise a node that is deployed twice a day would never run a daily job.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::{sleep, timeout};

use super::Tags;

/// A shorter pause is not worth a write after each run.
const MIN_SAVED_PAUSE: Duration = Duration::from_secs(1);
/// How long a restarted node's slots must have stayed the same before a job runs, at most.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(10);

pub(super) struct JobClock {
    /// Holds the start of the current pause, in milliseconds since the Unix epoch.
    file: PathBuf,
    pause: Duration,
}

fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

impl JobClock {
    pub fn new(dir: &Path, number: usize, pause: Duration) -> Self {
        let file = dir.join(format!("job-{number}"));
        Self { file, pause }
    }

    /// What is left of the pause that an earlier process has begun. Blocks.
    fn left(&self) -> Option<Duration> {
        let began = fs::read_to_string(&self.file).ok()?.parse().ok()?;
        let passed = now().checked_sub(Duration::from_millis(began))?;
        Some(self.pause.saturating_sub(passed))
    }

    /// Waits until the job is due, and at most for one pause.
    pub async fn first_pause(&self, tags: &Tags) {
        let Some(left) = self.left() else {
            return self.pause().await;
        };
        let due = async {
            sleep(left).await;
            // A node gets its slots back after a restart. A run before that would miss their tags, and still count.
            let mut owned = Vec::new();
            while owned.is_empty() || owned != tags.owned_slots() {
                owned = tags.owned_slots();
                sleep(MAX_SETTLE_TIME.min(self.pause / 8)).await;
            }
        };
        let _paused = timeout(self.pause, due).await;
    }

    pub async fn pause(&self) {
        if self.pause >= MIN_SAVED_PAUSE {
            let (file, began) = (self.file.clone(), now().as_millis().to_string());
            // A lost or torn file only begins the pause again.
            let saved = tokio::task::spawn_blocking(move || fs::write(file, began)).await;
            if let Ok(Err(error)) = saved {
                tracing::warn!(%error, path = %self.file.display(), "cannot save when a job has run");
            }
        }
        sleep(self.pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3_600);

    #[tokio::test(start_paused = true)]
    async fn a_pause_continues_after_a_restart_unless_the_clock_has_gone_back() {
        let dir = tempfile::tempdir().unwrap();
        let clock = JobClock::new(dir.path(), 1, DAY);
        assert_eq!(clock.left(), None);
        clock.pause().await;
        assert!(clock.left() > Some(DAY / 2));
        let begin_at = |at: Duration| fs::write(&clock.file, at.as_millis().to_string()).unwrap();
        begin_at(now() - DAY / 2);
        assert!((DAY / 3..=DAY / 2).contains(&clock.left().unwrap()));
        begin_at(now() + DAY);
        assert_eq!(clock.left(), None);
    }
}
