//! Attributes one round's samples to slots.

use std::collections::BTreeMap;

use annulus_ring::Handle;

use crate::sample::Totals;
use crate::scale;

/// A slot with at most this many requests in a round is rare.
const RARE_REQUESTS: u64 = 4;

/// Spreads each node's `rest` over the slots that it owned and did not list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attribution {
    /// By handle: the rate of a slot that no sample listed, in the node's last sampled round.
    unlisted_rates: Vec<u64>,
}

/// One node's samples, and its slots, each counted once per sample that did not list it.
#[derive(Clone, Copy, Default)]
struct Unlisted {
    samples: u64,
    /// The slots that it owned throughout the round.
    kept: u64,
    /// The slots that it gained or lost.
    changed: u64,
}

impl Attribution {
    /// Returns each slot's rate, or `None` if its owner before or after the round sent no sample.
    pub fn rates(
        &mut self,
        before: &[Handle],
        after: &[Handle],
        round: &BTreeMap<Handle, Totals>,
    ) -> Vec<Option<u64>> {
        let handles = round
            .keys()
            .last()
            .map_or(0, |last| usize::from(last.0) + 1);
        let mut nodes = vec![Unlisted::default(); handles];
        let mut listings = vec![0_u64; after.len()];
        for (handle, totals) in round {
            nodes[usize::from(handle.0)].samples = totals.samples;
            for (slot, listed) in &totals.slots {
                if let Some(count) = listings.get_mut(slot.index()) {
                    *count += listed.samples;
                }
            }
        }
        for ((old, new), &listings) in before.iter().zip(after).zip(&listings) {
            let owners = if old == new { &[old][..] } else { &[old, new] };
            for owner in owners {
                if let Some(node) = nodes.get_mut(usize::from(owner.0)) {
                    let count = if old == new {
                        &mut node.kept
                    } else {
                        &mut node.changed
                    };
                    *count += node.samples.saturating_sub(listings);
                }
            }
        }
        self.unlisted_rates
            .resize(self.unlisted_rates.len().max(handles), 0);
        let mut listed_rates = vec![0_u64; after.len()];
        for (handle, totals) in round {
            let index = usize::from(handle.0);
            let discount = Discount::new(totals, nodes[index]);
            let mut rest = totals.rate(totals.rest);
            // Both owners of a slot that moved may list it, each for a part of the round.
            for (slot, listed) in &totals.slots {
                if let Some(sum) = listed_rates.get_mut(slot.index()) {
                    let rate = totals.rate(listed.cost);
                    let taken = discount.of(listed.cost).min(rate);
                    *sum = sum.saturating_add(rate - taken);
                    rest = rest.saturating_add(taken);
                }
            }
            self.unlisted_rates[index] = nodes[index].rate(rest, self.unlisted_rates[index]);
        }

        let samples = |node: Handle| {
            nodes
                .get(usize::from(node.0))
                .map_or(0, |node| node.samples)
        };
        let rate = |slot: usize| {
            // Of the two owners' rests, the earlier one is known to cover this slot.
            let old = before[slot];
            (samples(old) > 0 && samples(after[slot]) > 0).then(|| {
                let missed = samples(old).saturating_sub(listings[slot]);
                let unlisted = self.unlisted_rates[usize::from(old.0)];
                listed_rates[slot].saturating_add(scale(unlisted, missed, samples(old)))
            })
        };
        (0..after.len()).map(rate).collect()
    }
}

impl Unlisted {
    /// The rate of a slot that no sample listed.
    ///
    /// Slots that moved account for an unknown part of the rest, because the time of the move is unknown.
    /// Of the possible rates, the one closest to the previous rate is the best guess.
    fn rate(self, rest: u64, previous: u64) -> u64 {
        let lowest = scale(rest, self.samples, self.kept + self.changed);
        let highest = match self.kept {
            0 if self.changed > 0 => u64::MAX,
            kept => scale(rest, self.samples, kept),
        };
        previous.clamp(lowest, highest)
    }
}

/// The rate that each of a node's rare slots passes on to the slots that were not listed.
///
/// Where many slots got one request, many that got none are as busy. Without this correction, known as
/// absolute discounting, a plan would move the slots that happened to be requested and relieve too little.
struct Discount {
    /// The highest cost of a rare slot.
    rare_cost: u64,
    rate: u64,
}

impl Discount {
    fn new(totals: &Totals, unlisted: Unlisted) -> Self {
        let cost_of = |halves: u64| scale(totals.cost, halves, totals.requests.saturating_mul(2));
        // The costs up to which a slot is taken to have one request, two, and few.
        let limits = [1, 2, RARE_REQUESTS].map(|requests| cost_of(requests * 2 + 1));
        let mut counts = [0; 3];
        for listed in totals.slots.values().filter(|listed| listed.cost > 0) {
            for (count, limit) in counts.iter_mut().zip(limits) {
                *count += u64::from(listed.cost <= limit);
            }
        }
        let [once, up_to_twice, rare] = counts;
        let request = totals.rate(totals.cost) / totals.requests.max(1);
        let estimate = scale(request, once, once + 2 * (up_to_twice - once));
        // A slot without a request must not end up above a slot with one.
        let most = scale(
            request,
            unlisted.kept,
            unlisted.kept + rare * totals.samples,
        );
        Self {
            rare_cost: limits[2],
            rate: estimate.min(most),
        }
    }

    fn of(&self, cost: u64) -> u64 {
        if cost <= self.rare_cost { self.rate } else { 0 }
    }
}
