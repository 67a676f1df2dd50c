//! A node's load reports, and their sum over a round.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use annulus_ring::Slot;
use annulus_ring::slots::SLOT_BITS;

use crate::scale;

/// The most slots that one sample lists.
pub const MAX_REPORTED_SLOTS: usize = 256;

/// Rates are kept in millionths per second, so that a quiet slot of a large table does not round to 0.
pub(crate) const RATE_UNIT: u64 = 1_000_000;

/// The load that one node served during a window. A cost is a request count or a store's own unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The length of the window.
    pub window_ms: u64,
    /// The costliest slots, each once. They count only requests that follow a slot's ownership.
    pub slots: Vec<(Slot, u64)>,
    /// The cost of such requests in all other slots.
    pub rest: u64,
    /// The cost of requests that would stay on this node if ownership moved, such as replica reads.
    pub fixed: u64,
    /// The requests behind these costs. If 0, each unit of cost counts as a request.
    pub requests: u64,
    /// The sum of those requests' durations, or 0 if unknown.
    pub busy_us: u64,
}

impl Sample {
    /// Keeps the [`MAX_REPORTED_SLOTS`] costliest slots, and adds the others to `rest`.
    pub fn truncate(&mut self) {
        if self.slots.len() <= MAX_REPORTED_SLOTS {
            return;
        }
        self.slots
            .select_nth_unstable_by_key(MAX_REPORTED_SLOTS, |&(slot, cost)| {
                (Reverse(cost), scatter(slot))
            });
        for (_, cost) in self.slots.drain(MAX_REPORTED_SLOTS..) {
            self.rest = self.rest.saturating_add(cost);
        }
        self.slots.sort_unstable();
    }
}

/// A one-to-one key that orders slots without favoring a part of the hash space.
pub(crate) fn scatter(slot: Slot) -> u32 {
    slot.0.wrapping_mul(0x9E37_79B1)
}

/// One slot's entries in a node's samples.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Listed {
    pub cost: u64,
    pub samples: u64,
}

/// The sum of one node's samples in the current round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    pub samples: u64,
    pub window_ms: u64,
    pub slots: BTreeMap<Slot, Listed>,
    pub rest: u64,
    pub fixed: u64,
    /// The sum of all costs.
    pub cost: u64,
    pub requests: u64,
    /// The requests of the samples that have a duration.
    pub timed_requests: u64,
    pub busy_us: u64,
}

impl Totals {
    pub fn add(&mut self, sample: &Sample) {
        if sample.slots.len() > MAX_REPORTED_SLOTS {
            let mut sample = sample.clone();
            sample.truncate();
            return self.add(&sample);
        }
        let mut cost = sample.rest.saturating_add(sample.fixed);
        for &(slot, slot_cost) in &sample.slots {
            if slot.0 >> SLOT_BITS.end() == 0 {
                let listed = self.slots.entry(slot).or_default();
                listed.cost = listed.cost.saturating_add(slot_cost);
                listed.samples += 1;
                cost = cost.saturating_add(slot_cost);
            }
        }
        let requests = match sample.requests {
            0 => cost,
            requests => requests,
        };
        self.samples += 1;
        self.cost = self.cost.saturating_add(cost);
        self.window_ms = self.window_ms.saturating_add(sample.window_ms);
        self.rest = self.rest.saturating_add(sample.rest);
        self.fixed = self.fixed.saturating_add(sample.fixed);
        self.requests = self.requests.saturating_add(requests);
        if sample.busy_us > 0 {
            self.timed_requests = self.timed_requests.saturating_add(sample.requests);
            self.busy_us = self.busy_us.saturating_add(sample.busy_us);
        }
    }

    /// Converts an amount in this round to a rate in [`RATE_UNIT`]s.
    pub fn rate(&self, amount: u64) -> u64 {
        scale(amount, 1000 * RATE_UNIT, self.window_ms)
    }
}
