//! The one grace that all releases of a stopping node share. A grace for each batch would outlast the stop.

use std::time::Duration;

use http::{
    HeaderMap, HeaderName,
    header::{ACCEPT, UPGRADE},
};

/// The usual timeout of a stop. It fits a termination grace period of 30 s.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a handler always has to react to its signal.
const NOTICE: Duration = Duration::from_millis(100);
/// How long an ordinary request may always run.
const MIN_REQUEST_TIME: Duration = Duration::from_millis(500);

/// How long a request has had its signal before a shutdown call abandons it.
pub(super) const ABANDON_NOTICE: Duration = Duration::from_secs(1);

/// When a shutdown call starts to abandon requests. Those that were closed at half time have had time to end.
pub(super) fn abandon_after(timeout: Duration) -> Duration {
    timeout / 5 * 3
}

/// A stop at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stop {
    pub(super) elapsed: Duration,
    pub(super) timeout: Duration,
}

impl Stop {
    /// The time left for a request that got its signal `since_signal` ago. `age` is `None` for a long-lived one.
    pub(super) fn time_left(
        self,
        grace: Duration,
        since_signal: Duration,
        age: Option<Duration>,
    ) -> Duration {
        let used = age.map_or(self.elapsed, |age| age.min(self.elapsed));
        // The second half of the timeout is kept for moving the state.
        let until_cutoff = (self.timeout / 2).saturating_sub(self.elapsed);
        (grace.saturating_sub(used).min(until_cutoff))
            .max(NOTICE.saturating_sub(since_signal))
            .max(MIN_REQUEST_TIME.saturating_sub(age.unwrap_or(Duration::MAX)))
    }
}

/// Whether a request opens a WebSocket or an event stream, which does not end by itself.
pub(super) fn is_long_lived(headers: &HeaderMap) -> bool {
    is_websocket(headers) || has(headers, &ACCEPT, b"text/event-stream")
}

pub(super) fn is_websocket(headers: &HeaderMap) -> bool {
    has(headers, &UPGRADE, b"websocket")
}

fn has(headers: &HeaderMap, name: &HeaderName, value: &[u8]) -> bool {
    let found = headers.get(name);
    found.is_some_and(|found| found.as_bytes().eq_ignore_ascii_case(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ordinary_requests_get_a_grace_of_their_own_and_only_in_the_first_half() {
        let ms = Duration::from_millis;
        for (grace, elapsed, age, expected) in [
            (5_000, 1_000, None, 4_000),
            (5_000, 1_000, Some(60_000), 4_000),
            (5_000, 6_000, None, 100),
            (5_000, 6_000, Some(60_000), 100),
            (5_000, 6_000, Some(1_000), 4_000),
            (5_000, 13_000, Some(200), 300),
            (60_000, 1_000, None, 11_500),
        ] {
            let stop = Stop {
                elapsed: ms(elapsed),
                timeout: DEFAULT_TIMEOUT,
            };
            assert_eq!(stop.time_left(ms(grace), ms(0), age.map(ms)), ms(expected));
        }
    }
}
