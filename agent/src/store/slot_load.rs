//! The load per slot that the balancer plans with.

use std::{collections::BTreeMap, time::Duration};

use annulus_ring::Slot;

/// Load that a store measured itself, since the previous call of
/// [`RangeStore::take_slot_load`](crate::RangeStore::take_slot_load).
///
/// A cost is a number of requests, or another unit that all nodes of the ring use. All sums saturate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotLoad {
    /// No cost is 0.
    pub(crate) slots: BTreeMap<Slot, u64>,
    pub(crate) rest: u64,
    pub(crate) fixed: u64,
    pub(crate) requests: u64,
    pub(crate) busy: Duration,
    pub(crate) is_unknown: bool,
}

impl SlotLoad {
    /// The load of an idle node.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The load of a node that may have traffic, but cannot attribute it to slots. The balancer waits
    /// instead of taking the node for idle.
    #[must_use]
    pub fn unknown() -> Self {
        Self {
            is_unknown: true,
            ..Self::default()
        }
    }

    /// Adds the cost of requests that go to the slot's owner. A slot may repeat.
    pub fn add(&mut self, slot: Slot, cost: u64) {
        if cost > 0 {
            let sum = self.slots.entry(slot).or_default();
            *sum = sum.saturating_add(cost);
        }
    }

    /// Adds the cost of such requests in slots that are not listed.
    pub fn add_rest(&mut self, cost: u64) {
        self.rest = self.rest.saturating_add(cost);
    }

    /// Adds the cost of requests that would stay on this node if ownership moved, such as replica reads.
    pub fn add_fixed(&mut self, cost: u64) {
        self.fixed = self.fixed.saturating_add(cost);
    }

    /// Adds the number of requests behind the costs, and the sum of their durations. Pass
    /// [`Duration::ZERO`] if the durations are unknown.
    pub fn add_requests(&mut self, requests: u64, busy: Duration) {
        self.requests = self.requests.saturating_add(requests);
        self.busy = self.busy.saturating_add(busy);
    }

    /// Adds all of `other`. The result is [unknown](Self::unknown) if either part is.
    pub fn merge(&mut self, other: SlotLoad) {
        for (slot, cost) in other.slots {
            self.add(slot, cost);
        }
        self.add_rest(other.rest);
        self.add_fixed(other.fixed);
        self.add_requests(other.requests, other.busy);
        self.is_unknown |= other.is_unknown;
    }

    /// Moves the cost of slots that a ring of `slot_count` slots lacks to the rest.
    pub(crate) fn limit_to(&mut self, slot_count: usize) {
        let end = Slot(u32::try_from(slot_count).unwrap_or(u32::MAX));
        for cost in self.slots.split_off(&end).into_values() {
            self.add_rest(cost);
        }
    }

    /// The number of requests, in total and per slot. A slot gets its share of the cost. If the store
    /// gave no number, each unit of cost counts as a request.
    pub(crate) fn request_counts(&self) -> (u64, Vec<(Slot, u64)>) {
        let costs = self.slots.values().chain([&self.rest, &self.fixed]);
        let total_cost = costs.fold(0_u64, |sum, cost| sum.saturating_add(*cost));
        let requests = match self.requests {
            0 => total_cost,
            requests => requests,
        };
        let share = |cost: u64| (cost as f64 / total_cost as f64 * requests as f64).round() as u64;
        let slots = self.slots.iter().map(|(slot, cost)| (*slot, share(*cost)));
        (requests, slots.filter(|(_, count)| *count > 0).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_loads_saturate_and_stay_unknown() {
        let mut part = SlotLoad::unknown();
        part.add(Slot(1), u64::MAX);
        part.add_rest(u64::MAX);
        part.add_fixed(u64::MAX);
        part.add_requests(u64::MAX, Duration::MAX);
        let mut sum = SlotLoad::new();
        sum.merge(part.clone());
        sum.merge(part.clone());
        sum.merge(SlotLoad::new());
        assert_eq!(sum, part);
    }

    #[test]
    fn costs_are_converted_to_request_counts() {
        let mut load = SlotLoad::new();
        load.add(Slot(1), 600);
        load.add(Slot(2), 200);
        load.add(Slot(9), 100);
        load.add_fixed(100);
        load.limit_to(8);
        let counts = |first, two| vec![(Slot(1), first), (Slot(2), two)];
        assert_eq!(load.request_counts(), (1_000, counts(600, 200)));
        load.add_requests(10, Duration::ZERO);
        assert_eq!(load.request_counts(), (10, counts(6, 2)));
    }
}
