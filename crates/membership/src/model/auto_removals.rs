//! What a ring remembers about the members that the leader has removed.

use annulus_ring::{NodeId, Zone};
use serde::{Deserialize, Serialize};

use super::RingState;

/// How long an automatic removal counts toward the limit on members that are down, in ms of ring time.
pub const REMOVAL_COUNTS_MS: u64 = 10 * 60 * 1000;
/// How long an automatic removal is shown, in ms of the wall clock.
pub const REMOVAL_NOTICE_MS: u64 = 24 * 60 * 60 * 1000;
/// The most automatic removals that a ring records.
pub const MAX_AUTO_REMOVALS: usize = 64;

/// The automatic removal of a node that has not returned since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoRemoval {
    /// The node.
    pub node: NodeId,
    /// Its zone at that time.
    pub zone: Zone,
    /// When the removal was accepted, as Unix time in ms, for display.
    pub at_ms: u64,
    /// The ring time until which the node counts as down.
    pub counts_until_ms: u64,
}

impl AutoRemoval {
    /// How much longer the node counts as down, in ms of ring time.
    #[must_use]
    pub fn left_ms(&self, ring_time_ms: u64) -> u64 {
        self.counts_until_ms.saturating_sub(ring_time_ms)
    }
}

impl RingState {
    /// The automatic removals whose nodes have left and are not joining again, oldest first.
    pub(crate) fn completed_auto_removals(&self) -> impl Iterator<Item = &AutoRemoval> {
        self.auto_removals
            .iter()
            .filter(|removal| !self.members.contains_key(&removal.node))
    }
}
