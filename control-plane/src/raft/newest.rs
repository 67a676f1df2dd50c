//! A ring's newest snapshot, kept in every form from which the next one can reuse parts.

use std::sync::Arc;

use annulus_membership::State;
use annulus_proto::snapshot::{self, Encoded, Previous};
use annulus_ring::{Placement, RingName, Snapshot};

#[derive(Debug)]
pub(super) struct Newest {
    pub(super) snapshot: Arc<Snapshot>,
    placement: Placement,
    pub(super) encoded: Encoded,
}

impl Newest {
    /// Encodes the epoch that an entry has just published. `previous` saves work and never affects the result.
    pub(super) fn of(state: &State, ring: &RingName, previous: Option<&Self>) -> Self {
        let snapshot = state
            .snapshot(ring)
            .expect("a ring whose epoch rose has one");
        let previous = previous.map(|previous| Previous {
            snapshot: &previous.snapshot,
            placement: &previous.placement,
            encoded: &previous.encoded,
        });
        let placed = previous.map(|previous| (previous.snapshot, previous.placement));
        let placement = state.rings[ring].placement_after(placed);
        Self {
            encoded: snapshot::encode_after(previous, &snapshot, &placement),
            snapshot: Arc::new(snapshot),
            placement,
        }
    }
}
