//! Rate-limited log messages about failing calls to other servers.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const WARN_EVERY: Duration = Duration::from_secs(30);

/// Failures by server ID.
#[derive(Debug, Default)]
pub(super) struct Outages(Mutex<BTreeMap<u64, Outage>>);

#[derive(Debug, Default)]
struct Outage {
    /// Kept after a recovery, so that a flapping peer is rate-limited too.
    warned_at: Option<Instant>,
    unreported: u64,
    reported_down: bool,
}

impl Outage {
    /// Counts a failure. If a warning is due, returns the failures since the last one.
    fn fail(&mut self, now: Instant) -> Option<u64> {
        self.unreported += 1;
        if self.warned_at.is_some_and(|at| now - at < WARN_EVERY) {
            return None;
        }
        self.warned_at = Some(now);
        self.reported_down = true;
        Some(std::mem::take(&mut self.unreported))
    }
}

impl Outages {
    pub(super) fn failed(&self, server: u64, endpoint: &str, problem: &str, cause: &str) {
        let to_report = self
            .0
            .lock()
            .entry(server)
            .or_default()
            .fail(Instant::now());
        if let Some(failures) = to_report {
            tracing::warn!(server, %endpoint, failures, cause, "{problem}");
        }
    }

    pub(super) fn succeeded(&self, server: u64, endpoint: &str) {
        let recovered = self
            .0
            .lock()
            .get_mut(&server)
            .is_some_and(|outage| std::mem::take(&mut outage.reported_down));
        if recovered {
            tracing::info!(server, %endpoint, "Raft peer is responding again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minute_of_failed_heartbeats_gives_two_warnings() {
        let (mut outage, start) = (Outage::default(), Instant::now());
        let warnings: Vec<_> = (0..600)
            .filter_map(|beat| outage.fail(start + Duration::from_millis(100) * beat))
            .collect();
        assert_eq!(warnings, [1, 300]);
    }
}
