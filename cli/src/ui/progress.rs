//! A transition's copy rate and time left.

use annulus_proto::v1;
use serde::Serialize;

/// A transition's estimated progress. Each field is absent if it cannot be estimated.
#[derive(Serialize)]
pub struct Progress {
    bytes_per_second: Option<u64>,
    copies_per_second: Option<f64>,
    /// Time until copying ends, assuming that the remaining slots are as large as the copied ones.
    eta_ms: Option<u64>,
}

impl Progress {
    /// The progress of the ring's transition, if one is running.
    pub fn of(ring: &v1::RingStatus) -> Option<Self> {
        let transition = ring.transition.as_ref()?;
        let left = transition.copies.saturating_sub(transition.copied);
        let copies_per_byte = f64::from(transition.copied) / transition.copied_bytes as f64;
        let copies_per_second = transition
            .bytes_per_second
            .map(|bytes| bytes as f64 * copies_per_byte)
            .filter(|rate| rate.is_normal() && left > 0 && ring.paused.is_none());
        Some(Self {
            bytes_per_second: transition.bytes_per_second,
            copies_per_second,
            eta_ms: copies_per_second.map(|rate| (f64::from(left) / rate * 1000.0).round() as u64),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_is_estimated_only_while_copying_advances() {
        for (copied, copied_bytes, bytes_per_second, paused, expected) in [
            (10, 1000, Some(500), false, Some(6000)),
            (10, 1000, Some(500), true, None),
            (10, 1000, Some(0), false, None),
            (10, 1000, None, false, None),
            (10, 0, Some(500), false, None),
            (0, 50, Some(500), false, None),
            (40, 4000, Some(500), false, None),
        ] {
            let ring = v1::RingStatus {
                paused: paused.then(String::new),
                transition: Some(v1::TransitionStatus {
                    copies: 40,
                    copied,
                    copied_bytes,
                    bytes_per_second,
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(
                Progress::of(&ring).expect("running").eta_ms,
                expected,
                "{ring:?}"
            );
        }
    }
}
