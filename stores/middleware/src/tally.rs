//! Counts the requests that ran here, for the response to `lease`.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use annulus_ring::Slot;

use crate::protocol::{Load, MAX_LOAD_SLOTS};

#[derive(Debug, Default)]
pub(super) struct Tally {
    costs: BTreeMap<Slot, u64>,
    requests: u64,
    busy: Duration,
}

impl Tally {
    pub(super) fn add(&mut self, slot: Slot, cost: u32, busy: Duration) {
        if cost > 0 {
            let sum = self.costs.entry(slot).or_default();
            *sum = sum.saturating_add(u64::from(cost));
        }
        self.requests += 1;
        self.busy = self.busy.saturating_add(busy);
    }

    /// The load since the previous call. Less than a millisecond of busy time stays for the next one.
    pub(super) fn take(&mut self) -> Load {
        let mut costs = Vec::from_iter(std::mem::take(&mut self.costs));
        let mut rest = 0;
        if costs.len() > MAX_LOAD_SLOTS {
            costs.select_nth_unstable_by_key(MAX_LOAD_SLOTS, |(_, cost)| Reverse(*cost));
            let others = costs.drain(MAX_LOAD_SLOTS..).map(|(_, cost)| cost);
            rest = others.fold(0, u64::saturating_add);
        }
        let (slots, costs) = costs.into_iter().unzip();
        let busy_ms = u64::try_from(self.busy.as_millis()).unwrap_or(u64::MAX);
        self.busy -= Duration::from_millis(busy_ms);
        Load {
            slots,
            costs,
            rest,
            requests: std::mem::take(&mut self.requests),
            busy_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_costliest_slots_are_named_and_no_time_is_lost_to_rounding() {
        let mut tally = Tally::default();
        for slot in 1..=258 {
            tally.add(Slot(slot), slot, Duration::from_micros(10));
        }
        let load = tally.take();
        assert_eq!(load.slots.len(), MAX_LOAD_SLOTS);
        assert_eq!((load.rest, load.requests, load.busy_ms), (3, 258, 2));
        tally.add(Slot(1), 0, Duration::from_micros(420));
        let load = tally.take();
        assert_eq!((load.slots.len(), load.requests, load.busy_ms), (0, 1, 1));
    }
}
