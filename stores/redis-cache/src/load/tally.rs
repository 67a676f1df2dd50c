//! A client's requests to one server since its last report.

use std::{
    fmt::Write as _,
    time::{Duration, Instant},
};

use annulus_ring::Slot;

const INTERVAL: Duration = Duration::from_secs(1);
/// A report is due early at this many keys, which bounds its size.
const MAX_KEYS: usize = 500;

#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// From the oldest request, so that the agent drops slots that were renumbered since.
    header: String,
    calls: usize,
    fixed: usize,
    slots: Vec<Slot>,
    reported: Option<Instant>,
}

impl Tally {
    /// Counts calls that are about to be sent, and returns a report if one is due. `keys` has the slot of
    /// each key whose request follows ownership, and `None` for the others.
    pub(crate) fn count(
        &mut self,
        header: impl FnOnce() -> String,
        calls: usize,
        keys: impl Iterator<Item = Option<Slot>>,
    ) -> Option<String> {
        self.count_at(Instant::now(), header, calls, keys)
    }

    /// As [`Self::count`], for a caller that has read the clock.
    pub(crate) fn count_at(
        &mut self,
        now: Instant,
        header: impl FnOnce() -> String,
        calls: usize,
        keys: impl Iterator<Item = Option<Slot>>,
    ) -> Option<String> {
        if self.calls == 0 && self.fixed == 0 && self.slots.is_empty() {
            self.header = header();
        }
        self.calls += calls;
        for key in keys {
            match key {
                Some(slot) => self.slots.push(slot),
                None => self.fixed += 1,
            }
        }
        let is_recent = self
            .reported
            .is_some_and(|at| now.saturating_duration_since(at) < INTERVAL);
        if is_recent && self.fixed + self.slots.len() < MAX_KEYS {
            return None;
        }
        let mut report = format!("{} {} {}", self.header, self.calls, self.fixed);
        for slot in self.slots.drain(..) {
            // Writing to a string cannot fail.
            let _ = write!(report, " {}", slot.0);
        }
        (self.calls, self.fixed, self.reported) = (0, 0, Some(now));
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_due_at_first_use_after_a_second_and_at_500_keys() {
        // An hour ahead, so that no interval ends by itself.
        let never = Some(Instant::now() + Duration::from_secs(3_600));
        let count = |tally: &mut Tally, header: &str, keys: &[Option<Slot>]| {
            tally.count(|| header.to_owned(), 1, keys.iter().copied())
        };
        let mut tally = Tally::default();
        assert_eq!(count(&mut tally, "a", &[Some(Slot(7))]).unwrap(), "a 1 0 7");

        tally.reported = never;
        assert_eq!(count(&mut tally, "b", &[Some(Slot(3)), None]), None);
        tally.reported = Instant::now().checked_sub(INTERVAL);
        let report = count(&mut tally, "c", &[Some(Slot(3))]);
        assert_eq!(report.unwrap(), "b 2 1 3 3");

        tally.reported = never;
        assert_eq!(count(&mut tally, "d", &[None; MAX_KEYS - 1]), None);
        assert_eq!(count(&mut tally, "d", &[None]).unwrap(), "d 2 500");
    }
}
