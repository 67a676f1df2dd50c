//! The copy rate of a ring's running transition, and how long it has made no progress.

use std::collections::{BTreeMap, VecDeque};

use annulus_membership::{
    BatchId, Reports, RingState,
    external::{MoveId, Task},
};
use annulus_ring::{SessionId, Slot, Step, TransitionId};

const SAMPLE_MS: u64 = 1_000;
const WINDOW_MS: u64 = 10_000;

/// Progress samples of the running transition. Empty while none runs.
#[derive(Debug, Default)]
pub(super) struct Migration {
    copied_bytes: u64,
    /// `(time in ms, copied_bytes)`, oldest first.
    samples: VecDeque<(u64, u64)>,
    checkpoint: Option<Checkpoint>,
    progressed_ms: u64,
    transition: Option<TransitionId>,
    /// On an external ring, the slots of each move whose copy has ended. The state keeps no finished move.
    copied_moves: BTreeMap<MoveId, Vec<Slot>>,
    /// Their size at the last sample.
    moved_bytes: u64,
}

/// The total size of `slots`, in bytes. A slot without an estimate counts as empty.
fn total_size<'a>(slots: impl IntoIterator<Item = &'a Slot>, sizes: &[u64]) -> u64 {
    let known = slots.into_iter().filter_map(|slot| sizes.get(slot.index()));
    known.fold(0, |total, bytes| total.saturating_add(*bytes))
}

/// A summary of a transition's state. It changes when the transition makes progress other than by copying
/// bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Checkpoint {
    session: SessionId,
    step: Step,
    last_batch: BatchId,
    /// Finished copies, computed digests, and the switched slots of an external ring.
    completed: usize,
}

/// What the leader has measured of a running transition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Activity {
    pub(crate) bytes_per_second: u64,
    /// On an external ring, the size of the slots that this leader has seen copied.
    pub(crate) moved_bytes: u64,
    /// The time since the last progress, or since this leader's election if that is later. A soak or
    /// warm-up is not idle time.
    pub(crate) idle_ms: u64,
}

impl Migration {
    pub(super) fn add_copied(&mut self, bytes: u64, now_ms: u64) {
        if bytes > 0 {
            self.copied_bytes = self.copied_bytes.saturating_add(bytes);
            self.progressed_ms = now_ms;
        }
    }

    /// Takes a progress sample by scanning the reported slots, at most once a second.
    pub(super) fn sample(
        &mut self,
        ring: &RingState,
        reports: &Reports,
        ring_time_ms: u64,
        now_ms: u64,
    ) {
        let Some(running) = &ring.transition else {
            *self = Self::default();
            return;
        };
        if self.transition.replace(running.id) != Some(running.id) {
            self.copied_moves.clear();
        }
        let sizes = reports.movers.sizes.slot_bytes(now_ms);
        self.count_moves(ring, sizes);
        if ring.waits_for_timer(ring_time_ms) {
            self.progressed_ms = now_ms;
        }
        self.progressed_ms = self.progressed_ms.max(reports.movers.copy_advanced_ms());
        if self
            .samples
            .back()
            .is_some_and(|(at_ms, _)| now_ms < at_ms + SAMPLE_MS)
        {
            return;
        }
        self.moved_bytes = total_size(self.copied_moves.values().flatten(), sizes);
        let session = running.session();
        let nodes = ring.members.keys().filter_map(|node| reports.node(node));
        let completed = nodes
            .flat_map(|report| report.slots.range((session, Slot(0))..))
            .map(|(_, slot)| {
                usize::from(slot.copied.is_some()) + usize::from(slot.digest.is_some())
            });
        // A move that keeps failing repeats its earlier tasks, which is no progress.
        let moves = ring.external.in_transition();
        let copied =
            moves.filter(|running| running.task != Task::Copy && running.failure.is_none());
        let checkpoint = Checkpoint {
            session,
            step: running.step,
            last_batch: ring.last_batch,
            completed: completed.sum::<usize>() + copied.count() + ring.external.switched as usize,
        };
        self.record(checkpoint, now_ms);
    }

    /// Adds the moves whose copy has just ended to the rate. Movers report no copied bytes, so it uses the slots' sizes.
    fn count_moves(&mut self, ring: &RingState, sizes: &[u64]) {
        for (id, running) in ring.external.running() {
            let is_copied = running.target.is_some()
                && matches!(running.task, Task::CatchUp | Task::Fence | Task::Activate);
            if is_copied && !self.copied_moves.contains_key(id) {
                self.copied_moves.insert(*id, running.slots.clone());
                let bytes = total_size(&running.slots, sizes);
                self.copied_bytes = self.copied_bytes.saturating_add(bytes);
            }
        }
    }

    fn record(&mut self, checkpoint: Checkpoint, now_ms: u64) {
        if self.checkpoint.replace(checkpoint) != Some(checkpoint) {
            self.progressed_ms = now_ms;
        }
        self.samples
            .retain(|(at_ms, _)| at_ms + WINDOW_MS >= now_ms);
        self.samples.push_back((now_ms, self.copied_bytes));
    }

    pub(super) fn activity(&self, now_ms: u64) -> Option<Activity> {
        let (since_ms, before) = *self.samples.front()?;
        let elapsed_ms = now_ms.saturating_sub(since_ms).max(SAMPLE_MS);
        Some(Activity {
            bytes_per_second: (self.copied_bytes - before).saturating_mul(1_000) / elapsed_ms,
            moved_bytes: self.moved_bytes,
            idle_ms: now_ms.saturating_sub(self.progressed_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_decays_and_idle_time_grows_when_copying_stops() {
        let mut checkpoint = Checkpoint {
            session: SessionId(1),
            step: Step::Copying,
            last_batch: BatchId(0),
            completed: 0,
        };
        let mut migration = Migration::default();
        assert_eq!(migration.activity(0), None);
        let mut seen = Vec::new();
        for second in 0..=31 {
            let now_ms = second * 1_000;
            migration.add_copied(if second <= 20 { 500 } else { 0 }, now_ms);
            checkpoint.completed += usize::from(second == 31);
            migration.record(checkpoint, now_ms);
            let activity = migration.activity(now_ms).unwrap();
            seen.push((activity.bytes_per_second, activity.idle_ms));
        }
        assert_eq!(
            [2, 20, 25, 30, 31].map(|second| seen[second]),
            [(500, 0), (500, 0), (250, 5_000), (0, 10_000), (0, 0)]
        );
        assert_eq!(migration.samples.len(), 11);
    }
}
