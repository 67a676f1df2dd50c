//! The safety window: a lease that starts when this node sends a heartbeat that a majority confirms.
//!
//! The leader starts counting later, and counts longer, before it assumes that a node has stopped
//! serving. That is safe only if this clock never pauses, so it keeps running during system sleep.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use annulus_util::clock;

/// Time since boot, in ns. A coarser unit could round an interval down and extend the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

impl Moment {
    pub(crate) fn now() -> Self {
        Self(u64::try_from(clock::now().as_nanos()).unwrap_or(u64::MAX))
    }
}

/// When the last confirmed heartbeat was sent. The window is closed until this process has one.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// Nanoseconds since boot, or 0 if no heartbeat was confirmed yet.
    renewed_ns: AtomicU64,
}

impl Window {
    /// Records that the heartbeat sent at `sent` was confirmed. Late or repeated calls have no effect.
    pub(crate) fn renewed(&self, sent: Moment) {
        self.renewed_ns.fetch_max(sent.0, Ordering::Relaxed);
    }

    /// Whether a window of this length has expired at `now`.
    pub(crate) fn is_over(&self, window: Duration, now: Moment) -> bool {
        self.left(window, now).is_zero()
    }

    /// How much of a window of this length is left at `now`.
    pub(crate) fn left(&self, window: Duration, now: Moment) -> Duration {
        // A relaxed load is safe, because a stale value only ends the window earlier.
        match self.renewed_ns.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            renewed_ns => {
                window.saturating_sub(Duration::from_nanos(now.0.saturating_sub(renewed_ns)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_safety_window_runs_from_the_newest_confirmed_heartbeat() {
        let window = Window::default();
        let over = |now| window.is_over(Duration::from_nanos(500), Moment(now));
        assert!(over(0) && over(10_000), "nothing was confirmed");
        window.renewed(Moment(10_000));
        assert!(!over(10_000) && !over(10_499) && over(10_500));
        window.renewed(Moment(9_000));
        assert!(!over(10_499), "an answer that comes late");
        window.renewed(Moment(10_400));
        assert!(!over(10_899) && over(10_900));
    }

    #[test]
    fn the_clock_is_nonzero_and_monotonic() {
        let before = Moment::now();
        assert!(before > Moment(0) && Moment::now() >= before);
    }
}
