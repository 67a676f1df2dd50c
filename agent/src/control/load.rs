//! Samples the node's size and request counts, and turns the counts into rates.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Epoch, Slot};
use tokio::time::{Instant, sleep};

use crate::{
    context::{Shared, telemetry::Sample},
    store::Usage,
    types::simulated,
};

const INTERVAL: Duration = Duration::from_secs(2);
/// Rates are averaged over this many intervals.
const INTERVALS: usize = 5;
/// Slots kept per interval. The rate of a slot that is not always among them is a lower bound.
const TRACKED_SLOTS: usize = 64;
const REPORTED_SLOTS: usize = 8;

/// Runs until the agent stops.
pub(crate) async fn sample(shared: Arc<Shared>) {
    let mut window = Window::default();
    loop {
        let store = shared.store.inner();
        let is_member = shared.guard.view().own.is_some();
        let measure = move || {
            let foreign_keys = if is_member {
                Some(0)
            } else {
                store.foreign_keys().ok()
            };
            (store.usage(), store.held(), foreign_keys)
        };
        let (usage, held, foreign_keys) = simulated::blocking(measure).await.unwrap_or_default();
        let uses_guard = usage.is_none();
        let (admitted, stale) = shared.guard.request_totals();
        let usage = usage.unwrap_or(Usage {
            keys: held.map(|held| held.keys),
            bytes: held.map(|held| held.bytes),
            requests: Some(admitted),
        });
        match usage.requests {
            Some(total) => window.push(Reading {
                at: Instant::now(),
                total,
                slots: shared.guard.take_slot_requests(),
                converted: shared.guard.view().converted,
            }),
            None => window = Window::default(),
        }
        let (requests_per_second, hot_ranges) = window.rates();
        let hottest = hot_ranges
            .first()
            .map_or(0.0, |hot| hot.requests_per_second);
        shared.telemetry.sample.send_replace(Sample {
            load: v1::Load {
                keys: usage.keys,
                bytes: usage.bytes,
                requests_per_second,
                hot_ranges,
                foreign_keys: foreign_keys.unwrap_or(0),
                foreign_keys_unknown: foreign_keys.is_none(),
                ..v1::Load::default()
            },
            requests: usage.requests,
            stale_requests: uses_guard.then_some(stale),
            hottest_rate: uses_guard.then_some(hottest),
        });
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            () = sleep(INTERVAL) => {}
        }
    }
}

struct Reading {
    at: Instant,
    total: u64,
    /// Requests since the previous reading.
    slots: Vec<(Slot, u64)>,
    /// The epoch in which the slots were last renumbered.
    converted: Epoch,
}

/// Recent readings. The oldest is only the baseline.
#[derive(Default)]
struct Window(VecDeque<Reading>);

impl Window {
    fn push(&mut self, mut reading: Reading) {
        if let Some(last) = self.0.back()
            && (reading.total < last.total || reading.converted != last.converted)
        {
            self.0.clear();
        }
        if self.0.len() > INTERVALS {
            self.0.pop_front();
        }
        reading.slots = busiest(reading.slots, TRACKED_SLOTS);
        self.0.push_back(reading);
    }

    /// Requests per second in total, and for the busiest slots. Needs two readings.
    fn rates(&self) -> (Option<f64>, Vec<v1::HotRange>) {
        let ends = self.0.front().zip(self.0.back());
        let Some((first, last)) = ends.filter(|(first, last)| first.at < last.at) else {
            return (None, Vec::new());
        };
        let rate = |count: u64| count as f64 / (last.at - first.at).as_secs_f64();
        let mut sums = BTreeMap::<Slot, u64>::new();
        for (slot, count) in self.0.iter().skip(1).flat_map(|reading| &reading.slots) {
            *sums.entry(*slot).or_default() += count;
        }
        let hot = busiest(Vec::from_iter(sums), REPORTED_SLOTS)
            .into_iter()
            .map(|(slot, count)| v1::HotRange {
                slot: slot.0,
                requests_per_second: rate(count),
            });
        (Some(rate(last.total - first.total)), hot.collect())
    }
}

fn busiest(mut slots: Vec<(Slot, u64)>, limit: usize) -> Vec<(Slot, u64)> {
    slots.sort_by_key(|(_, count)| Reverse(*count));
    slots.truncate(limit);
    slots.shrink_to_fit();
    slots
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(window: &mut Window, total: u64, slots: &[(Slot, u64)], converted: u64) {
        let at = window
            .0
            .back()
            .map_or_else(Instant::now, |last| last.at + INTERVAL);
        window.push(Reading {
            at,
            total,
            slots: slots.to_vec(),
            converted: Epoch(converted),
        });
    }

    #[test]
    fn the_busiest_slot_is_reported_first_and_dropped_once_idle() {
        let mut slots = Vec::from_iter((0..1_000).map(|slot| (Slot(slot), 1)));
        slots.push((Slot(1_000), 500));
        let mut window = Window::default();
        for total in [0, 1_500, 3_000] {
            push(&mut window, total, &slots, 0);
        }
        let (rate, hot) = window.rates();
        assert_eq!((rate, hot.len()), (Some(750.0), REPORTED_SLOTS));
        assert_eq!((hot[0].slot, hot[0].requests_per_second), (1_000, 250.0));
        for _ in 0..INTERVALS {
            push(&mut window, 3_000, &[], 0);
        }
        assert_eq!(window.rates(), (Some(0.0), Vec::new()));
    }

    #[test]
    fn request_rates_are_measured_afresh_after_a_counter_reset_or_a_repartition() {
        for (total, converted) in [(10, 0), (200, 7)] {
            let mut window = Window::default();
            push(&mut window, 0, &[], 0);
            push(&mut window, 100, &[(Slot(3), 100)], 0);
            push(&mut window, total, &[(Slot(3), 10)], converted);
            assert_eq!(window.rates(), (None, Vec::new()));
            push(&mut window, total + 8, &[], converted);
            assert_eq!(window.rates(), (Some(4.0), Vec::new()));
        }
    }
}
