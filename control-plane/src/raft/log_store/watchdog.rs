//! Reports a slow write while it is still blocked, because a stalled one may never return.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const SLOW: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(250);
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Holds the start time of the write in progress. The polling thread exits after this is dropped.
pub(super) struct Watchdog(Arc<Mutex<Option<Instant>>>);

impl Watchdog {
    /// Calls `report` with the time that a slow write has taken so far.
    pub(super) fn spawn(report: impl Fn(Duration) + Send + 'static) -> io::Result<Self> {
        let watchdog = Self(Arc::default());
        let shared = Arc::downgrade(&watchdog.0);
        let poll = move || {
            while let Some(started) = shared.upgrade() {
                let started = *started.lock();
                let waited = started.map_or(Duration::ZERO, |at| at.elapsed());
                if waited >= SLOW {
                    report(waited);
                    thread::sleep(WARN_EVERY);
                } else {
                    thread::sleep(POLL);
                }
            }
        };
        thread::Builder::new()
            .name("annulus-disk".into())
            .spawn(poll)?;
        Ok(watchdog)
    }

    pub(super) fn watch<T>(&self, write: impl FnOnce() -> T) -> T {
        let set = |started| *self.0.lock() = started;
        set(Some(Instant::now()));
        let result = write();
        set(None);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_write_is_reported_before_it_returns() {
        let (report, reports) = std::sync::mpsc::channel();
        let watchdog = Watchdog::spawn(move |waited| report.send(waited).unwrap()).unwrap();
        let waited = watchdog.watch(|| reports.recv_timeout(Duration::from_secs(60)));
        assert!(waited.unwrap() >= SLOW);
    }
}
