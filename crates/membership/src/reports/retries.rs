//! The slots of an exclusive ring whose batches have failed. They go after the others, and only with slots
//! that have failed as often, so that a slot that cannot move holds up only itself.

use std::collections::BTreeMap;

use annulus_ring::Slot;

use crate::{
    model::{HandoverBatch, MAX_SEALED},
    reports::batches::BATCH_RETRY_DELAY_MS,
};

/// How long a slot's first release may wait for its requests, in ms.
pub(super) const FIRST_HOLD_MS: u64 = 1_000;
/// The longest such wait, in ms. It is below the default timeout of a hook.
const MAX_HOLD_MS: u64 = 55_000;
/// A batch that fails without naming its busy slots is retried in this many parts.
const PARTS: usize = 4;

/// The hold after one of `hold_ms` has ended with busy slots, `paused_ms` after its batch began. The service
/// closes requests after `grace_ms`, unless that is 0.
pub(super) fn next_hold_ms(hold_ms: u64, paused_ms: u64, grace_ms: u64) -> u64 {
    // A service that refuses at once has a request that no longer wait would end.
    let doubled_ms = if paused_ms >= hold_ms {
        2 * hold_ms
    } else {
        hold_ms
    };
    doubled_ms
        .max(grace_ms.saturating_add(FIRST_HOLD_MS))
        .min(MAX_HOLD_MS)
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Retries(BTreeMap<Slot, Retry>);

#[derive(Clone, Copy, Debug)]
struct Retry {
    failures: u32,
    /// The most slots in its next batch.
    limit: usize,
    hold_ms: u64,
    not_before_ms: u64,
    /// When it was first known to have a request that outlasts a release.
    busy_since_ms: Option<u64>,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            failures: 0,
            limit: MAX_SEALED,
            hold_ms: FIRST_HOLD_MS,
            not_before_ms: 0,
            busy_since_ms: None,
        }
    }
}

impl Retry {
    /// The slot then serves for at least as long as it was paused.
    fn note_busy(&mut self, paused_ms: u64, grace_ms: u64, now_ms: u64) {
        self.hold_ms = next_hold_ms(self.hold_ms, paused_ms, grace_ms);
        let delay_ms = BATCH_RETRY_DELAY_MS << self.failures.saturating_sub(1).min(3);
        self.not_before_ms = now_ms + delay_ms.max(paused_ms);
        self.busy_since_ms.get_or_insert(now_ms);
    }
}

impl Retries {
    fn of(&self, slot: Slot) -> Retry {
        self.0.get(&slot).copied().unwrap_or_default()
    }

    /// Those of `slots` that may form the next batch, and how often they have failed. O(slots).
    pub(crate) fn next(&self, mut slots: Vec<Slot>, now_ms: u64) -> Option<(u32, Vec<Slot>)> {
        let rank = |slot: &Slot| {
            let retry = self.of(*slot);
            (now_ms >= retry.not_before_ms).then_some((retry.failures, retry.limit))
        };
        let first @ (failures, limit) = slots.iter().filter_map(rank).min()?;
        slots.retain(|slot| rank(slot) == Some(first));
        slots.truncate(limit);
        Some((failures, slots))
    }

    /// How long the batch's release may wait for requests, in ms.
    pub(crate) fn hold_ms(&self, batch: &HandoverBatch) -> u64 {
        let holds = batch.slots.iter().map(|slot| self.of(*slot).hold_ms);
        holds.max().unwrap_or(FIRST_HOLD_MS)
    }

    /// The slots that have been busy repeatedly, and since when.
    pub(crate) fn busy_slots(&self) -> impl Iterator<Item = (Slot, u64)> {
        let repeated = self.0.iter().filter(|(_, retry)| retry.failures > 1);
        repeated.filter_map(|(slot, retry)| Some((*slot, retry.busy_since_ms?)))
    }

    pub(super) fn succeeded(&mut self, batch: &HandoverBatch) {
        for slot in &batch.slots {
            self.0.remove(slot);
        }
    }

    /// The service has named the slots that kept it from releasing a batch. They stay together,
    /// so that their waits overlap: the next release names those that are still busy, and the others then move.
    pub(super) fn busy(&mut self, slots: &[Slot], paused_ms: u64, grace_ms: u64, now_ms: u64) {
        for slot in slots {
            let retry = self.0.entry(*slot).or_default();
            retry.failures += 1;
            retry.note_busy(paused_ms, grace_ms, now_ms);
        }
    }

    /// Retries a stopping owner's busy slots soon, however long they were paused.
    pub(crate) fn hurry(&mut self, slots: &[Slot], now_ms: u64) {
        for slot in slots {
            self.0.entry(*slot).or_default().not_before_ms = now_ms + BATCH_RETRY_DELAY_MS;
        }
    }

    /// Any of the batch's slots may have caused its failure.
    pub(super) fn split(&mut self, batch: &HandoverBatch) {
        for slot in &batch.slots {
            let retry = self.0.entry(*slot).or_default();
            retry.failures += 1;
            retry.limit = batch.slots.len().div_ceil(PARTS);
            retry.busy_since_ms = retry.busy_since_ms.filter(|_| batch.slots.len() == 1);
        }
    }

    /// The service has neither released the batch nor named its busy slots.
    pub(super) fn unanswered(&mut self, batch: &HandoverBatch, paused_ms: u64, now_ms: u64) {
        self.split(batch);
        if let [slot] = batch.slots[..] {
            self.0
                .entry(slot)
                .or_default()
                .note_busy(paused_ms, 0, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(numbers: &[u32]) -> Vec<Slot> {
        numbers.iter().copied().map(Slot).collect()
    }

    #[test]
    fn busy_slots_go_last_and_get_a_longer_hold_if_that_may_help() {
        for (grace_ms, hold_ms) in [(0, 2_000), (5_000, 6_000)] {
            let mut retries = Retries::default();
            retries.busy(&slots(&[1, 2]), 1_000, grace_ms, 0);
            let next = |retries: &Retries, left, now_ms| retries.next(slots(left), now_ms);
            assert_eq!(next(&retries, &[1, 2, 3], 9_000), Some((0, slots(&[3]))));
            assert_eq!(next(&retries, &[1, 2], 999), None);
            assert_eq!(next(&retries, &[1, 2], 1_000), Some((1, slots(&[1, 2]))));
            assert_eq!(retries.of(Slot(1)).hold_ms, hold_ms);
            assert_eq!(retries.busy_slots().count(), 0);

            retries.busy(&slots(&[1]), 10, grace_ms, 1_000);
            assert_eq!(next(&retries, &[1, 2], 3_000), Some((1, slots(&[2]))));
            assert_eq!(retries.of(Slot(1)).hold_ms, hold_ms, "refused at once");
            assert_eq!(retries.busy_slots().count(), 1);
        }
    }
}
