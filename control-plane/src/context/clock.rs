//! The server's monotonic clock. Timeouts and heartbeat ages use it, never the wall clock.

use std::time::Duration;

use tokio::time::Instant;

/// Measures the time since the server started. It uses tokio's timer, which a simulation can control.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    /// The time since the server started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// The time since the server started, in ms.
    pub(crate) fn now_ms(&self) -> u64 {
        whole_ms(self.elapsed())
    }
}

/// A duration in whole ms.
pub(crate) fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
