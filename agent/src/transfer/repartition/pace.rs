//! Spreads out the requests that every owner makes to every receiver, whatever the amount of data.
//!
//! Their number grows with the square of the ring's size. Sent at once, they would starve whatever
//! shares the nodes' processors, such as the servers. No fixed rate suits every machine, so a sender also
//! slows down while these requests take long.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The pause between rounds. The cutover must still send the writes of about this long.
pub(super) const ROUND: Duration = Duration::from_millis(100);
/// The most receivers with a request in flight from one sender. Rings up to this size are not paced.
pub(super) const RECEIVERS_AT_ONCE: usize = 16;
/// The time between two paced requests in the whole ring, while they are answered quickly.
const RING_GAP: Duration = Duration::from_micros(500);
/// The longest time between two paced requests of one sender, while they are answered quickly.
const MAX_GAP: Duration = Duration::from_millis(60);
/// A sender's gap is at least this many times the latency of its requests without records. They cost only
/// processor time, so their latency shows how long work queues for it.
const LATENCY_FACTOR: u32 = 16;
/// Latency lengthens the gap by at most this factor.
const MAX_SLOWDOWN: u32 = 4;
/// The shortest polling interval of a receiver that verifies.
const POLL: Duration = Duration::from_secs(1);
/// The shortest polling interval of a receiver that has verified its slots, to notice a restart.
const POLL_VERIFIED: Duration = Duration::from_secs(5);

/// One sender's share of the ring's request rate.
#[derive(Debug)]
pub(super) struct Pace {
    receivers: u32,
    /// The shortest time between two paced requests. Zero in a small ring.
    min_gap: Duration,
    gap: Mutex<Duration>,
    /// When the last paced request went. Locked while the next one waits.
    sent: tokio::sync::Mutex<Option<Instant>>,
    next_poll: Option<Instant>,
}

impl Pace {
    pub(super) fn new(receivers: usize) -> Self {
        let is_paced = receivers > RECEIVERS_AT_ONCE;
        let receivers = u32::try_from(receivers).unwrap_or(u32::MAX);
        let min_gap = match is_paced {
            true => (RING_GAP * receivers).min(MAX_GAP),
            false => Duration::ZERO,
        };
        Self {
            receivers,
            min_gap,
            // Start slowly, because all nodes are still opening their staging replicas.
            gap: Mutex::new(min_gap * MAX_SLOWDOWN),
            sent: tokio::sync::Mutex::new(None),
            next_poll: None,
        }
    }

    pub(super) fn is_paced(&self) -> bool {
        !self.min_gap.is_zero()
    }

    fn gap(&self) -> Duration {
        *self.gap.lock()
    }

    /// Adapts the gap to the latency of a request without records. It grows at once and shrinks slowly.
    pub(super) fn observe(&self, latency: Duration) {
        let wanted = (latency * LATENCY_FACTOR).clamp(self.min_gap, self.min_gap * MAX_SLOWDOWN);
        let mut gap = self.gap.lock();
        *gap = wanted.max(*gap * 3 / 4);
    }

    /// Waits until the next paced request may go. A sender that was delayed does not catch up in a burst.
    pub(super) async fn turn(&self) {
        let mut sent = self.sent.lock().await;
        if let Some(last) = *sent {
            let due = last + self.gap();
            tokio::time::sleep_until(due).await;
        }
        *sent = Some(Instant::now());
    }

    /// Whether one more idle receiver may be polled now. Never waits, because tails follow the polls.
    pub(super) fn take_poll(&mut self, now: Instant) -> bool {
        // Unused turns count for one round.
        let earliest = now.checked_sub(ROUND).unwrap_or(now);
        let due = self.next_poll.map_or(now, |at| at.max(earliest));
        if due <= now {
            self.next_poll = Some(due + self.gap());
        }
        due <= now
    }

    /// How long a receiver may be idle before it is polled. Verified receivers take at most a quarter of
    /// the full rate.
    pub(super) fn poll_interval(&self, verifies: bool) -> Duration {
        match verifies {
            true => POLL,
            false => POLL_VERIFIED.max(self.min_gap * self.receivers * 4),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender whose recent requests all took `latency`.
    fn settled(nodes: usize, latency: Duration) -> Pace {
        let pace = Pace::new(nodes);
        for _ in 0..10 {
            pace.observe(latency);
        }
        pace
    }

    /// The polls of all nodes in one second, averaged over ten.
    fn polls_per_second(nodes: usize, latency: Duration) -> usize {
        let (mut pace, start, mut polls) = (settled(nodes, latency), Instant::now(), 0);
        for round in 0..100_u32 {
            while pace.take_poll(start + ROUND * round) {
                polls += 1;
            }
        }
        polls * nodes / 10
    }

    #[test]
    fn a_small_ring_is_not_paced() {
        let mut pace = settled(RECEIVERS_AT_ONCE, Duration::from_secs(1));
        let now = Instant::now();
        assert!(!pace.is_paced());
        assert!((0..1_000).all(|_| pace.take_poll(now)));
        assert_eq!(pace.poll_interval(false), POLL_VERIFIED);
    }

    #[test]
    fn the_request_rate_of_a_ring_does_not_grow_up_to_120_nodes_and_drops_under_load() {
        for nodes in RECEIVERS_AT_ONCE + 1..=120 {
            let idle = polls_per_second(nodes, Duration::ZERO);
            let loaded = polls_per_second(nodes, Duration::from_millis(50));
            assert!((1_900..2_100).contains(&idle), "{nodes} nodes: {idle}");
            assert!((450..550).contains(&loaded), "{nodes} nodes: {loaded}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_sender_does_not_catch_up_in_a_burst() {
        let pace = settled(120, Duration::ZERO);
        pace.turn().await;
        tokio::time::advance(Duration::from_secs(5)).await;
        let resumed = Instant::now();
        for _ in 0..3 {
            pace.turn().await;
        }
        assert!(resumed.elapsed() >= MAX_GAP * 2);
    }
}
