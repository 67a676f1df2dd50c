//! Sizes and times the batches of an exclusive ring, so that a slot's pause does not grow with the data.

use std::collections::BTreeMap;

use annulus_ring::{NodeId, Slot, TransitionId};

use crate::{
    model::{HandoverBatch, MAX_SEALED, RingState},
    reports::{
        batches::{BATCH_RETRY_DELAY_MS, SEAL_BUDGET_MS},
        retries::{FIRST_HOLD_MS, Retries, next_hold_ms},
    },
};

/// The slots of an owner's first batch.
const FIRST_SLOTS: usize = 4;
/// By what factor a batch may exceed the previous one.
const MAX_GROWTH: usize = 8;
/// How long a catch-up should take beyond the quickest one, in ms.
const CATCH_UP_MS: u64 = 50;
/// After a stopping member has drained for this long, its catch-ups may take longer and longer, in ms. A longer
/// pause is better than losing the state when its grace period ends.
const HURRY_AFTER_MS: u64 = 5_000;
/// The most that they may take in addition, in ms.
const MAX_HURRY_MS: u64 = 750;
/// The most time that counts as the fixed cost of a catch-up, in ms.
const MAX_OVERHEAD_MS: u64 = 200;
/// The longest hold of a slot that has not been busy, in ms. It is below the time for which requests wait.
const MAX_COMMON_HOLD_MS: u64 = 8_000;
/// The longest timeout, in ms. It exceeds the default timeout of a hook.
const MAX_BUDGET_MS: u64 = 64_000;

/// What this leader has learned about each owner's batches in the running transition.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pace {
    of: TransitionId,
    owners: BTreeMap<NodeId, Limits>,
    pub retries: Retries,
}

/// The limits of an owner's next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub slots: usize,
    budget_ms: u64,
    /// How long its release may wait for requests, unless a slot needs longer.
    hold_ms: u64,
    pub not_before_ms: u64,
    /// How long to wait after the next failure.
    delay_ms: u64,
    /// The quickest catch-up so far. Smaller batches cannot save this time, which is mostly latency.
    overhead_ms: u64,
    /// The batches that have failed since the last one that succeeded.
    failures: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            slots: FIRST_SLOTS,
            budget_ms: SEAL_BUDGET_MS,
            hold_ms: FIRST_HOLD_MS,
            not_before_ms: 0,
            delay_ms: BATCH_RETRY_DELAY_MS,
            overhead_ms: MAX_OVERHEAD_MS,
            failures: 0,
        }
    }
}

impl Pace {
    pub(crate) fn see(&mut self, ring: &RingState) {
        if std::mem::replace(&mut self.of, ring.last_transition) != ring.last_transition {
            self.owners.clear();
            self.retries = Retries::default();
        }
    }

    pub(crate) fn of(&self, owner: &NodeId) -> Limits {
        self.owners.get(owner).copied().unwrap_or_default()
    }

    /// How long a batch's release may wait for requests, in ms.
    pub(crate) fn hold_ms(&self, batch: &HandoverBatch) -> u64 {
        self.of(&batch.owner)
            .hold_ms
            .max(self.retries.hold_ms(batch))
    }

    /// How long a batch may run before it is aborted, in ms.
    pub(crate) fn budget_ms(&self, batch: &HandoverBatch) -> u64 {
        self.of(&batch.owner).budget_ms + self.hold_ms(batch) - FIRST_HOLD_MS
    }

    /// The most batches of one owner that have failed in a row.
    pub(crate) fn failures(&self) -> u32 {
        self.owners
            .values()
            .map(|limits| limits.failures)
            .max()
            .unwrap_or(0)
    }

    /// Scales the next batch by how long this one's catch-up took. `stopping_ms` is how long
    /// the owner has been stopping.
    pub(crate) fn succeeded(&mut self, batch: &HandoverBatch, took_ms: u64, stopping_ms: u64) {
        let slots = batch.slots.len();
        let overhead_ms = self.of(&batch.owner).overhead_ms.min(took_ms);
        let hurry_ms = (stopping_ms.saturating_sub(HURRY_AFTER_MS) / 8).min(MAX_HURRY_MS);
        let goal_ms = overhead_ms + CATCH_UP_MS + hurry_ms;
        let fitting = (slots as u64 * goal_ms).div_ceil(took_ms.max(1)) as usize;
        let next = if took_ms <= goal_ms {
            fitting.min(MAX_GROWTH * slots)
        } else if took_ms <= 2 * goal_ms {
            // A busy machine varies this much at any size.
            slots
        } else {
            fitting.min(slots / 2)
        };
        // The last batch of a pair is short, which says nothing against the size.
        let known = self.of(&batch.owner).slots;
        let next = if took_ms <= goal_ms {
            next.max(known.min(fitting))
        } else {
            next
        };
        let limits = Limits {
            slots: next.clamp(1, MAX_SEALED),
            overhead_ms,
            hold_ms: self.of(&batch.owner).hold_ms,
            budget_ms: took_ms
                .saturating_mul(2)
                .clamp(SEAL_BUDGET_MS, MAX_BUDGET_MS),
            ..Limits::default()
        };
        self.owners.insert(batch.owner.clone(), limits);
        self.retries.succeeded(batch);
    }

    /// Postpones the slots that kept the owner from releasing a batch: those that are `busy`, or any of them if
    /// it named none. Its other slots go on at full pace.
    pub(crate) fn unreleased(
        &mut self,
        batch: &HandoverBatch,
        busy: &[Slot],
        grace_ms: u64,
        paused_ms: u64,
        now_ms: u64,
    ) {
        let is_first_try = self.retries.hold_ms(batch) == FIRST_HOLD_MS;
        let limits = self.owners.entry(batch.owner.clone()).or_default();
        limits.failures += 1;
        // All its slots are then likely to need longer, as when each has a task that first finishes a job.
        if is_first_try && busy.len() > (batch.slots.len() / 4).max(1) {
            let hold_ms = next_hold_ms(limits.hold_ms, paused_ms, grace_ms);
            limits.hold_ms = hold_ms.min(MAX_COMMON_HOLD_MS);
        }
        match busy {
            [] => self.retries.unanswered(batch, paused_ms, now_ms),
            _ => self.retries.busy(busy, paused_ms, grace_ms, now_ms),
        }
    }

    /// Shrinks and delays the next batch. A single slot that `timed_out` gets twice the time instead, or
    /// it could never move. The delay is at least as long as the pause, so the slot still serves.
    pub(crate) fn failed(&mut self, batch: &HandoverBatch, timed_out: bool, now_ms: u64) {
        self.retries.split(batch);
        let limits = self.owners.entry(batch.owner.clone()).or_default();
        let mut delay_ms = limits.delay_ms;
        if timed_out && batch.slots.len() == 1 {
            delay_ms = delay_ms.max(limits.budget_ms);
            limits.budget_ms = (2 * limits.budget_ms).min(MAX_BUDGET_MS);
        }
        limits.slots = (batch.slots.len() / 8).max(1);
        limits.failures += 1;
        limits.not_before_ms = now_ms + delay_ms;
        limits.delay_ms = (2 * limits.delay_ms).min(8 * BATCH_RETRY_DELAY_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::BatchId;

    fn next_batch(pace: &Pace) -> HandoverBatch {
        let owner = NodeId::new("a").unwrap();
        HandoverBatch {
            id: BatchId(1),
            slots: (0..).map(Slot).take(pace.of(&owner).slots).collect(),
            owner,
            successor: NodeId::new("b").unwrap(),
            intent: None,
        }
    }

    #[test]
    fn batches_of_a_member_grow_as_its_grace_period_runs_out() {
        let sizes = [0, 5_000, 9_000, 60_000].map(|stopping_ms| {
            let mut pace = Pace::default();
            for _ in 0..20 {
                let batch = next_batch(&pace);
                pace.succeeded(&batch, batch.slots.len() as u64, stopping_ms);
            }
            next_batch(&pace).slots.len()
        });
        assert_eq!(sizes, [54, 54, 554, 804]);
    }

    #[test]
    fn batches_shrink_as_slots_grow_but_not_as_latency_does() {
        for (latency_ms, slot_us, expected) in [
            (0, 10, 1_024),
            (0, 100, 512),
            (150, 10, 1_024),
            (0, 1_000, 54),
            (0, 10_000, 9),
            (0, 1_000_000, 1),
        ] {
            let mut pace = Pace::default();
            for _ in 0..20 {
                let batch = next_batch(&pace);
                pace.succeeded(
                    &batch,
                    latency_ms + batch.slots.len() as u64 * slot_us / 1_000,
                    0,
                );
            }
            assert_eq!(
                next_batch(&pace).slots.len(),
                expected,
                "{slot_us} us per slot"
            );
        }
    }

    #[test]
    fn all_slots_of_an_owner_get_a_longer_hold_only_if_many_are_busy() {
        for (busy, grace_ms, expected_ms) in [(1, 0, 1_000), (2, 0, 2_000), (2, 60_000, 8_000)] {
            let mut pace = Pace::default();
            let mut batch = next_batch(&pace);
            pace.unreleased(&batch, &batch.slots[..busy], grace_ms, 1_000, 0);
            batch.slots = vec![Slot(9)];
            pace.succeeded(&batch, 1, 0);
            assert_eq!(pace.hold_ms(&batch), expected_ms);
        }
    }

    #[test]
    fn only_a_single_slot_that_times_out_gets_more_time() {
        let mut pace = Pace::default();
        let mut seen = Vec::new();
        for timed_out in [true, true, false, true] {
            let batch = next_batch(&pace);
            pace.failed(&batch, timed_out, 0);
            let limits = pace.of(&batch.owner);
            seen.push((limits.slots, limits.budget_ms, limits.not_before_ms));
        }
        let expected = [
            (1, 2_000, 1_000),
            (1, 4_000, 2_000),
            (1, 4_000, 4_000),
            (1, 8_000, 8_000),
        ];
        assert_eq!(seen, expected);
    }
}
