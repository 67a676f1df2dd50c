//! Limits bytes per second.

use std::{
    num::NonZeroU64,
    ops::{Add, Range},
    time::Duration,
};

/// Gives each portion of bytes a time of its own on the clock `I`. A portion of any size passes, and the rate holds
/// on average. Idle time earns no burst.
#[derive(Clone, Copy, Debug)]
pub struct Pacer<I> {
    free_at: Option<I>,
}

impl<I> Default for Pacer<I> {
    fn default() -> Self {
        Self { free_at: None }
    }
}

impl<I: Copy + Ord + Add<Duration, Output = I>> Pacer<I> {
    /// Books the time that `bytes` take, from `earliest` or from the end of the previous booking.
    pub fn book(&mut self, bytes: usize, bytes_per_second: NonZeroU64, earliest: I) -> Range<I> {
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(bytes_per_second.get());
        let start = self
            .free_at
            .map_or(earliest, |free_at| free_at.max(earliest));
        let end = start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        self.free_at = Some(end);
        start..end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bookings_follow_each_other_and_idle_time_earns_nothing() {
        let (rate, ms) = (NonZeroU64::new(1_000).unwrap(), Duration::from_millis);
        let mut pacer = Pacer::default();
        assert_eq!(pacer.book(100, rate, ms(0)), ms(0)..ms(100));
        assert_eq!(pacer.book(2_000, rate, ms(10)), ms(100)..ms(2_100));
        assert_eq!(pacer.book(1, rate, ms(60_000)), ms(60_000)..ms(60_001));
    }
}
