//! Exponential backoff.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// Retry delays under a ceiling that doubles from `base` to `cap`.
#[derive(Debug)]
pub struct Backoff {
    builder: ExponentialBuilder,
    ceilings: ExponentialBackoff,
    cap: Duration,
}

impl Backoff {
    /// Starts at `base`.
    #[must_use]
    pub fn new(base: Duration, cap: Duration) -> Self {
        // backon's own jitter only adds to a delay, which would exceed the cap.
        let builder = ExponentialBuilder::new()
            .with_factor(2.0)
            .with_min_delay(base)
            .with_max_delay(cap)
            .without_max_times();
        Self {
            builder,
            ceilings: builder.build(),
            cap,
        }
    }

    /// Starts at `base` again.
    pub fn reset(&mut self) {
        self.ceilings = self.builder.build();
    }

    /// The next delay without jitter.
    pub fn next_ceiling(&mut self) -> Duration {
        self.ceilings.next().unwrap_or(self.cap).min(self.cap)
    }

    /// The next delay: a random 50% to 100% of the next ceiling, drawn from this thread's `fastrand`.
    pub fn next_delay(&mut self) -> Duration {
        let ceiling = self.next_ceiling();
        ceiling / 2 + ceiling.mul_f64(fastrand::f64() / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_cap_and_start_over_on_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!(
            [(); 5].map(|()| backoff.next_ceiling().as_secs()),
            [1, 2, 4, 5, 5]
        );
        backoff.reset();
        assert!((500..=1_000).contains(&backoff.next_delay().as_millis()));
    }
}
