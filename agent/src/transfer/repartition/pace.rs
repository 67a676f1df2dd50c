//! Spreads out the requests that every owner makes to every receiver, whatever the amount of data.
//!
//! Their number grows with the square of the ring's size. Sent at once, they would starve whatever
//! shares the nodes' processors, such as the servers.

use std::time::Duration;

/// The pause between rounds. The cutover must still send the writes of about this long.
pub(super) const ROUND: Duration = Duration::from_millis(100);
/// The most receivers with a request in flight from one sender. Rings up to this size are not paced.
pub(super) const RECEIVERS_AT_ONCE: usize = 16;
/// The time between two paced requests in the whole ring.
const RING_GAP: Duration = Duration::from_micros(500);
/// The longest time between two paced requests of one sender.
const MAX_GAP: Duration = Duration::from_millis(60);
/// The shortest polling interval of a receiver that verifies.
const POLL: Duration = Duration::from_secs(1);
/// The shortest polling interval of a receiver that has verified its slots, to notice a restart.
const POLL_VERIFIED: Duration = Duration::from_secs(5);

/// One sender's share of the ring's request rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    receivers: u32,
    /// The time between two paced requests. Zero in a small ring.
    pub gap: Duration,
}

impl Pace {
    pub(super) fn new(receivers: usize) -> Self {
        let is_paced = receivers > RECEIVERS_AT_ONCE;
        let receivers = u32::try_from(receivers).unwrap_or(u32::MAX);
        let gap = match is_paced {
            true => (RING_GAP * receivers).min(MAX_GAP),
            false => Duration::ZERO,
        };
        Self { receivers, gap }
    }

    /// The most idle receivers to poll in one round.
    pub(super) fn polls_per_round(self) -> usize {
        match self.gap.as_micros() {
            0 => usize::MAX,
            gap => ROUND.as_micros().div_ceil(gap) as usize,
        }
    }

    /// How long a receiver may be idle before it is polled. Verified receivers take at most a quarter of
    /// the rate.
    pub(super) fn poll_interval(self, verifies: bool) -> Duration {
        match verifies {
            true => POLL,
            false => POLL_VERIFIED.max(self.gap * self.receivers * 4),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_ring_is_not_paced() {
        let pace = Pace::new(RECEIVERS_AT_ONCE);
        assert_eq!(pace.gap, Duration::ZERO);
        assert_eq!(pace.polls_per_round(), usize::MAX);
        assert_eq!(pace.poll_interval(false), POLL_VERIFIED);
    }

    #[test]
    fn the_request_rate_of_a_ring_does_not_grow_up_to_120_nodes() {
        for nodes in RECEIVERS_AT_ONCE + 1..=120 {
            let pace = Pace::new(nodes);
            assert!(pace.gap >= RING_GAP * nodes as u32, "{nodes} nodes");
            let polls_per_second = nodes * pace.polls_per_round() * 10;
            assert!((2_000..3_000).contains(&polls_per_second), "{nodes} nodes");
        }
    }
}
