//! The snapshot that everything is routed by: one atomic swap, never to an older epoch.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use annulus_proto::{
    delta::{self, DeltaError, Held},
    snapshot::{DecodeError, Expect, placement, services, verify_and_decode},
    v1,
};
use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, Lookup, RingName, Snapshot, SnapshotError,
};
use tokio::sync::watch;

use crate::{LookupError, PlacedTable, published::Published};

/// A place in a ring's history: which snapshot, and what its bytes hash to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochRef {
    /// Rises when a backup is restored.
    pub generation: Generation,
    /// The epoch within the generation.
    pub epoch: Epoch,
    /// SHA-256 over the snapshot's sections.
    pub checksum: Checksum,
}

impl EpochRef {
    /// The order of snapshots: generation first.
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

/// Why a snapshot was refused. What was held before is held still.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotRefused {
    /// Not what was sent, not for us, not newer, or without sense.
    #[error(transparent)]
    Damaged(#[from] DecodeError),
    /// A delta that does not start from what is held, or leads to what would be refused itself: to
    /// be answered by asking for the whole snapshot.
    #[error(transparent)]
    Delta(#[from] DeltaError),
    /// It decoded, and could not be compiled for lookup.
    #[error("snapshot epoch {epoch}: {source}")]
    Compile {
        /// Its epoch.
        epoch: Epoch,
        /// Why not.
        source: SnapshotError,
    },
}

impl SnapshotRefused {
    /// Whether this is no damage: the reader already holds this epoch or a newer one.
    #[must_use]
    pub fn is_old_news(&self) -> bool {
        matches!(self.decoding(), Some(DecodeError::NotNewer { .. }))
    }

    /// Whether the snapshot is intact but needs a newer version of this library.
    #[must_use]
    pub fn needs_upgrade(&self) -> bool {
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

    /// The alarm: one epoch with two checksums, as (epoch, held, found).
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

/// What is held, and the one door through which it changes.
///
/// Readers take the swap alone; the lock orders writers, so that two offers at once cannot
/// leave the older one in place (WATCH-MONOTONE).
#[derive(Debug)]
pub(crate) struct Current {
    ring: RingName,
    swap: Arc<Published>,
    door: Mutex<Door>,
    epochs: watch::Sender<Option<EpochRef>>,
    /// What is held is too old for its user: the swap is empty.
    withheld: AtomicBool,
}

#[derive(Debug)]
struct Door {
    /// As configured, or as the first accepted snapshot told.
    cluster_id: Option<ClusterId>,
    held: Option<Holding>,
}

/// The bytes are kept as what a delta starts from; they share the message's buffer.
#[derive(Debug)]
struct Holding {
    reference: EpochRef,
    bytes: v1::SnapshotBytes,
    lookup: Arc<Lookup>,
}

impl Door {
    fn expect<'a>(&self, ring: &'a RingName) -> Expect<'a> {
        let held = self.held.as_ref().map(|held| held.reference);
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
            door: Mutex::new(Door {
                cluster_id,
                held: None,
            }),
            epochs: watch::Sender::new(None),
            withheld: AtomicBool::new(false),
        }
    }

    /// Whether lookups find nothing although something is held.
    pub(crate) fn is_withheld(&self) -> bool {
        self.withheld.load(Ordering::Relaxed)
    }

    /// Why no table is published.
    #[cold]
    #[inline]
    pub(crate) fn no_table(&self) -> LookupError {
        if self.is_withheld() {
            LookupError::TooOld
        } else {
            LookupError::NoSnapshot
        }
    }

    /// Takes the table away from lookups, or gives it back. Deltas go on from it meanwhile.
    pub(crate) fn withhold(&self, withhold: bool) {
        let door = self.door();
        self.withheld.store(withhold, Ordering::Relaxed);
        let held = door.held.as_ref().filter(|_| !withhold);
        self.swap.store(held.map(|held| Arc::clone(&held.lookup)));
    }

    pub(crate) fn ring(&self) -> &RingName {
        &self.ring
    }

    /// The one pointer of the hot path.
    #[inline]
    pub(crate) fn swap(&self) -> &Arc<Published> {
        &self.swap
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.door().cluster_id
    }

    pub(crate) fn held(&self) -> Option<EpochRef> {
        self.door().held.as_ref().map(|held| held.reference)
    }

    pub(crate) fn held_lookup(&self) -> Option<Arc<Lookup>> {
        let door = self.door();
        door.held.as_ref().map(|held| Arc::clone(&held.lookup))
    }

    /// With its bytes as they were received.
    pub(crate) fn held_bytes(&self) -> Option<(EpochRef, v1::SnapshotBytes)> {
        let door = self.door();
        let held = door.held.as_ref()?;
        Some((held.reference, held.bytes.clone()))
    }

    /// Decodes outside the lock, so that updates do not wait.
    pub(crate) fn placement(&self) -> Result<Option<PlacedTable>, DecodeError> {
        let (table, bytes) = match &self.door().held {
            Some(held) if !self.is_withheld() => (Arc::clone(&held.lookup), held.bytes.clone()),
            _ => return Ok(None),
        };
        let placement = placement(&bytes)?;
        Ok(Some(PlacedTable { table, placement }))
    }

    pub(crate) fn epochs(&self) -> watch::Receiver<Option<EpochRef>> {
        self.epochs.subscribe()
    }

    fn door(&self) -> MutexGuard<'_, Door> {
        self.door.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks the bytes, compiles them, swaps. O(slots x rf); nothing changes on an error.
    ///
    /// APPLY-ATOMIC: every check comes before the one store, and a lookup loads once.
    pub(crate) fn offer(&self, bytes: &v1::SnapshotBytes) -> Result<EpochRef, SnapshotRefused> {
        let mut door = self.door();
        let snapshot = verify_and_decode(bytes, door.expect(&self.ring))?;
        self.swap_in(&mut door, bytes.clone(), snapshot)
    }

    /// The same with what a delta makes of the held snapshot; those bytes, too.
    pub(crate) fn offer_delta(
        &self,
        delta: &v1::Delta,
    ) -> Result<(EpochRef, v1::SnapshotBytes), SnapshotRefused> {
        let mut door = self.door();
        let nothing = DeltaError::Shape {
            what: "the client has no base snapshot",
        };
        let held = door.held.as_ref().ok_or(nothing)?;
        let base = Held {
            bytes: &held.bytes,
            snapshot: held.lookup.snapshot(),
        };
        let (bytes, snapshot) = delta::apply(base, delta, door.expect(&self.ring))?;
        let reference = self.swap_in(&mut door, bytes.clone(), snapshot)?;
        Ok((reference, bytes))
    }

    fn swap_in(
        &self,
        door: &mut Door,
        bytes: v1::SnapshotBytes,
        snapshot: Snapshot,
    ) -> Result<EpochRef, SnapshotRefused> {
        let reference = reference(&snapshot, &bytes);
        let (cluster_id, epoch) = (snapshot.cluster_id, snapshot.epoch);
        let before = door.held.as_ref();
        // Lists that did not change keep their places: readers go on by the old table meanwhile.
        let lookup = match before {
            Some(held) => held.lookup.updated(Arc::new(snapshot)),
            None => Lookup::compile(Arc::new(snapshot)),
        };
        let lookup = lookup.map_err(|source| SnapshotRefused::Compile { epoch, source })?;
        assert!(
            before.is_none_or(|held| held.reference.order() < reference.order()),
            "WATCH-MONOTONE: {reference} was let through while {before:?} is held",
        );
        let lookup = Arc::new(lookup.with_services(services(&bytes)?));
        self.withheld.store(false, Ordering::Relaxed);
        self.swap.store(Some(Arc::clone(&lookup)));
        door.cluster_id = Some(cluster_id);
        door.held = Some(Holding {
            reference,
            bytes,
            lookup,
        });
        // Inside the lock: whoever hears of an epoch finds it, or a newer one, in the swap.
        self.epochs.send_replace(Some(reference));
        Ok(reference)
    }
}

/// The checksum is the one just verified, so 32 bytes long.
fn reference(snapshot: &Snapshot, bytes: &v1::SnapshotBytes) -> EpochRef {
    let checksum = bytes.checksum[..]
        .try_into()
        .expect("a verified checksum has 32 bytes");
    EpochRef {
        generation: snapshot.generation,
        epoch: snapshot.epoch,
        checksum: Checksum(checksum),
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod vectors;
