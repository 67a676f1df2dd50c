//! The client's current snapshot. It is replaced atomically, and never by an older epoch.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_proto::{
    delta::{self, DeltaError},
    snapshot::{DecodeError, Expect, verify_and_decode},
    v1,
};
use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, Lookup, RingName, Snapshot, SnapshotError,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{LookupError, PlacedTable, RingSnapshot, published::Published};

/// Identifies one snapshot of a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochRef {
    /// Rises when a backup is restored, or the ring is recovered or created again.
    pub generation: Generation,
    /// The epoch within the generation.
    pub epoch: Epoch,
    /// SHA-256 over the snapshot's sections.
    pub checksum: Checksum,
}

impl EpochRef {
    /// Returns the key by which snapshots are ordered: generation, then epoch.
    #[must_use]
    pub fn order(&self) -> (Generation, Epoch) {
        (self.generation, self.epoch)
    }
}

impl fmt::Display for EpochRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{} ({:?})",
            self.generation, self.epoch, self.checksum
        )
    }
}

/// Why a snapshot was rejected. The client keeps its current snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotRefused {
    /// The snapshot is corrupt, invalid, not newer, or from another ring or cluster.
    #[error(transparent)]
    Damaged(#[from] DecodeError),
    /// A delta does not apply to the current snapshot, or yields an invalid one. The client then requests
    /// a full snapshot.
    #[error(transparent)]
    Delta(#[from] DeltaError),
    /// The snapshot decoded, but could not be compiled into a lookup table.
    #[error("snapshot epoch {epoch}: {source}")]
    Compile {
        /// The snapshot's epoch.
        epoch: Epoch,
        /// The compile error.
        source: SnapshotError,
    },
}

impl SnapshotRefused {
    /// Whether the snapshot was rejected only because the client already has this epoch or a newer one.
    #[must_use]
    pub(crate) fn is_old_news(&self) -> bool {
        matches!(self.decoding(), Some(DecodeError::NotNewer { .. }))
    }

    /// Whether the snapshot is intact but needs a newer version of this library.
    #[must_use]
    pub(crate) fn needs_upgrade(&self) -> bool {
        match self.decoding() {
            Some(DecodeError::Format { found, expected }) => found > expected,
            Some(
                DecodeError::UnknownHash { .. }
                | DecodeError::UnknownLayout { .. }
                | DecodeError::UnknownState { .. },
            ) => true,
            _ => false,
        }
    }

    /// Returns (epoch, current checksum, received checksum) if one epoch was seen with two checksums.
    #[must_use]
    pub fn fork(&self) -> Option<(Epoch, Checksum, Checksum)> {
        match self.decoding() {
            Some(DecodeError::Fork {
                epoch, found, held, ..
            }) => Some((*epoch, *held, *found)),
            _ => None,
        }
    }

    fn decoding(&self) -> Option<&DecodeError> {
        match self {
            Self::Damaged(error) | Self::Delta(DeltaError::Leads(error)) => Some(error),
            Self::Delta(_) | Self::Compile { .. } => None,
        }
    }
}

/// The current snapshot and the only code that replaces it.
///
/// Readers use only `swap`. The lock serializes writers, so that concurrent offers cannot leave the older
/// snapshot in place (the invariant WATCH-MONOTONE).
#[derive(Debug)]
pub(crate) struct Current {
    ring: RingName,
    swap: Arc<Published>,
    writer: Mutex<WriterState>,
    epochs: watch::Sender<Option<EpochRef>>,
    /// The snapshot is older than `max_age`, so `swap` is empty.
    withheld: AtomicBool,
}

#[derive(Debug)]
struct WriterState {
    /// The configured cluster ID, or else that of the first accepted snapshot.
    cluster_id: Option<ClusterId>,
    /// Its bytes share the message's buffer and are the base for the next delta.
    held: Option<RingSnapshot>,
}

impl WriterState {
    fn expect<'a>(&self, ring: &'a RingName) -> Expect<'a> {
        let held = self.held.as_ref().map(RingSnapshot::id);
        Expect {
            cluster_id: self.cluster_id,
            ring,
            held: held.map(|held| (held.generation, held.epoch, held.checksum)),
        }
    }
}

impl Current {
    pub(crate) fn new(ring: RingName, cluster_id: Option<ClusterId>) -> Self {
        Self {
            ring,
            swap: Arc::default(),
            writer: Mutex::new(WriterState {
                cluster_id,
                held: None,
            }),
            epochs: watch::Sender::new(None),
            withheld: AtomicBool::new(false),
        }
    }

    /// Whether the snapshot is hidden from lookups because it is too old.
    pub(crate) fn is_withheld(&self) -> bool {
        self.withheld.load(Ordering::Relaxed)
    }

    /// The error for a lookup that finds no table.
    #[cold]
    #[inline]
    pub(crate) fn no_table(&self) -> LookupError {
        if self.is_withheld() {
            LookupError::TooOld
        } else {
            LookupError::NoSnapshot
        }
    }

    /// Hides the table from lookups, or restores it. Deltas still apply while it is hidden.
    pub(crate) fn withhold(&self, withhold: bool) {
        let writer = self.writer.lock();
        self.withheld.store(withhold, Ordering::Relaxed);
        let held = writer.held.as_ref().filter(|_| !withhold);
        self.swap.store(held.map(|held| Arc::clone(held.table())));
    }

    pub(crate) fn ring(&self) -> &RingName {
        &self.ring
    }

    /// The atomic pointer that lookups read.
    #[inline]
    pub(crate) fn swap(&self) -> &Arc<Published> {
        &self.swap
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.writer.lock().cluster_id
    }

    /// The current snapshot's epoch, or 0 before the first snapshot.
    pub(crate) fn epoch(&self) -> Epoch {
        self.held().map_or(Epoch(0), |held| held.epoch)
    }

    pub(crate) fn held(&self) -> Option<EpochRef> {
        self.writer.lock().held.as_ref().map(RingSnapshot::id)
    }

    pub(crate) fn held_lookup(&self) -> Option<Arc<Lookup>> {
        let writer = self.writer.lock();
        writer.held.as_ref().map(|held| Arc::clone(held.table()))
    }

    pub(crate) fn snapshot(&self) -> Option<RingSnapshot> {
        self.writer.lock().held.clone()
    }

    /// Returns the current snapshot's reference and encoded bytes.
    pub(crate) fn held_bytes(&self) -> Option<(EpochRef, v1::SnapshotBytes)> {
        let writer = self.writer.lock();
        let held = writer.held.as_ref()?;
        Some((held.id(), held.bytes().clone()))
    }

    /// Decodes outside the lock, so that updates do not wait.
    pub(crate) fn placement(&self) -> Result<Option<PlacedTable>, DecodeError> {
        let snapshot = match &self.writer.lock().held {
            Some(held) if !self.is_withheld() => held.clone(),
            _ => return Ok(None),
        };
        Ok(Some(PlacedTable {
            table: Arc::clone(snapshot.table()),
            placement: snapshot.placement()?,
        }))
    }

    pub(crate) fn epochs(&self) -> watch::Receiver<Option<EpochRef>> {
        self.epochs.subscribe()
    }

    /// Verifies, compiles and publishes a snapshot. O(slots x rf). Nothing changes on an error.
    ///
    /// No lookup sees a partly applied snapshot (the invariant APPLY-ATOMIC), because all checks precede the
    /// single store, and a lookup loads the pointer once.
    pub(crate) fn offer(&self, bytes: &v1::SnapshotBytes) -> Result<EpochRef, SnapshotRefused> {
        let mut writer = self.writer.lock();
        let snapshot = verify_and_decode(bytes, writer.expect(&self.ring))?;
        self.swap_in(&mut writer, bytes.clone(), snapshot)
    }

    /// Like [`Self::offer`], for a delta to the current snapshot. Also returns the resulting bytes.
    pub(crate) fn offer_delta(
        &self,
        delta: &v1::Delta,
    ) -> Result<(EpochRef, v1::SnapshotBytes), SnapshotRefused> {
        let mut writer = self.writer.lock();
        let nothing = DeltaError::Shape {
            what: "the client has no base snapshot",
        };
        let held = writer.held.as_ref().ok_or(nothing)?;
        let (bytes, snapshot) = delta::apply(held.held(), delta, writer.expect(&self.ring))?;
        let reference = self.swap_in(&mut writer, bytes.clone(), snapshot)?;
        Ok((reference, bytes))
    }

    fn swap_in(
        &self,
        writer: &mut WriterState,
        bytes: v1::SnapshotBytes,
        snapshot: Snapshot,
    ) -> Result<EpochRef, SnapshotRefused> {
        let cluster_id = snapshot.cluster_id;
        let before = writer.held.as_ref();
        // Readers use the old table meanwhile.
        let snapshot = RingSnapshot::compile(bytes, snapshot, before)?;
        let reference = snapshot.id();
        assert!(
            before.is_none_or(|held| held.id().order() < reference.order()),
            "WATCH-MONOTONE: {reference} was let through while {before:?} is held",
        );
        self.withheld.store(false, Ordering::Relaxed);
        self.swap.store(Some(Arc::clone(snapshot.table())));
        writer.cluster_id = Some(cluster_id);
        writer.held = Some(snapshot);
        // Notify under the lock, so that a notified receiver finds this epoch or a newer one in `swap`.
        self.epochs.send_replace(Some(reference));
        Ok(reference)
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod vectors;
