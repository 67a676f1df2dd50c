//! A ring's failure-detection times.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::model::Rejection;

/// The default suspect time, in ms.
pub const SUSPECT_MS: u64 = 5_000;
/// The default down time, in ms.
pub const DOWN_MS: u64 = 10_000;
/// Bounds of both times, in ms. The lower one is two heartbeats.
pub const LIVENESS_MS: RangeInclusive<u64> = 2_000..=3_600_000;

/// How long a member may go without a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Liveness {
    /// The time until the member is shown as suspect, in ms.
    pub suspect_ms: u64,
    /// The time until the member is marked down and its slots fail over, in ms.
    pub down_ms: u64,
}

impl Default for Liveness {
    fn default() -> Self {
        Self {
            suspect_ms: SUSPECT_MS,
            down_ms: DOWN_MS,
        }
    }
}

impl Liveness {
    /// Replaces the given times. An omitted suspect time is lowered to the down time if necessary.
    #[must_use]
    pub fn with(self, suspect_ms: Option<u64>, down_ms: Option<u64>) -> Self {
        let down_ms = down_ms.unwrap_or(self.down_ms);
        Self {
            suspect_ms: suspect_ms.unwrap_or(self.suspect_ms.min(down_ms)),
            down_ms,
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn checked(self) -> Result<Self, Rejection> {
        let Self {
            suspect_ms,
            down_ms,
        } = self;
        let ordered = [
            *LIVENESS_MS.start(),
            suspect_ms,
            down_ms,
            *LIVENESS_MS.end(),
        ]
        .is_sorted();
        ordered.then_some(self).ok_or(Rejection::BadLiveness {
            suspect_ms,
            down_ms,
        })
    }
}
