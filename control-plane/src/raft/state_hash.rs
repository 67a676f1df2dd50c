//! Hashes of the replicated state at recent log indexes, computed off the apply path.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use annulus_membership::{HashCache, State};
use annulus_proto::v1;
use annulus_ring::FeatureLevel;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Shared, spawn_blocking};

/// Busy servers are rarely at the same index, so to get comparable hashes they all hash their state at
/// multiples of this index.
const CHECKPOINT_EVERY: u64 = 64;
/// Copies of the state that may wait to be hashed.
const PENDING: usize = 3;
/// The number of recent hashes to keep.
const KEPT: usize = 32;
/// How long the cached hashes of the state's parts are trusted. Damaged memory in a part that no entry
/// changes is noticed only when the part is read again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Whether to hash the state at `index`. The interval grows with the stored responses, up to 2,048 entries. It depends
/// only on replicated state, and servers of 0.6.0 use the same rule.
pub(super) fn is_checkpoint(index: u64, responses: usize) -> bool {
    let scaled = (responses as u64 / 8).next_power_of_two();
    index.is_multiple_of(scaled.clamp(CHECKPOINT_EVERY, 2_048))
}

#[derive(Debug, Default)]
pub(super) struct StateHashes {
    pending: Mutex<VecDeque<(u64, State)>>,
    /// Locked while hashing, so that concurrent callers share the work.
    pub(super) known: Arc<tokio::sync::Mutex<BTreeMap<u64, Bytes>>>,
    /// When the whole state was last read. `None` if the next hashes must read it.
    refreshed: Mutex<Option<Instant>>,
}

impl StateHashes {
    /// Queues the state at `index` for hashing.
    pub(super) fn checkpoint(&self, index: u64, state: State) {
        let mut pending = self.pending.lock();
        if pending.len() == PENDING {
            pending.pop_front();
        }
        pending.push_back((index, state));
    }

    /// Makes the next hashes read the whole state.
    pub(super) fn expire_cache(&self) {
        *self.refreshed.lock() = None;
    }

    /// How to compute the hashes that start at `now`.
    fn cache_at(&self, now: Instant) -> HashCache {
        let mut refreshed = self.refreshed.lock();
        if refreshed.is_some_and(|last| now < last + REFRESH_INTERVAL) {
            return HashCache::Reuse;
        }
        *refreshed = Some(now);
        HashCache::Refresh
    }

    /// Hashes the queued states and the current one. Returns all kept hashes, oldest first.
    pub(super) async fn recent(&self, shared: &Shared) -> Vec<v1::StateHash> {
        let mut known = self.known.clone().lock_owned().await;
        let mut states: BTreeMap<u64, State> = self.pending.lock().drain(..).collect();
        shared.read_indexed(|index, state| {
            if !known.contains_key(&index) {
                states.entry(index).or_insert_with(|| state.clone());
            }
        });
        // Older versions hash these levels differently, and would take a difference for a divergence.
        states.retain(|_, state| state.feature_level >= FeatureLevel::FLOOR);
        if !states.is_empty() {
            let cache = self.cache_at(Instant::now());
            let hash = move |(index, state): (u64, State)| {
                (index, Bytes::copy_from_slice(&state.hash(cache)))
            };
            // The task stores the hashes itself, so that a caller that gives up loses none of the work.
            let hashing = spawn_blocking(move || {
                known.extend(states.into_iter().map(hash));
                known
            });
            known = match hashing.await {
                Ok(known) => known,
                // The runtime is shutting down.
                Err(_) => return Vec::new(),
            };
        }
        while known.len() > KEPT {
            known.pop_first();
        }
        known
            .iter()
            .map(|(index, hash)| v1::StateHash {
                index: *index,
                sha256: hash.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_hashed_less_often_as_stored_responses_accumulate() {
        for (responses, interval) in [(0, 64), (512, 64), (1_024, 128), (100_000, 2_048)] {
            let first = (1..=4_096).find(|index| is_checkpoint(*index, responses));
            assert_eq!(first, Some(interval));
        }
    }

    #[tokio::test]
    async fn a_checkpoint_keeps_its_hash_when_the_caller_gives_up() {
        // Hashing then runs on this thread, after the first caller has gone.
        crate::raft::seed_this_thread(1);
        let shared = Shared::new();
        shared.hashes.checkpoint(
            64,
            State {
                feature_level: FeatureLevel::FLOOR,
                ..State::default()
            },
        );
        assert!(futures::FutureExt::now_or_never(shared.hashes.recent(&shared)).is_none());
        let hashes = shared.hashes.recent(&shared).await;
        assert_eq!(hashes.last().unwrap().index, 64);
    }

    #[tokio::test]
    async fn no_hash_is_reported_below_the_floor() {
        let shared = Shared::new();
        shared.hashes.checkpoint(
            64,
            State {
                feature_level: FeatureLevel(6),
                ..State::default()
            },
        );
        assert_eq!(shared.hashes.recent(&shared).await, []);
    }

    #[test]
    fn the_whole_state_is_read_again_at_intervals_and_on_request() {
        let (hashes, start) = (StateHashes::default(), Instant::now());
        let cache_after = |seconds: u64| hashes.cache_at(start + Duration::from_secs(seconds));
        assert_eq!(cache_after(0), HashCache::Refresh);
        assert_eq!(cache_after(29), HashCache::Reuse);
        assert_eq!(cache_after(30), HashCache::Refresh);
        assert_eq!(cache_after(31), HashCache::Reuse);
        hashes.expire_cache();
        assert_eq!(cache_after(32), HashCache::Refresh);
    }
}
