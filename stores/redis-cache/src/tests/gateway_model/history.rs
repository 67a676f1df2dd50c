//! What reads may return. A write's value is the tick at which it began.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
struct Writes {
    /// When each write was acknowledged.
    acknowledged: BTreeMap<usize, usize>,
    /// From when each value is known to be replaced.
    replaced: BTreeMap<usize, usize>,
    /// A list's elements up to this one may be missing.
    excused: usize,
    /// The writes that delete the key.
    deletions: Vec<usize>,
}

impl Writes {
    /// Records at `now` that `value` follows the writes that were acknowledged before `before`.
    fn replace(&mut self, value: usize, before: usize, now: usize) {
        for (other, acknowledged) in &self.acknowledged {
            if *other != value && *acknowledged < before {
                self.replaced.entry(*other).or_insert(now);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct History {
    keys: BTreeMap<String, Writes>,
}

impl History {
    pub(super) fn acknowledge(&mut self, key: &str, value: usize, now: usize) {
        let writes = self.keys.entry(key.to_owned()).or_default();
        if !key.starts_with("list") {
            writes.replace(value, value, now);
        }
        writes.acknowledged.insert(value, now);
    }

    /// Records that a server has dropped the list `key`, and has said so.
    pub(super) fn excuse(&mut self, key: &str, now: usize) {
        self.keys.entry(key.to_owned()).or_default().excused = now;
    }

    /// Picks an acknowledged element of the list `key`, which may be missing from now on.
    pub(super) fn begin_removal(&mut self, key: &str) -> Option<usize> {
        Some(self.keys.get_mut(key)?.acknowledged.pop_last()?.0)
    }

    pub(super) fn acknowledge_removal(&mut self, key: &str, value: usize, now: usize) {
        self.keys.get_mut(key).unwrap().replaced.insert(value, now);
    }

    pub(super) fn begin_deletion(&mut self, key: &str, now: usize) {
        let writes = self.keys.entry(key.to_owned()).or_default();
        writes.deletions.push(now);
    }

    /// Checks that a key which a read has missed was never written, or may have been deleted last.
    pub(super) fn check_miss(&self, key: &str, began: usize, now: usize) {
        let writes = &self.keys[key];
        let is_written = writes.acknowledged.values().any(|at| *at < began);
        let may_be_last = |deletion| writes.replaced.get(deletion).is_none_or(|at| *at >= began);
        let is_expected = !is_written || writes.deletions.iter().any(may_be_last);
        assert!(is_expected, "tick {now}: {key} is missing");
    }

    /// Checks a read that ran from `began` to `now`.
    pub(super) fn check(&mut self, key: &str, values: &[usize], began: usize, now: usize) {
        let writes = self.keys.entry(key.to_owned()).or_default();
        if key.starts_with("list") {
            let distinct = BTreeSet::from_iter(values);
            assert_eq!(
                distinct.len(),
                values.len(),
                "tick {now}: {key} repeats a command"
            );
            let is_removed =
                |value: &&usize| writes.replaced.get(*value).is_some_and(|at| *at < began);
            let revived = values.iter().find(is_removed);
            assert_eq!(revived, None, "tick {now}: {key} has a removed element");
            let required = writes.acknowledged.range(writes.excused + 1..);
            let mut earlier = required.filter(|(_, at)| **at < began);
            let lost = earlier.find(|(value, _)| !distinct.contains(value));
            assert_eq!(lost, None, "tick {now}: {key} lost an acknowledged command");
        } else if let [value] = *values {
            let is_stale = writes.replaced.get(&value).is_some_and(|at| *at < began);
            assert!(
                !is_stale,
                "tick {now}: {key} returned {value}, which was replaced"
            );
            // Until a write is acknowledged, reads may return either value.
            if writes
                .acknowledged
                .get(&value)
                .is_some_and(|at| *at < began)
            {
                writes.replace(value, began, now);
            }
        }
    }
}
