//! Counts in-flight requests per node, for load-based replica selection.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::{Epoch, Generation, NodeId, Snapshot};
use parking_lot::Mutex;

/// The load that this router puts on each node. Other clients' requests are not visible.
#[derive(Debug, Default)]
pub(super) struct Loads {
    in_flight: Mutex<BTreeMap<NodeId, u64>>,
    /// The total member weight, cached per snapshot so that a request need not sum over all members.
    weights: Mutex<((Generation, Epoch), u64)>,
}

/// Counts one request as in flight until dropped.
#[derive(Debug)]
pub(super) struct InFlight {
    loads: Arc<Loads>,
    node: NodeId,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut loads = self.loads.in_flight.lock();
        if let Some(load) = loads.get_mut(&self.node) {
            *load -= 1;
            if *load == 0 {
                loads.remove(&self.node);
            }
        }
    }
}

impl Loads {
    /// Returns the total weight of all members.
    pub(super) fn weights(&self, snapshot: &Snapshot) -> u64 {
        let place = (snapshot.generation, snapshot.epoch);
        let mut known = self.weights.lock();
        if known.0 != place {
            let weights = snapshot
                .members
                .iter()
                .map(|member| u64::from(member.weight.get()));
            *known = (place, weights.sum());
        }
        known.1
    }

    pub(super) fn begin(self: &Arc<Self>, node: &NodeId) -> InFlight {
        *self.in_flight.lock().entry(node.clone()).or_default() += 1;
        InFlight {
            loads: Arc::clone(self),
            node: node.clone(),
        }
    }

    pub(super) fn of(&self, node: &NodeId) -> u64 {
        self.in_flight.lock().get(node).copied().unwrap_or_default()
    }

    pub(super) fn total(&self) -> u64 {
        self.in_flight.lock().values().sum()
    }
}
