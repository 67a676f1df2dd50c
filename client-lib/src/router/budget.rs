//! The retry budget shared by all requests of a router.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Limits a router's retries to unresponsive nodes, so that an unhealthy ring receives little more than
/// the original load instead of [`super::RouterConfig::max_tries`] times as much. When the budget is
/// exhausted, a request still backs off but skips the attempt.
///
/// Retries after an epoch mismatch or a handover are free. Those rejections are cheap for the node, and
/// every ring change causes many at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryBudget {
    /// Retries allowed per 100 requests. Default 20.
    pub percent: u32,
    /// Additional retries allowed per second, for programs with little traffic. Default 10.
    pub per_second: u32,
}

impl Default for RetryBudget {
    /// The defaults of Finagle's retry budget.
    fn default() -> Self {
        Self {
            percent: 20,
            per_second: 10,
        }
    }
}

/// The bucket holds this much time's worth of retries, so a long idle period cannot fund a retry storm.
const BURST_WINDOW: Duration = Duration::from_secs(10);

/// A token bucket of retries, refilled by new requests and by time.
#[derive(Debug)]
pub(super) struct RetryBucket {
    budget: RetryBudget,
    /// The retries left, and when that number was computed.
    left: Mutex<(f64, Instant)>,
}

impl RetryBucket {
    pub(super) fn new(budget: RetryBudget) -> Self {
        let left = f64::from(budget.per_second) * BURST_WINDOW.as_secs_f64();
        Self {
            budget,
            left: Mutex::new((left, Instant::now())),
        }
    }

    /// Credits the budget for a new request.
    pub(super) fn deposit(&self) {
        self.change(f64::from(self.budget.percent) / 100.0);
    }

    /// Takes one retry. Returns false if none is left.
    pub(super) fn withdraw(&self) -> bool {
        self.change(-1.0)
    }

    /// Adds `by` to the balance. Returns false instead if the balance would become negative.
    fn change(&self, by: f64) -> bool {
        let mut left = self.left.lock();
        let (saved, then) = *left;
        let now = Instant::now();
        let per_second = f64::from(self.budget.per_second);
        // The extra 1.0 lets fractional deposits add up to a whole retry even if `per_second` is 0.
        let most = per_second * BURST_WINDOW.as_secs_f64() + 1.0;
        let earned = per_second * now.duration_since(then).as_secs_f64();
        let has = (saved + earned).min(most);
        let paid = has + by >= 0.0;
        *left = (if paid { (has + by).min(most) } else { has }, now);
        paid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retry_budget_refills_with_requests_and_time() {
        let retry_bucket = RetryBucket::new(RetryBudget::default());
        let all = || {
            std::iter::repeat_with(|| retry_bucket.withdraw())
                .take_while(|paid| *paid)
                .count()
        };
        assert_eq!(all(), 100, "what ten seconds would have brought");
        assert_eq!(all(), 0);
        (0..51).for_each(|_| retry_bucket.deposit());
        assert_eq!(all(), 10, "a fifth of the requests");
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(all(), 10);
        tokio::time::advance(Duration::from_secs(3_600)).await;
        assert!(all() <= 101, "a quiet hour buys no storm");
        let none = RetryBudget {
            percent: 0,
            per_second: 0,
        };
        assert!(!RetryBucket::new(none).withdraw());
    }
}
