//! Turns a service's load reports into the agent's samples.
//!
//! Reports arrive about twice a second, so one sample may contain three and the next four. Each sample is
//! therefore scaled from the time that its reports cover to its own length.

use std::{collections::BTreeMap, time::Duration};

use annulus_agent::SlotLoad;
use annulus_ring::Slot;
use parking_lot::Mutex;

use crate::{SlotRates, protocol::Load};

/// Keeps every sum finite.
const MAX_RATE: f64 = 1e15;

/// The reports of one source since the last sample. Times are on the clock of leases.
#[derive(Debug, Default)]
pub(crate) struct Meter(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the last response arrived, if it had a report.
    reported: Option<Duration>,
    sampled: Option<Duration>,
    sums: Sums,
}

#[derive(Debug, Default)]
struct Sums {
    covered: Duration,
    slots: BTreeMap<Slot, f64>,
    rest: f64,
    requests: f64,
    busy_ms: f64,
}

impl Sums {
    fn add(&mut self, slot: Slot, cost: f64, slot_count: usize) {
        if slot.index() < slot_count {
            *self.slots.entry(slot).or_default() += cost;
        } else {
            self.rest += cost;
        }
    }
}

impl State {
    /// The time that a report covers. It is unknown for the first one after a gap, which is then left out.
    fn cover(&mut self, has_report: bool, now: Duration) -> Option<Duration> {
        let previous = std::mem::replace(&mut self.reported, has_report.then_some(now));
        let covered = self.reported?.saturating_sub(previous?);
        self.sums.covered += covered;
        Some(covered)
    }
}

impl Meter {
    /// Records the outcome of a `lease` hook.
    pub fn add_counts(&self, load: Option<&Load>, slot_count: usize, now: Duration) {
        let mut state = self.0.lock();
        let (Some(_), Some(load)) = (state.cover(load.is_some(), now), load) else {
            return;
        };
        let sums = &mut state.sums;
        for (slot, cost) in load.slots.iter().zip(&load.costs) {
            sums.add(*slot, *cost as f64, slot_count);
        }
        sums.rest += load.rest as f64;
        sums.requests += load.requests as f64;
        sums.busy_ms += load.busy_ms as f64;
    }

    /// Records the outcome of a health check.
    pub fn add_rates(&self, rates: Option<&SlotRates>, slot_count: usize, now: Duration) {
        let mut state = self.0.lock();
        let (Some(covered), Some(rates)) = (state.cover(rates.is_some(), now), rates) else {
            return;
        };
        let count = |rate: f64| {
            if rate > 0.0 {
                rate.min(MAX_RATE) * covered.as_secs_f64()
            } else {
                0.0
            }
        };
        let sums = &mut state.sums;
        for (slot, rate) in &rates.slots {
            sums.add(*slot, count(*rate), slot_count);
            sums.requests += count(*rate);
        }
        sums.rest += count(rates.rest);
        sums.requests += count(rates.rest);
    }

    /// The load since the previous call, or `None` if no report has arrived.
    pub fn take(&self, now: Duration) -> Option<SlotLoad> {
        let mut state = self.0.lock();
        let sums = std::mem::take(&mut state.sums);
        let previous = state.sampled.replace(now);
        if sums.covered.is_zero() {
            return None;
        }
        let window = previous.map_or(sums.covered, |at| now.saturating_sub(at));
        let scale = window.as_secs_f64() / sums.covered.as_secs_f64();
        // Each fraction is carried to the next slot, so that many small costs keep their total.
        let mut carry = 0.5_f64;
        let mut round = |cost: f64| {
            let exact = cost * scale + carry;
            carry = exact.fract();
            exact as u64
        };
        let mut load = SlotLoad::new();
        for (slot, cost) in sums.slots {
            match round(cost) {
                0 => {}
                cost => load.add(slot, cost),
            }
        }
        load.add_rest(round(sums.rest));
        let busy = Duration::from_micros((sums.busy_ms * scale * 1e3).round() as u64);
        load.add_requests((sums.requests * scale).round() as u64, busy);
        Some(load)
    }
}

#[cfg(test)]
mod tests {
    use annulus_agent::{cache::CacheStore, exclusive::now};
    use serde_json::json;

    use super::*;
    use crate::{protocol::Reply, shared::Shared};

    const SLOTS: usize = 128;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn counts() -> Load {
        let mut load = Load::default();
        load.slots = vec![Slot(7), Slot(u32::MAX)];
        load.costs = vec![30, 2];
        load.rest = 3;
        load.requests = 10;
        load.busy_ms = 1;
        load
    }

    fn sample(slots: &[(u32, u64)], rest: u64, requests: u64, busy_ms: u64) -> Option<SlotLoad> {
        let mut load = SlotLoad::new();
        for (slot, cost) in slots {
            load.add(Slot(*slot), *cost);
        }
        load.add_rest(rest);
        load.add_requests(requests, ms(busy_ms));
        Some(load)
    }

    #[test]
    fn steady_load_gives_equal_samples_however_many_reports_each_contains() {
        let meter = Meter::default();
        meter.add_counts(Some(&counts()), SLOTS, ms(0));
        assert_eq!(meter.take(ms(0)), None);
        for (reports, end) in [(1..=3, 2_000), (4..=8, 4_000)] {
            for report in reports {
                meter.add_counts(Some(&counts()), SLOTS, ms(500 * report));
            }
            assert_eq!(meter.take(ms(end)), sample(&[(7, 120)], 20, 40, 4));
        }
        assert_eq!(meter.take(ms(6_000)), None);
    }

    #[test]
    fn the_backlog_after_a_failed_call_is_left_out() {
        let meter = Meter::default();
        meter.add_counts(Some(&counts()), SLOTS, ms(0));
        meter.add_counts(None, SLOTS, ms(500));
        meter.add_counts(Some(&counts()), SLOTS, ms(1_000));
        meter.add_counts(Some(&counts()), SLOTS, ms(1_500));
        assert_eq!(meter.take(ms(1_500)), sample(&[(7, 30)], 5, 10, 1));
    }

    #[test]
    fn small_rates_keep_their_total_and_invalid_ones_count_as_zero() {
        let slots = [0.25, 0.25, f64::NAN, -1.0, 60.0];
        let rates = SlotRates::new((0..).map(Slot).zip(slots).collect(), 1.5);
        let meter = Meter::default();
        for at in [0, 2_000] {
            meter.add_rates(Some(&rates), SLOTS, ms(at));
        }
        let expected = sample(&[(0, 1), (4, 120)], 3, 124, 0);
        assert_eq!(meter.take(ms(2_000)), expected);
    }

    #[test]
    fn a_service_that_reports_nothing_is_not_taken_for_idle() {
        let shared = Shared::default();
        assert_eq!(shared.take_slot_load(), Some(SlotLoad::unknown()));
        assert!(!shared.hands_over_state());
        let (start, idle) = (now(), SlotRates::default());
        for at in [start, start + ms(500)] {
            shared.check_load.add_rates(Some(&idle), SLOTS, at);
        }
        assert_eq!(shared.take_slot_load(), sample(&[], 0, 0, 0));
    }

    #[test]
    fn a_malformed_load_leaves_the_rest_of_the_reply_intact() {
        let decode = |load: serde_json::Value| {
            let reply = json!({"load": load, "now_ms": 5});
            let reply: Reply = serde_json::from_str(&reply.to_string()).unwrap();
            assert_eq!(reply.now_ms, Some(5));
            reply.load
        };
        assert_eq!(decode(json!(counts())), Some(counts()));
        for load in [
            json!(null),
            json!("busy"),
            json!([]),
            json!({}),
            json!({"slots": [1], "costs": [], "requests": 1}),
            json!({"slots": [1], "costs": [-1], "requests": 1}),
            json!({"slots": ["1"], "costs": [1.5], "requests": 1}),
        ] {
            assert_eq!(decode(load), None);
        }
    }
}
