//! A ring's strategy and tokens, paired with the table of the same epoch.

use std::sync::Arc;

use annulus_ring::{Lookup, NodeId, Placement, Token};

/// The table and placement of one epoch. See [`Client::placement`](crate::Client::placement).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PlacedTable {
    /// Routes keys.
    pub table: Arc<Lookup>,
    /// The strategy, and each member's tokens or bucket.
    pub placement: Placement,
}

impl PlacedTable {
    /// The token at which the walk for `key` starts, and its node. None if the ring has no tokens.
    /// O(members x log tokens).
    ///
    /// Route with the table: during a change or a failover, this node may not be the owner.
    #[must_use]
    pub fn token_of(&self, key: &[u8]) -> Option<(Token, &NodeId)> {
        let bits = self.table.snapshot().layout.slots.bits();
        self.placement.token_of(self.table.slot(key), bits)
    }
}
