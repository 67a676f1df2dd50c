//! Keeps a client from waiting for a dead server on every request.

use std::{
    io,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{request::Rejected, server::Server};

/// The least and the most time between two probes of a server that has failed.
const PROBE_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Between those bounds, the interval is this many times as long as the failed attempt took.
const PROBE_SPACING: u32 = 10;

/// While a server's last connection has failed: the time of the next probe, and the interval between them.
#[derive(Default)]
pub(crate) struct Outage(Mutex<Option<(Instant, Duration)>>);

impl Outage {
    /// Whether a request should try the server. Of concurrent requests, one becomes the probe.
    fn admits(&self, now: Instant) -> bool {
        match &mut *self.0.lock() {
            Some((next, _)) if now < *next => false,
            Some((next, interval)) => {
                *next = now + *interval;
                true
            }
            None => true,
        }
    }

    fn note(&self, has_failed: bool, began: Instant, now: Instant) {
        let interval = ((now - began) * PROBE_SPACING).clamp(PROBE_INTERVAL.0, PROBE_INTERVAL.1);
        *self.0.lock() = has_failed.then_some((now + interval, interval));
    }
}

impl Server {
    /// Runs a client's request, or fails at once if the node `is_down` and its server has failed too. A node
    /// whose agent has died is marked down while its server still works.
    pub(crate) fn unless_dead<T>(
        &self,
        is_down: bool,
        request: impl FnOnce() -> Result<T, Rejected>,
    ) -> Result<T, Rejected> {
        let began = Instant::now();
        if is_down && !self.outage.admits(began) {
            let cause = "its node is marked down, and the last connection to it failed";
            let cause = io::Error::new(io::ErrorKind::NotConnected, cause);
            return Err(self.error("use it", cause.into()).into());
        }
        let result = request();
        let has_failed = matches!(&result, Err(Rejected::Server(error)) if error.is_unreachable());
        self.outage.note(has_failed, began, Instant::now());
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_probes_a_failed_server_and_slow_failures_are_probed_less_often() {
        let (outage, start) = (Outage::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        outage.note(true, at(0), at(1));
        let admitted = [500, 1_001, 1_002, 2_001].map(|ms| outage.admits(at(ms)));
        assert_eq!(admitted, [false, true, false, true]);
        outage.note(true, at(2_000), at(3_000));
        assert!(!outage.admits(at(12_000)));
        outage.note(false, at(13_000), at(13_001));
        assert!(outage.admits(at(13_002)) && outage.admits(at(13_003)));
    }
}
