//! The client's only source of randomness, for jitter, endpoint order and request IDs.

use std::time::Duration;

use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng, rngs::StdRng, seq::SliceRandom};

/// An RNG seeded by the OS, or by a test that needs a reproducible run.
#[derive(Debug)]
pub(crate) struct Random(Mutex<StdRng>);

impl Random {
    pub(crate) fn new(seed: Option<u64>) -> Self {
        Self(Mutex::new(
            seed.map_or_else(rand::make_rng, StdRng::seed_from_u64),
        ))
    }

    fn with<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut self.0.lock())
    }

    /// Returns a uniform delay from 0 to `ceiling`. This "full jitter" (Marc Brooker, Exponential Backoff
    /// And Jitter, 2015) spreads out clients that failed at the same time.
    pub(crate) fn up_to(&self, ceiling: Duration) -> Duration {
        let nanos = u64::try_from(ceiling.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.with(|rng| rng.random_range(0..=nanos)))
    }

    pub(crate) fn shuffle<T>(&self, items: &mut [T]) {
        self.with(|rng| items.shuffle(rng));
    }

    /// Returns a random 16-byte request ID.
    pub(crate) fn id(&self) -> [u8; 16] {
        self.with(|rng| rng.random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_that_fail_together_retry_at_different_times() {
        let ceiling = Duration::from_millis(1_600);
        let mut delays: Vec<_> = (0..100)
            .map(|seed| Random::new(Some(seed)).up_to(ceiling))
            .collect();
        delays.sort();
        assert!(
            delays[10] < ceiling / 4 && delays[90] > ceiling * 3 / 4 && delays[99] <= ceiling,
            "{delays:?}"
        );
    }
}
