//! Polls a data node's store for the replicas that it holds, so that the checker can detect the deletion
//! of a slot's last replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_agent::{Copy, Holding, RangeStore as _};
use annulus_kv::Server;
use annulus_ring::{Epoch, NodeId, Position, Slot};
use parking_lot::Mutex;

use crate::judge::{Copied, CopyState, Moment, Observation, Recorder};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The replicas last observed on one node. This state survives restarts of the node.
#[derive(Clone, Debug)]
pub struct Copies {
    node: NodeId,
    seen: Recorder,
    known: Arc<Mutex<BTreeMap<Slot, CopyState>>>,
    /// Every collection floor that a live replica had.
    floors: Arc<Mutex<BTreeSet<(Slot, Position)>>>,
}

impl Copies {
    /// Creates a tracker for a node without replicas.
    #[must_use]
    pub fn of(node: NodeId, seen: Recorder) -> Self {
        Self {
            node,
            seen,
            known: Arc::default(),
            floors: Arc::default(),
        }
    }

    /// How often the node collected a replica's tombstones.
    #[must_use]
    pub fn collections(&self) -> usize {
        self.floors.lock().len()
    }

    fn record(&self, slot: Slot, copy: CopyState, at: Moment, epoch: Epoch) {
        self.seen.note(Observation::Copied(Copied {
            node: self.node.clone(),
            slot,
            at,
            epoch,
            copy,
        }));
    }

    /// Polls the node's store until the store fails.
    pub async fn watch(&self, server: &Server) {
        // A deletion is dated to the previous poll, the last time that the replica was known to exist.
        let mut last = self.seen.now();
        loop {
            let polled_at = self.seen.now();
            let Ok(holdings) = server.store().holdings() else {
                return;
            };
            let epoch = server.guard().view().epoch();
            let mut held: BTreeMap<Slot, Option<CopyState>> = BTreeMap::new();
            for Holding { slot, copy, .. } in holdings {
                let floor = server.store().collected(slot, Copy::Live);
                self.floors.lock().extend(floor.map(|floor| (slot, floor)));
                let state = match copy {
                    Copy::Live => Some(CopyState::Complete),
                    Copy::Retained(_) => Some(CopyState::Retained),
                    Copy::Staging(_) => None,
                };
                let known = held.entry(slot).or_default();
                if *known != Some(CopyState::Complete) {
                    *known = state.or(*known);
                }
            }
            self.compare(held, epoch, last);
            last = polled_at;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the changes since the previous poll, which happened at `last`.
    fn compare(&self, held: BTreeMap<Slot, Option<CopyState>>, epoch: Epoch, last: Moment) {
        let mut known = self.known.lock();
        known.retain(|slot, _| {
            let gone = !held.contains_key(slot);
            if gone {
                self.record(*slot, CopyState::Gone, last, epoch);
            }
            !gone
        });
        let now = self.seen.now();
        for (slot, state) in held {
            if let Some(state) = state
                && known.insert(slot, state) != Some(state)
            {
                self.record(slot, state, now, epoch);
            }
        }
    }

    /// Records all replicas as lost, because the node's disk was wiped.
    pub fn lost(&self) {
        let now = self.seen.now();
        for slot in std::mem::take(&mut *self.known.lock()).into_keys() {
            self.record(slot, CopyState::Lost, now, Epoch(0));
        }
    }
}
