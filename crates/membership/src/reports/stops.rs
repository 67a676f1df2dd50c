//! Times the steps during which slots reject writes: a conversion, a cutover and a sealed switch.

use annulus_ring::{Epoch, TransitionId};

use crate::model::RingState;

/// The pause after the first attempt that failed, and the longest one, in ms.
const RETRY_MS: (u64, u64) = (10_000, 600_000);

/// The leader's timer and retry backoff for the write stops of one transition or repartition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stops {
    of: TransitionId,
    /// The epoch that began the current write stop, and when this leader first saw it.
    running: Option<(Epoch, u64)>,
    pause_ms: u64,
    retry_at_ms: u64,
}

impl Stops {
    pub(crate) fn see(&mut self, ring: &RingState, now_ms: u64) {
        let converting = ring.conversion.as_ref().map(|conversion| conversion.begun);
        let stop = converting.or_else(|| Some(ring.sealed_transition()?.step_epoch));
        if self.of != ring.last_transition {
            *self = Self {
                of: ring.last_transition,
                ..Self::default()
            };
        }
        if self.running.map(|(begun, _)| begun) == stop {
            return;
        }
        if self.running.is_some() && ring.paused.is_none() {
            // Back off after every stop. If it succeeded, there is no next attempt to delay.
            self.pause_ms = (self.pause_ms * 2).clamp(RETRY_MS.0, RETRY_MS.1);
            self.retry_at_ms = now_ms + self.pause_ms;
        }
        self.running = stop.map(|begun| (begun, now_ms));
    }

    /// How long the running stop has lasted.
    pub(crate) fn running_ms(&self, now_ms: u64) -> u64 {
        self.running
            .map_or(0, |(_, since)| now_ms.saturating_sub(since))
    }

    /// The time until the next attempt may begin.
    pub(crate) fn retry_in_ms(&self, now_ms: u64) -> u64 {
        self.retry_at_ms.saturating_sub(now_ms)
    }
}
