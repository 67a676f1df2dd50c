//! Bounds how many incoming replicas are at work, because each then takes about 10 KiB of memory.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::Handle;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Enough to fill two batches of reads per stream, so that the next is ready when one ends.
const TURNS_PER_STREAM: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Copy,
    /// Has turns of its own, because writes may wait for it.
    CatchUp,
}

/// The turns of each owner are separate, so that a slow one delays no other.
#[derive(Clone)]
pub(super) struct Turns {
    per_owner: usize,
    queues: Arc<Mutex<BTreeMap<Queue, Arc<Semaphore>>>>,
}

type Queue = (Option<Handle>, Phase);

impl Turns {
    pub(super) fn new(streams_per_source: usize) -> Self {
        let per_owner = streams_per_source.max(2).saturating_mul(TURNS_PER_STREAM);
        Self {
            per_owner: per_owner.min(Semaphore::MAX_PERMITS),
            queues: Arc::default(),
        }
    }

    pub(super) async fn wait(&self, owner: Option<Handle>, phase: Phase) -> OwnedSemaphorePermit {
        let new = || Arc::new(Semaphore::new(self.per_owner));
        let queue = Arc::clone(self.queues.lock().entry((owner, phase)).or_insert_with(new));
        queue.acquire_owned().await.expect("it is never closed")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_slow_owner_holds_up_only_its_own_copies() {
        let turns = Turns::new(2);
        let take = |owner, phase| turns.wait(Some(Handle(owner)), phase).now_or_never();
        let mut held: Vec<_> = std::iter::from_fn(|| take(1, Phase::Copy))
            .take(1_000)
            .collect();
        assert_eq!(held.len(), 256);
        assert!(take(2, Phase::Copy).is_some() && take(1, Phase::CatchUp).is_some());
        held.pop();
        assert!(take(1, Phase::Copy).is_some());
    }
}
