//! The snapshot store: the recent epochs of every ring, with shared sections stored once.
//!
//! The store is replicated with the state and is part of the Raft snapshot. Its order and trimming are
//! therefore deterministic, and do not depend on which servers or nodes are up.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use annulus_ring::{Checksum, Epoch, Generation, RingName, TransitionId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{snapshot::Encoded, v1};

mod history;
mod stored;

pub use history::KeptList;

/// The maximum number of stored epochs per ring.
pub const MAX_EPOCHS: usize = 1_000;
/// The maximum of [`SnapshotStore::bytes`].
pub const MAX_BYTES: usize = 256 << 20;

/// The snapshot store: the recent epochs of all rings.
///
/// The oldest epochs are dropped to stay within [`MAX_EPOCHS`] per ring and [`MAX_BYTES`] in total,
/// starting with the largest ring. A ring always keeps its newest epoch, and the base of its running
/// transition (the last epoch before it).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    try_from = "stored::StoredSnapshotStore",
    into = "stored::StoredSnapshotStore"
)]
pub struct SnapshotStore {
    rings: BTreeMap<RingName, History>,
}

type SectionHash = [u8; 32];

/// One ring's stored epochs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct History {
    /// Oldest first; ordered by (generation, epoch).
    epochs: VecDeque<StoredSnapshot>,
    sections: BTreeMap<SectionHash, SharedSection>,
    /// The total size of `sections`, and of the hashes by which `epochs` refer to them.
    bytes: usize,
}

/// One stored epoch, which refers to its sections by hash.
#[derive(Clone, Debug, PartialEq, Eq)]
struct StoredSnapshot {
    generation: Generation,
    epoch: Epoch,
    checksum: Checksum,
    format: u32,
    transition: Option<TransitionId>,
    /// Shared with the copies of the store from which log snapshots and backups are written.
    sections: Arc<[SectionHash]>,
}

/// A section with its reference count.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SharedSection {
    bytes: Bytes,
    uses: usize,
}

impl SnapshotStore {
    /// Stores a ring's newest epoch and trims the store. Ignores an epoch that is not newer than the last
    /// one. O(sections x log(stored sections)).
    pub fn push(
        &mut self,
        ring: &RingName,
        generation: Generation,
        epoch: Epoch,
        encoded: &Encoded,
    ) {
        self.push_within(ring, generation, epoch, encoded, MAX_EPOCHS, MAX_BYTES);
    }

    fn push_within(
        &mut self,
        ring: &RingName,
        generation: Generation,
        epoch: Epoch,
        encoded: &Encoded,
        max_epochs: usize,
        max_bytes: usize,
    ) {
        let history = self.rings.entry(ring.clone()).or_default();
        if history
            .epochs
            .back()
            .is_some_and(|last| (generation, epoch) <= (last.generation, last.epoch))
        {
            return;
        }
        history.add(
            StoredSnapshot {
                generation,
                epoch,
                checksum: encoded.checksum,
                format: encoded.format,
                transition: encoded.transition,
                sections: encoded.hashes.as_slice().into(),
            },
            encoded.sections.iter(),
        );
        while history.epochs.len() > max_epochs && history.trim_oldest() {}
        self.trim_to(max_bytes);
    }

    /// Drops epochs until the store fits in `max_bytes`, each from the largest ring that can be trimmed.
    /// Ties go to the first ring by name.
    fn trim_to(&mut self, max_bytes: usize) {
        let mut total = self.bytes();
        while total > max_bytes {
            let fullest = self
                .rings
                .iter_mut()
                .rev()
                .filter(|(_, history)| history.oldest_trimmable().is_some())
                .max_by_key(|(_, history)| history.bytes);
            let Some((_, history)) = fullest else { return };
            let before = history.bytes;
            history.trim_oldest();
            total -= before - history.bytes;
        }
    }

    /// Drops every stored epoch of a ring.
    pub fn remove(&mut self, ring: &RingName) {
        self.rings.remove(ring);
    }

    /// A ring's newest epoch. Shares the bytes.
    #[must_use]
    pub fn newest(&self, ring: &RingName) -> Option<v1::SnapshotBytes> {
        let history = self.rings.get(ring)?;
        history.message(history.epochs.back()?)
    }

    /// The stored snapshot of this epoch, from the newest generation that has it. Shares the bytes.
    #[must_use]
    pub fn get(&self, ring: &RingName, epoch: Epoch) -> Option<v1::SnapshotBytes> {
        let history = self.rings.get(ring)?;
        history.message(
            history
                .epochs
                .iter()
                .rev()
                .find(|kept| kept.epoch == epoch)?,
        )
    }

    /// The snapshot with this generation, epoch and checksum. Shares the bytes; O(log epochs).
    #[must_use]
    pub fn kept(
        &self,
        ring: &RingName,
        generation: Generation,
        epoch: Epoch,
        checksum: Checksum,
    ) -> Option<v1::SnapshotBytes> {
        let history = self.rings.get(ring)?;
        let place = (generation, epoch);
        let found = history
            .epochs
            .binary_search_by_key(&place, |kept| (kept.generation, kept.epoch));
        let kept = &history.epochs[found.ok()?];
        (kept.checksum == checksum).then(|| history.message(kept))?
    }

    /// A ring's stored epochs with their checksums, oldest first.
    #[must_use]
    pub fn epochs(&self, ring: &RingName) -> Vec<(Generation, Epoch, Checksum)> {
        let kept = self
            .rings
            .get(ring)
            .into_iter()
            .flat_map(|history| &history.epochs);
        kept.map(|kept| (kept.generation, kept.epoch, kept.checksum))
            .collect()
    }

    /// The rings that have stored epochs, sorted by name.
    pub fn rings(&self) -> impl Iterator<Item = &RingName> {
        self.rings.keys()
    }

    /// Bytes of all sections, each counted once per ring, plus 32 for each use of a section by an epoch.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.rings.values().map(|history| history.bytes).sum()
    }
}

impl History {
    /// Adds an epoch; `bytes` are its sections in order.
    fn add<'a>(&mut self, kept: StoredSnapshot, bytes: impl Iterator<Item = &'a Bytes>) {
        for (hash, bytes) in kept.sections.iter().zip(bytes) {
            let stored = &mut self.bytes;
            let counted = self.sections.entry(*hash).or_insert_with(|| {
                *stored += bytes.len();
                SharedSection {
                    bytes: bytes.clone(),
                    uses: 0,
                }
            });
            counted.uses += 1;
        }
        self.bytes += size_of_val(&*kept.sections);
        self.epochs.push_back(kept);
    }

    /// The index of the oldest epoch that is neither the newest nor the last one before the running
    /// transition.
    fn oldest_trimmable(&self) -> Option<usize> {
        let newest = self.epochs.len().checked_sub(1)?;
        let running = self.epochs[newest].transition;
        let base = running.and_then(|_| {
            self.epochs
                .iter()
                .rposition(|kept| kept.transition != running)
        });
        // At most one epoch is protected, so this examines at most two.
        (0..newest).find(|at| Some(*at) != base)
    }

    /// Drops the oldest trimmable epoch and its unshared sections. Returns false if there is none.
    fn trim_oldest(&mut self) -> bool {
        let Some(kept) = self
            .oldest_trimmable()
            .and_then(|at| self.epochs.remove(at))
        else {
            return false;
        };
        self.bytes -= size_of_val(&*kept.sections);
        for hash in kept.sections.iter() {
            let Some(counted) = self.sections.get_mut(hash) else {
                continue;
            };
            counted.uses -= 1;
            if counted.uses == 0 {
                self.bytes -= counted.bytes.len();
                self.sections.remove(hash);
            }
        }
        true
    }

    fn message(&self, kept: &StoredSnapshot) -> Option<v1::SnapshotBytes> {
        let sections = kept.sections.iter();
        Some(v1::SnapshotBytes {
            format: kept.format,
            checksum: Bytes::copy_from_slice(&kept.checksum.0),
            sections: sections
                .map(|hash| Some(self.sections.get(hash)?.bytes.clone()))
                .collect::<Option<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests;
