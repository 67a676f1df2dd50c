//! The keys that the stores of registered nodes hold, and that a move to them would delete.

use std::collections::BTreeMap;

use annulus_ring::NodeId;

use super::Reports;
use crate::model::{ChangeId, RingState};

#[derive(Clone, Debug, Default)]
pub(crate) struct ForeignKeys {
    /// The last count of each node that has any.
    counts: BTreeMap<NodeId, u64>,
    /// The bootstrap has checked the joins before this one.
    first_unchecked: ChangeId,
}

impl ForeignKeys {
    pub(crate) fn see(&mut self, ring: &RingState) {
        self.counts.retain(|node, _| ring.roster.contains_key(node));
        if !ring.founded {
            self.first_unchecked = ring.next_change;
        }
    }

    /// Whether `node` holds any. A member deletes those in the slots that it receives.
    pub(crate) fn are_on(&self, node: &NodeId) -> bool {
        self.counts.contains_key(node)
    }

    /// The keys that `change` would delete on `node`, if there are any and the bootstrap has not covered them.
    pub(crate) fn deleted_by(&self, change: ChangeId, node: &NodeId) -> Option<u64> {
        let count = self.counts.get(node).copied();
        count.filter(|_| change >= self.first_unchecked)
    }
}

impl Reports {
    /// Records how many keys in the node's store were not written by the ring.
    pub fn set_foreign_keys(&mut self, node: &NodeId, keys: u64) {
        let counts = &mut self.foreign_keys.counts;
        match keys {
            0 => counts.remove(node),
            _ => counts.insert(node.clone(), keys),
        };
    }
}
