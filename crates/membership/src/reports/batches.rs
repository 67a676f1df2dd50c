//! The leader's index and timers for running batches. They are kept only in memory, so a new leader
//! restarts the timers.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, NodeId, Slot};

use crate::model::{BatchId, HandoverBatch, RingState};

/// The delay before an owner and successor retry after their batch timed out, in ms.
pub(crate) const BATCH_RETRY_DELAY_MS: u64 = 1_000;
/// How long a planned handover may keep slots sealed before the leader aborts it, in ms.
pub(crate) const SEAL_BUDGET_MS: u64 = 2_000;
/// The failover timeout doubles at most this many times.
const MAX_DOUBLINGS: u32 = 10;
/// The failover timeout returns to its default once the owner has had no batch for this long, in ms.
const BUDGET_RESET_MS: u64 = 10_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Batches {
    /// The last ID and the number of batches. Every start or end changes this pair.
    indexed: (BatchId, usize),
    by_member: BTreeMap<Handle, Vec<BatchId>>,
    slots: BTreeSet<Slot>,
    started_ms: BTreeMap<BatchId, u64>,
    ready_ms: BTreeMap<BatchId, u64>,
    /// The last ID that had been issued when this leader last proposed a commit.
    last_at_commit: BatchId,
    /// By owner, then successor: no new batch for the pair before this time.
    deferred: BTreeMap<NodeId, BTreeMap<NodeId, u64>>,
    /// The owners with a failover that timed out.
    timed_out: BTreeMap<NodeId, Timeouts>,
}

/// One owner's recent failovers that timed out.
#[derive(Clone, Debug, Default)]
struct Timeouts {
    /// How many of them were fetching tails.
    doublings: u32,
    /// When the owner last had a batch.
    last_ms: u64,
    /// The slots whose last attempt, in a batch for their own replica set, got too few seals.
    unsealed: BTreeSet<Slot>,
}

/// The members that take part in a batch: the owner and successor, and in a failover every replica, since
/// each must fence the owner.
pub(crate) fn parties(ring: &RingState, batch: &HandoverBatch) -> BTreeSet<Handle> {
    let pair = [&batch.owner, &batch.successor].into_iter();
    let mut parties: BTreeSet<Handle> = pair.filter_map(|node| ring.handle(node)).collect();
    if batch.intent.is_some() {
        parties.extend(batch.slots.iter().flat_map(|slot| ring.slots.list(*slot)));
    }
    parties
}

impl Batches {
    /// Brings the index up to date. Directives must call this first: a node unseals a batch that
    /// its directive omits.
    pub(crate) fn index(&mut self, ring: &RingState) {
        let current = (ring.last_batch, ring.batches.len());
        if std::mem::replace(&mut self.indexed, current) == current {
            return;
        }
        self.by_member.clear();
        self.slots.clear();
        for batch in ring.batches.values() {
            self.slots.extend(&batch.slots);
            for member in parties(ring, batch) {
                self.by_member.entry(member).or_default().push(batch.id);
            }
        }
        for times in [&mut self.started_ms, &mut self.ready_ms] {
            times.retain(|id, _| ring.batches.contains_key(id));
        }
    }

    /// Starts the timers of new batches.
    pub(crate) fn see(&mut self, ring: &RingState, now_ms: u64) {
        self.index(ring);
        if self.started_ms.len() < ring.batches.len() {
            for id in ring.batches.keys() {
                self.started_ms.entry(*id).or_insert(now_ms);
            }
        }
        self.timed_out.retain(|owner, Timeouts { last_ms, .. }| {
            if ring.batches.values().any(|batch| batch.owner == *owner) {
                *last_ms = now_ms;
            }
            now_ms.saturating_sub(*last_ms) < BUDGET_RESET_MS
        });
        self.deferred.retain(|_, successors| {
            successors.retain(|_, until_ms| now_ms < *until_ms);
            !successors.is_empty()
        });
    }

    /// The batches that a member takes part in, oldest first.
    pub(crate) fn of(&self, member: Handle) -> &[BatchId] {
        self.by_member.get(&member).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.slots.contains(&slot)
    }

    pub(crate) fn age_ms(&self, batch: BatchId, now_ms: u64) -> u64 {
        self.started_ms
            .get(&batch)
            .map_or(0, |started| now_ms.saturating_sub(*started))
    }

    /// Notes that a batch can be committed, and returns when that was first noted.
    pub(crate) fn ready_since(&mut self, batch: BatchId, now_ms: u64) -> u64 {
        *self.ready_ms.entry(batch).or_insert(now_ms)
    }

    pub(crate) fn note_commit(&mut self, ring: &RingState) {
        self.last_at_commit = ring.last_batch;
    }

    /// Whether this leader has proposed a commit since `batch` started.
    pub(crate) fn has_committed_during(&self, batch: BatchId) -> bool {
        batch <= self.last_at_commit
    }

    /// Delays the next batch between the owner and successor of a batch that failed.
    pub(crate) fn defer(&mut self, batch: &HandoverBatch, now_ms: u64) {
        let successors = self.deferred.entry(batch.owner.clone()).or_default();
        successors.insert(batch.successor.clone(), now_ms + BATCH_RETRY_DELAY_MS);
    }

    /// Records that a failover of `owner` timed out. If it was `fetching` tails, its next ones get
    /// twice the time: with a fixed budget, tails that are large or on a slow disk would never be stored.
    pub(crate) fn note_timeout(&mut self, owner: &NodeId, fetching: bool, now_ms: u64) {
        let entry = self.timed_out.entry(owner.clone()).or_default();
        entry.doublings = (entry.doublings + u32::from(fetching)).min(MAX_DOUBLINGS);
        entry.last_ms = now_ms;
    }

    /// Records whether a failover that timed out had enough seals. The owner's first timeout proves nothing
    /// about a single slot, because its batches mix replica sets.
    pub(crate) fn note_seals(&mut self, batch: &HandoverBatch, has_enough: bool) {
        let Some(Timeouts { unsealed, .. }) = self.timed_out.get_mut(&batch.owner) else {
            return;
        };
        for slot in &batch.slots {
            match has_enough {
                true => unsealed.remove(slot),
                false => unsealed.insert(*slot),
            };
        }
    }

    /// Whether the slot's replicas keep failing to seal the term of `owner`, although they seem able to.
    pub(crate) fn is_unsealed(&self, owner: &NodeId, slot: Slot) -> bool {
        self.timed_out
            .get(owner)
            .is_some_and(|timeouts| timeouts.unsealed.contains(&slot))
    }

    pub(crate) fn has_timed_out(&self, owner: &NodeId) -> bool {
        self.timed_out.contains_key(owner)
    }

    pub(crate) fn doublings(&self, batch: &HandoverBatch) -> u32 {
        self.timed_out
            .get(&batch.owner)
            .map_or(0, |slow| slow.doublings)
    }

    pub(crate) fn is_deferred(&self, owner: &NodeId, successor: &NodeId) -> bool {
        self.deferred
            .get(owner)
            .is_some_and(|successors| successors.contains_key(successor))
    }
}
