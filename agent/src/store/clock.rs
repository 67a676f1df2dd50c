//! Translates the deadlines of cache entries between the clocks of two hosts.

use std::{
    sync::LazyLock,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use parking_lot::Mutex;

/// How long a reading stays in use, which bounds the harm of a clock that is set.
const READING_INTERVAL_MS: i64 = 1_000;
/// The error that is not worth another reading.
const PRECISION_MS: i64 = 50;
/// Covers the rounding of both clocks.
const TOLERANCE_MS: i64 = 2;

/// Rewrites a value that another node has sent, so that its deadline follows [`Clock::now`] of this
/// process. The clock is that node's. Must not block.
pub type DeadlineTranslator = fn(Bytes, &Clock) -> Bytes;

/// What this process knows about another host's clock. Times are Unix milliseconds.
///
/// The other clock is read between a request and its reply, which bounds the offset. The estimate starts at
/// zero and moves only as far as a reading requires. A slow reply thus never makes it worse, and clocks
/// that agree leave deadlines unchanged.
#[derive(Debug, Default)]
pub struct Clock(Mutex<Estimate>);

#[derive(Debug, Default)]
struct Estimate {
    /// How far the other clock is ahead.
    offset: i64,
    read_at: Option<i64>,
    is_precise: bool,
}

impl Estimate {
    fn observe(&mut self, asked: i64, remote: i64, answered: i64) {
        let least = remote.saturating_sub(answered + TOLERANCE_MS);
        let most = remote.saturating_sub(asked - TOLERANCE_MS);
        let offset = self.offset.max(least).min(most);
        // On a slow link, two readings that agree are the best there is.
        let is_confirmed =
            self.read_at.is_some() && offset.abs_diff(self.offset) <= PRECISION_MS.unsigned_abs();
        *self = Self {
            offset,
            read_at: Some(answered),
            is_precise: is_confirmed || answered - asked <= PRECISION_MS,
        };
    }
}

impl Clock {
    /// The most readings to take in a row while [`Self::is_due`] holds.
    pub const MAX_READINGS: usize = 3;
    /// Deadlines from here on, 285,000 years away, are not translated.
    pub const FAR_FUTURE: i64 = 1 << 53;

    /// The time of this process. Setting the host's clock after the first call does not affect it.
    pub fn now() -> i64 {
        static START: LazyLock<(Duration, Instant)> = LazyLock::new(|| {
            let unix = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            (unix, Instant::now())
        });
        i64::try_from((START.0 + START.1.elapsed()).as_millis()).unwrap_or(Self::FAR_FUTURE)
    }

    /// Whether a translation needs a new reading first: the last one is imprecise, or a second old.
    pub fn is_due(&self) -> bool {
        let estimate = self.0.lock();
        let is_old = |at| Self::now() - at >= READING_INTERVAL_MS;
        !estimate.is_precise || estimate.read_at.is_none_or(is_old)
    }

    /// Whether the last reading was quick, or agreed with the one before it.
    pub fn is_precise(&self) -> bool {
        self.0.lock().is_precise
    }

    /// Records that the other clock showed `remote` at some time since [`Self::now`] was `asked`.
    pub fn observe(&self, asked: i64, remote: i64) {
        self.0.lock().observe(asked, remote, Self::now());
    }

    /// The time of this process at which the other clock shows `deadline`, and at least 1. A number below 1
    /// is not a deadline, and is returned unchanged.
    pub fn to_local(&self, deadline: i64) -> i64 {
        shift(deadline, self.0.lock().offset.saturating_neg())
    }

    /// The inverse of [`Self::to_local`].
    pub fn to_remote(&self, deadline: i64) -> i64 {
        shift(deadline, self.0.lock().offset)
    }
}

fn shift(deadline: i64, offset: i64) -> i64 {
    match deadline {
        1..Clock::FAR_FUTURE => deadline.saturating_add(offset).max(1),
        _ => deadline,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The offset and precision after readings, each with the true offset and the delay in each direction.
    fn after(readings: &[(i64, i64, i64)]) -> (i64, bool) {
        let mut estimate = Estimate::default();
        for (offset, out, back) in readings {
            estimate.observe(0, out + offset, out + back);
        }
        (estimate.offset, estimate.is_precise)
    }

    #[test]
    fn clocks_that_agree_have_no_offset_however_slow_the_replies_are() {
        assert_eq!(after(&[(0, 4_000, 0), (0, 0, 4_000)]), (0, true));
    }

    #[test]
    fn a_slow_reading_is_repeated_and_does_not_spoil_a_quick_one() {
        let (quick, slow) = ((9_000, 0, 0), (9_000, 0, 4_000));
        assert_eq!(after(&[slow]), (4_998, false));
        assert_eq!(after(&[slow, quick]), (8_998, true));
        assert_eq!(after(&[quick, slow]), (8_998, true));
    }

    #[test]
    fn the_estimate_follows_a_clock_that_is_set() {
        assert_eq!(after(&[(9_000, 0, 0), (-500, 0, 0)]), (-498, true));
        assert_eq!(after(&[(9_000, 0, 0), (-500, 300, 0)]), (-198, false));
    }

    #[test]
    fn a_translation_neither_adds_nor_removes_a_deadline() {
        for unchanged in [-1, 0, Clock::FAR_FUTURE, i64::MAX] {
            assert_eq!(shift(unchanged, 7), unchanged);
        }
        assert_eq!(shift(7, -7), 1);
    }
}
