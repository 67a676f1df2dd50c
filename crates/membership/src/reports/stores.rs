//! The sizes of an external ring's slots and stores, as movers estimate them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_ring::{Epoch, NodeId, Slot};

use crate::model::RingState;

/// The balancer uses an estimate for this long, in ms. A mover repeats a current one every 5 s.
const CURRENT_MS: u64 = 15_000;
/// Plans and statuses use one for this long, in ms.
const KNOWN_MS: u64 = 60_000;

/// A mover's estimate for one node.
#[derive(Clone, Debug, Default)]
pub struct StoreSize {
    /// The epoch of the map by which it was measured.
    pub epoch: Epoch,
    /// The live bytes of each slot that the node owned in that map.
    pub slots: Vec<(Slot, u64)>,
    /// The bytes that copies may still add. `None` without a declared capacity.
    pub room_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LastSize {
    pub epoch: Epoch,
    pub room_bytes: Option<u64>,
    at_ms: u64,
}

/// The latest estimates. A slot keeps its size when it moves.
#[derive(Clone, Debug, Default)]
pub struct StoreSizes {
    /// Shared with the sums that were computed from it, which stay valid until a size changes.
    slots: Arc<Vec<u64>>,
    /// The slots that no estimate has covered yet.
    unmeasured: BTreeSet<Slot>,
    nodes: BTreeMap<NodeId, LastSize>,
}

impl StoreSizes {
    /// Records an estimate, unless another mover has a current one by a newer map.
    pub fn take(&mut self, ring: &RingState, node: &NodeId, size: &StoreSize, now_ms: u64) {
        self.nodes.retain(|node, _| ring.registered(node).is_some());
        let is_outdated = self
            .current(node, now_ms)
            .is_some_and(|stored| stored.epoch > size.epoch);
        if is_outdated || size.epoch > ring.epoch || ring.registered(node).is_none() {
            return;
        }
        if self.slots.len() != ring.slots.slot_count() {
            (self.slots, self.unmeasured) = (
                Arc::new(vec![0; ring.slots.slot_count()]),
                ring.slots.slots().collect(),
            );
        }
        for (slot, bytes) in &size.slots {
            if self
                .slots
                .get(slot.index())
                .is_some_and(|known| known != bytes)
            {
                Arc::make_mut(&mut self.slots)[slot.index()] = *bytes;
            }
            self.unmeasured.remove(slot);
        }
        let last = LastSize {
            epoch: size.epoch,
            room_bytes: size.room_bytes,
            at_ms: now_ms,
        };
        self.nodes.insert(node.clone(), last);
    }

    pub(crate) fn current(&self, node: &NodeId, now_ms: u64) -> Option<LastSize> {
        self.within(node, CURRENT_MS, now_ms)
    }

    fn within(&self, node: &NodeId, limit_ms: u64, now_ms: u64) -> Option<LastSize> {
        let last = self.nodes.get(node).copied();
        last.filter(|size| now_ms.saturating_sub(size.at_ms) <= limit_ms)
    }

    /// Each slot's bytes. Empty without a recent estimate, and until every slot has had one.
    #[must_use]
    pub fn slot_bytes(&self, now_ms: u64) -> &[u64] {
        self.known(now_ms).map_or(&[], |bytes| bytes.as_slice())
    }

    /// [`Self::slot_bytes`], unless that is empty.
    pub(crate) fn known(&self, now_ms: u64) -> Option<&Arc<Vec<u64>>> {
        let is_known = |node| self.within(node, KNOWN_MS, now_ms).is_some();
        (self.unmeasured.is_empty() && self.nodes.keys().any(is_known)).then_some(&self.slots)
    }

    /// The room of each node that has a recent estimate.
    pub(crate) fn rooms(&self, now_ms: u64) -> impl Iterator<Item = (&NodeId, Option<u64>)> {
        let nodes = self.nodes.keys();
        nodes.filter_map(move |node| Some((node, self.within(node, KNOWN_MS, now_ms)?.room_bytes)))
    }
}
