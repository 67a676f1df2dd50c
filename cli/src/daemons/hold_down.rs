//! How long a Redis agent waits before it joins again after an automatic removal.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use annulus_membership::health::{HOLD_DOWN_MAX_MS, HOLD_DOWN_MS};
use tracing::warn;

const FIRST: Duration = Duration::from_millis(HOLD_DOWN_MS);
const LONGEST: Duration = Duration::from_millis(HOLD_DOWN_MAX_MS);

/// The current hold-down in seconds, in a file whose modification time is that of the last removal. A restart
/// thus does not end the backoff of a flapping node.
pub struct HoldDown {
    path: PathBuf,
    /// The hold-down, and when it began.
    last: Option<(Duration, SystemTime)>,
}

impl HoldDown {
    pub fn in_directory(dir: &Path) -> Self {
        let path = dir.join("hold-down");
        let read = || {
            let seconds = fs::read_to_string(&path).ok()?.trim().parse().ok()?;
            let began = fs::metadata(&path).ok()?.modified().ok()?;
            Some((Duration::from_secs(seconds).min(LONGEST), began))
        };
        Self { last: read(), path }
    }

    /// How long the server must have worked before the node joins. Zero if no removal is recent.
    pub fn current(&self, now: SystemTime) -> Duration {
        let is_recent = |(length, began): &(Duration, SystemTime)| {
            now.duration_since(*began).unwrap_or_default() < *length + LONGEST
        };
        self.last
            .filter(is_recent)
            .map_or(Duration::ZERO, |(length, _)| length)
    }

    /// Starts a hold-down, twice as long as a recent one.
    pub fn note_removal(&mut self, now: SystemTime) {
        let length = (2 * self.current(now)).clamp(FIRST, LONGEST);
        self.last = Some((length, now));
        if let Err(error) = fs::write(&self.path, length.as_secs().to_string()) {
            warn!(%error, path = %self.path.display(), "cannot record the hold-down, so a restart ends it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hold_down_doubles_across_restarts_up_to_an_hour_and_ends_after_a_quiet_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let (open, now) = (|| HoldDown::in_directory(dir.path()), SystemTime::now());
        assert_eq!(open().current(now), Duration::ZERO);
        for seconds in [30, 60, 120, 240, 480, 960, 1_920, 3_600, 3_600] {
            open().note_removal(now);
            assert_eq!(open().current(now).as_secs(), seconds);
        }
        let (mut hold_down, later) = (open(), now + 3 * LONGEST);
        hold_down.note_removal(later);
        assert_eq!(hold_down.current(later), FIRST);
    }
}
