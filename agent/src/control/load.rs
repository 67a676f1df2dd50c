//! Samples the node's size and request counts, and turns the counts into rates.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Epoch, Slot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    context::{Shared, telemetry::Sample},
    control::slot_load::{Sampler, encode_sizes, numbering},
    guard::meter::Metered,
    store::{SlotLoad, Usage},
    types::simulated,
};

const INTERVAL: Duration = Duration::from_secs(2);
/// The pause before a failed count of foreign keys is repeated.
const RECOUNT_DELAY: Duration = Duration::from_millis(250);
/// Rates are averaged over this many intervals.
const INTERVALS: usize = 5;
/// Slots kept per interval. The rate of a slot that is not always among them is a lower bound.
const TRACKED_SLOTS: usize = 64;
const REPORTED_SLOTS: usize = 8;

/// Runs until the agent stops.
pub(crate) async fn sample(shared: Arc<Shared>) {
    let mut requests = Requests::default();
    let mut sampler = Sampler::default();
    loop {
        let store = shared.store.inner();
        let is_member = shared.guard.view().own.is_some();
        let samples_sizes = is_member && shared.directive.borrow().samples_sizes;
        let measure = move || {
            let foreign_keys = match is_member {
                true => Some(0),
                false => store.foreign_keys().ok(),
            };
            let usage = store.usage();
            let sizes = samples_sizes.then(|| store.sample_sizes()).flatten();
            (usage, store.held(), foreign_keys, sizes)
        };
        let (usage, held, foreign_keys, sizes) =
            simulated::blocking(measure).await.unwrap_or_default();
        let uses_guard = usage.is_none();
        let (admitted, stale) = shared.guard.request_totals();
        let before = numbering(&shared.guard.view());
        let metered = shared.guard.take_metered();
        let mut measured = shared.store.inner().take_slot_load();
        let view = shared.guard.view();
        if let Some(measured) = &mut measured {
            measured.limit_to(view.slot_count());
        }
        let (total, load) = requests.record(Counts {
            usage,
            measured,
            metered,
            admitted,
            converted: view.converted,
        });
        let is_immovable = !shared.store.inner().hands_over_state();
        let mut unsent = sampler.end_window(load, before, numbering(&view), is_immovable);
        let memory_room_bytes = usage.and_then(|usage| usage.memory_room_bytes);
        unsent.load.sizes = sizes.map(|sizes| encode_sizes(sizes.ok(), memory_room_bytes));
        shared.telemetry.unsent.send_replace(Some(unsent));

        let (keys, bytes) = match usage {
            Some(usage) => (usage.keys, usage.bytes),
            None => (held.map(|held| held.keys), held.map(|held| held.bytes)),
        };
        let (requests_per_second, hot_ranges) = requests.window.rates();
        let hottest = hot_ranges
            .first()
            .map_or(0.0, |hot| hot.requests_per_second);
        shared.telemetry.sample.send_replace(Sample {
            load: v1::Load {
                keys,
                bytes,
                requests_per_second,
                hot_ranges,
                foreign_keys: foreign_keys.unwrap_or(0),
                foreign_keys_unknown: foreign_keys.is_none(),
                unserved_keys: usage.map_or(0, |usage| usage.unserved_keys),
                memory_room_bytes,
                doubling_empties_store: !shared.store.inner().follows_doubling(),
                ..v1::Load::default()
            },
            requests: total,
            stale_requests: uses_guard.then_some(stale),
            hottest_rate: uses_guard.then_some(hottest),
        });
        let next = Instant::now() + INTERVAL;
        let pause = async {
            if foreign_keys.is_none() {
                recount(&shared, next).await;
            }
            sleep_until(next).await;
        };
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            () = pause => {}
        }
    }
}

/// Counts the foreign keys until that succeeds or `deadline` passes. A store is often not ready for the
/// agent's first sample, and the leader holds the node's join back only briefly.
async fn recount(shared: &Shared, deadline: Instant) {
    loop {
        sleep(RECOUNT_DELAY).await;
        let store = shared.store.inner();
        if let Ok(Ok(keys)) = simulated::blocking(move || store.foreign_keys()).await {
            shared.telemetry.sample.send_modify(|sample| {
                sample.load.foreign_keys = keys;
                sample.load.foreign_keys_unknown = false;
            });
            return;
        }
        if Instant::now() + RECOUNT_DELAY >= deadline {
            return;
        }
    }
}

/// What the store and the guard counted in one interval.
#[derive(Default)]
struct Counts {
    usage: Option<Usage>,
    measured: Option<SlotLoad>,
    metered: Metered,
    /// The guard's running total.
    admitted: u64,
    converted: Epoch,
}

/// Where a running total of requests comes from. Only totals from one source can be subtracted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Usage,
    SlotLoad,
    Guard,
}

/// Chooses between the store's and the guard's counts, and keeps the recent ones.
#[derive(Default)]
struct Requests {
    window: Window,
    /// The previous running total.
    last: Option<(Source, u64)>,
    /// The requests in all loads that the store measured.
    measured: u64,
}

impl Requests {
    /// Returns the running total of requests, if it is known, and the interval's load for the balancer.
    fn record(&mut self, counts: Counts) -> (Option<u64>, SlotLoad) {
        let reported = counts.usage.and_then(|usage| usage.requests);
        let reported = reported.map(|total| (Source::Usage, total));
        let (counted, slots, load) = match counts.measured {
            Some(load) => {
                let (requests, slots) = load.request_counts();
                self.measured = self.measured.saturating_add(requests);
                let is_counted = requests > 0 || !load.is_unknown;
                let counted = is_counted.then_some((Source::SlotLoad, self.measured));
                (counted, slots, load)
            }
            None => {
                let Metered { mut load, admitted } = counts.metered;
                let uses_guard = counts.usage.is_none();
                // If clients bypass the guard, only the store's total can show that the node is idle.
                let is_idle = reported.is_some() && reported == self.last;
                load.is_unknown = !uses_guard && counts.admitted == 0 && !is_idle;
                let counted = uses_guard.then_some((Source::Guard, counts.admitted));
                (counted, admitted, load)
            }
        };
        let current = reported.or(counted);
        if current.map(|(source, _)| source) != self.last.map(|(source, _)| source) {
            self.window = Window::default();
        }
        self.last = current;
        let total = current.map(|(_, total)| total);
        if let Some(total) = total {
            self.window.push(Reading {
                at: Instant::now(),
                total,
                slots,
                converted: counts.converted,
            });
        }
        (total, load)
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
            let sum = sums.entry(*slot).or_default();
            *sum = sum.saturating_add(*count);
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

    /// An interval of a store whose clients bypass the guard.
    fn bypassing(total: Option<u64>, measured: Option<SlotLoad>) -> Counts {
        Counts {
            usage: Some(Usage::new(None, None, total)),
            measured,
            ..Counts::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn load_that_a_store_measures_gives_hot_ranges_and_a_missing_request_rate() {
        let mut load = SlotLoad::new();
        load.add(Slot(5), 30);
        load.add_rest(10);
        let mut requests = Requests::default();
        for (total, expected) in [
            (None, None),
            (None, Some(20.0)),
            // The store's own total takes over, without a jump in the rate.
            (Some(9_000), None),
            (Some(9_100), Some(50.0)),
        ] {
            tokio::time::advance(INTERVAL).await;
            let (_, sent) = requests.record(bypassing(total, Some(load.clone())));
            assert_eq!(sent, load);
            let (rate, hot) = requests.window.rates();
            assert_eq!(rate, expected);
            let hottest = hot.first().map(|hot| (hot.slot, hot.requests_per_second));
            assert_eq!(hottest, expected.map(|_| (5, 15.0)));
        }
        let (total, _) = requests.record(bypassing(None, Some(SlotLoad::unknown())));
        assert_eq!((total, requests.window.rates()), (None, (None, Vec::new())));
    }

    #[test]
    fn traffic_that_bypasses_the_guard_is_not_taken_for_idleness() {
        let mut requests = Requests::default();
        for (total, is_unknown) in [
            (None, true),
            (Some(5), true),
            (Some(5), false),
            (Some(6), true),
        ] {
            let (_, load) = requests.record(bypassing(total, None));
            assert_eq!(load.is_unknown, is_unknown, "{total:?}");
        }
        let idle = requests.record(Counts::default());
        assert_eq!(idle, (Some(0), SlotLoad::new()));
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
