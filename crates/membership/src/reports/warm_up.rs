//! What a cache's nodes lose during a warm-up, and how often the leader has repeated it.

use std::collections::BTreeSet;

use annulus_ring::{NodeId, SessionId, Step, TransitionId};

use crate::model::{ChangeId, DropCounts, RingState, TransitionState};

/// How often a change's warm-up is repeated. Each repeat copies all of its slots again.
const MAX_REPEATS: usize = 3;

/// What a cache node has failed to move in one session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WarmUpLoss {
    /// The session.
    pub session: SessionId,
    /// Whether the node has lost the entries of its incoming slots, and accepts no more of them. After the
    /// switch, also whether it has lost those of its outgoing slots.
    pub purged: bool,
    /// Entries that the node could not send or store.
    pub skipped_entries: u64,
    /// Those of them whose reason is known.
    pub dropped: DropCounts,
    /// Written entries that its outgoing slots could not store, and that a rollback therefore loses.
    pub rollback_dropped: DropCounts,
}

impl super::Reports {
    /// Records how many keys the node's store holds, from which the leader estimates what a warm-up left behind.
    pub fn set_stored_keys(&mut self, node: &NodeId, keys: u64) {
        self.stored_keys.insert(node.clone(), keys);
    }
}

/// The attempts at warming up the running changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attempts {
    /// The oldest of those changes, and when this leader first saw it copying.
    began: Option<(ChangeId, u64)>,
    repeated: BTreeSet<TransitionId>,
}

impl Attempts {
    pub(crate) fn see(&mut self, ring: &RingState, now_ms: u64) {
        let is_open = |id| {
            ring.changes
                .get(&id)
                .is_some_and(|record| !record.phase.ended())
        };
        if self.began.is_some_and(|(id, _)| !is_open(id)) {
            *self = Self::default();
        }
        let copying = ring
            .transition
            .as_ref()
            .filter(|transition| transition.step >= Step::Copying);
        let first = copying.and_then(|transition| transition.changes.first());
        self.began = self.began.or(first.map(|id| (*id, now_ms)));
    }

    /// Whether the warm-up limit, counted from the first attempt, leaves time for another.
    pub(crate) fn may_repeat(
        &self,
        ring: &RingState,
        transition: &TransitionState,
        now_ms: u64,
    ) -> bool {
        let spent_ms = self.began.map_or(0, |(_, at)| now_ms.saturating_sub(at));
        !transition.changes.is_empty()
            && spent_ms < ring.config.warm_up.limit_ms()
            && (self.repeated.len() < MAX_REPEATS || self.repeated.contains(&transition.id))
    }

    pub(crate) fn note_repeat(&mut self, transition: &TransitionState, now_ms: u64) {
        let first = transition.changes.first();
        self.began = self.began.or(first.map(|id| (*id, now_ms)));
        self.repeated.insert(transition.id);
    }
}
