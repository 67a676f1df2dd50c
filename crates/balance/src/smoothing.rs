//! Chooses how much of the estimates each round replaces.
//!
//! A round normally replaces half. If rounds hold few requests, estimates that fresh are too noisy to show
//! an imbalance of 10%, so a round replaces less for as long as the load stays the same.

use crate::{saturate, scale};

const MIN_DIVISOR: u64 = 2;
const MAX_DIVISOR: u64 = 8;
/// The divisor stops growing once that many rounds hold this many requests per node.
const ENOUGH_REQUESTS: u64 = 8_000;
/// The load has changed if a node differs from its estimate by this many standard deviations of a round.
const CHANGE_DEVIATIONS: u64 = 4;

/// The summed rates of one node's slots.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Comparison {
    pub estimated: u64,
    pub measured: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Smoothing {
    /// The rounds since the load last changed.
    steady_rounds: u64,
    /// The latest round replaces one part in this many.
    divisor: u64,
}

impl Smoothing {
    /// Sets the divisor for a round in which `senders` nodes counted `requests` in total.
    pub fn observe(&mut self, nodes: &[Comparison], requests: u64, senders: u64) {
        let sum =
            |rate: fn(&Comparison) -> u64| nodes.iter().map(rate).fold(0, u64::saturating_add);
        let (estimated, measured) = (sum(|node| node.estimated), sum(|node| node.measured));
        let one_request = measured / requests.max(1);
        let has_changed = |node: &Comparison| {
            let expected = scale(node.estimated, measured, estimated);
            let variance = u128::from(expected.max(node.measured)) * u128::from(one_request);
            node.measured.abs_diff(expected) / CHANGE_DEVIATIONS > saturate(variance.isqrt())
        };
        self.steady_rounds = if self.divisor == 0 {
            1
        } else if measured.abs_diff(estimated) > estimated / 2 || nodes.iter().any(has_changed) {
            0
        } else {
            self.steady_rounds + 1
        };
        let useful = ENOUGH_REQUESTS * senders / requests.max(1);
        self.divisor = self
            .steady_rounds
            .min(useful)
            .clamp(MIN_DIVISOR, MAX_DIVISOR);
    }

    pub fn blend(&self, estimate: u64, measured: u64) -> u64 {
        let kept = estimate - estimate.div_ceil(self.divisor);
        kept + measured / self.divisor
    }

    /// The variance of a blend of two values with these variances.
    pub fn blend_variance(&self, estimate: u64, measured: u64) -> u64 {
        self.blend(
            scale(estimate, self.divisor - 1, self.divisor),
            measured / self.divisor,
        )
    }
}
