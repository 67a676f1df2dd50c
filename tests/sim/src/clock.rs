//! A server's wall clock, which can be skewed. The server may display its time, but not depend on it.

use std::sync::Arc;

use parking_lot::Mutex;

/// One host's wall clock. Clones share the same clock.
#[derive(Clone, Debug, Default)]
pub struct Clock(Arc<Mutex<Skew>>);

/// A clock's offset and drift.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Skew {
    /// The offset in milliseconds. Negative if the clock is behind.
    pub ahead_ms: i64,
    /// The drift in percent. Negative if the clock runs slow.
    pub drift_percent: i64,
    /// The true time at which the drift began, in milliseconds.
    pub since_ms: i64,
}

impl Clock {
    /// Replaces the clock's offset and drift.
    pub fn set(&self, skew: Skew) {
        *self.0.lock() = skew;
    }

    /// Returns the clock's reading at the true time `ms`.
    #[must_use]
    pub fn shows(&self, ms: i64) -> u64 {
        let skew = *self.0.lock();
        let drift = (ms - skew.since_ms) * skew.drift_percent / 100;
        u64::try_from(ms + skew.ahead_ms + drift).unwrap_or_default()
    }
}
