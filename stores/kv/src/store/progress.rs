//! Logs how far a conversion has come.

use std::time::{Duration, Instant};

use tracing::info;

const INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Progress {
    step: &'static str,
    resumed: bool,
    done: u64,
    total: u64,
    logged: Instant,
}

impl Progress {
    /// Starts a step that has `total` units of work, of which an earlier process has `done` some.
    pub fn start(step: &'static str, done: u64, total: u64) -> Self {
        let mut progress = Self {
            step,
            resumed: done > 0,
            done,
            total,
            logged: Instant::now(),
        };
        progress.log();
        progress
    }

    pub fn advance(&mut self, units: u64) {
        self.done += units;
        if self.logged.elapsed() >= INTERVAL {
            self.log();
        }
    }

    fn log(&mut self) {
        let percent = (100 * self.done / self.total.max(1)).min(100);
        info!(step = %self.step, percent, resumed = self.resumed, "converting the data directory");
        self.logged = Instant::now();
    }
}
