//! The safety window: for how long this node serves after it sent the last renewal that a majority
//! of the servers confirmed.
//!
//! The leader counts for longer, and from later, before it takes a silent node for one that serves
//! nothing: so this clock may be late in nothing. It goes on while the machine sleeps.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};

use crate::types::simulated;

/// A point on this machine's clock of time since boot, in ns: rounded points would be up to one
/// unit too near to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

impl Moment {
    pub(crate) fn now() -> Self {
        let now = simulated::clock().unwrap_or_else(|| {
            #[cfg(target_os = "linux")]
            let clock = ClockId::Boottime;
            #[cfg(not(target_os = "linux"))]
            let clock = ClockId::Monotonic;
            // Never negative, says POSIX of both.
            clock_gettime(clock).try_into().unwrap_or_default()
        });
        Self(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX))
    }
}

/// When the last confirmed renewal was sent. Never by this process: nothing is served yet.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// 0 = never, which no moment after a boot is.
    renewed_ns: AtomicU64,
}

impl Window {
    /// A renewal that was sent then was confirmed. Late and repeated ones change nothing.
    pub(crate) fn renewed(&self, sent: Moment) {
        self.renewed_ns.fetch_max(sent.0, Ordering::Relaxed);
    }

    /// Whether a window of this length is over now.
    pub(crate) fn is_over(&self, window: Duration, now: Moment) -> bool {
        // An older value than another thread's is only the more careful one.
        let renewed_ns = self.renewed_ns.load(Ordering::Relaxed);
        let silent = Duration::from_nanos(now.0.saturating_sub(renewed_ns));
        renewed_ns == 0 || silent >= window
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_counted_from_the_newest_renewal_and_closed_without_one() {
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
    fn the_clock_goes_on() {
        let before = Moment::now();
        assert!(before > Moment(0) && Moment::now() >= before);
    }
}
