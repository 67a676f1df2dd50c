//! The checksums of the epochs before a view. They link a peer's newer view to this node's own, although
//! both nodes may have skipped epochs.

use std::collections::BTreeMap;

use annulus_proto::{MAX_ANCESTORS, convert::EpochRef, v1};
use annulus_ring::{Checksum, Epoch, Generation, Snapshot};

/// The newest known predecessors of one view, within its generation.
#[derive(Clone, Debug)]
pub(crate) struct Ancestry {
    generation: Generation,
    checksums: BTreeMap<Epoch, Checksum>,
}

impl Ancestry {
    /// The predecessors that `snapshot` names itself, and those in `listed`.
    pub(crate) fn of(snapshot: &Snapshot, listed: impl Iterator<Item = EpochRef>) -> Self {
        let generation = snapshot.generation;
        let earlier = listed.filter(|ancestor| {
            ancestor.generation == generation && ancestor.epoch < snapshot.epoch
        });
        let mut checksums =
            BTreeMap::from_iter(earlier.map(|ancestor| (ancestor.epoch, ancestor.checksum)));
        if let Some(previous) = snapshot.epoch.0.checked_sub(1) {
            checksums.insert(Epoch(previous), snapshot.previous_checksum);
        }
        while checksums.len() > MAX_ANCESTORS {
            checksums.pop_first();
        }
        Self {
            generation,
            checksums,
        }
    }

    pub(crate) fn contains(&self, view: EpochRef) -> bool {
        view.generation == self.generation
            && self.checksums.get(&view.epoch) == Some(&view.checksum)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = EpochRef> {
        self.checksums.iter().map(|(epoch, checksum)| EpochRef {
            generation: self.generation,
            epoch: *epoch,
            checksum: *checksum,
        })
    }

    pub(crate) fn message(&self) -> Vec<v1::EpochRef> {
        self.iter().map(Into::into).collect()
    }
}
