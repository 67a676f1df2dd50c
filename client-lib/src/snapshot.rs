//! One verified epoch of a ring, as a single value.

use std::{fmt, sync::Arc};

use annulus_proto::{
    delta::Held,
    snapshot::{DecodeError, placement, services},
    v1,
};
use annulus_ring::{Checksum, Epoch, Lookup, Member, Placement, Snapshot};

use crate::current::{EpochRef, SnapshotRefused};

/// The checksum, members, routing table and tokens of one verified epoch. It never changes, so its parts
/// always belong together. Clones share the table and the encoded sections.
///
/// ```
/// # let client = annulus_client::testing::TestRing::new(["a", "b"]).client();
/// let snapshot = client.snapshot().ok_or("no snapshot yet")?;
/// println!("epoch {}, checksum {}", snapshot.epoch(), snapshot.checksum());
/// let tokens = snapshot.placement()?.tokens;
/// for member in snapshot.members() {
///     println!("{} has tokens {:?}", member.node_id, tokens.get(&member.node_id));
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct RingSnapshot {
    id: EpochRef,
    bytes: v1::SnapshotBytes,
    table: Arc<Lookup>,
}

impl RingSnapshot {
    /// Compiles `decoded`, which must be the result of verifying `bytes`. Replica sets that are the same
    /// in `base` keep their positions in the table. O(slots x rf).
    pub(crate) fn compile(
        bytes: v1::SnapshotBytes,
        decoded: Snapshot,
        base: Option<&Self>,
    ) -> Result<Self, SnapshotRefused> {
        let checksum = bytes.checksum[..]
            .try_into()
            .expect("a verified checksum has 32 bytes");
        let epoch = decoded.epoch;
        let id = EpochRef {
            generation: decoded.generation,
            epoch,
            checksum: Checksum(checksum),
        };
        let table = match base {
            Some(base) => base.table.updated(Arc::new(decoded)),
            None => Lookup::compile(Arc::new(decoded)),
        };
        let table = table.map_err(|source| SnapshotRefused::Compile { epoch, source })?;
        let table = Arc::new(table.with_services(services(&bytes)?));
        Ok(Self { id, bytes, table })
    }

    /// The base for a delta.
    pub(crate) fn held(&self) -> Held<'_> {
        Held {
            bytes: &self.bytes,
            snapshot: self.table.snapshot(),
        }
    }

    /// The generation, epoch and checksum.
    #[must_use]
    pub fn id(&self) -> EpochRef {
        self.id
    }

    /// The epoch within the generation.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.id.epoch
    }

    /// The SHA-256 checksum, which is the same on every server and client.
    #[must_use]
    pub fn checksum(&self) -> Checksum {
        self.id.checksum
    }

    /// The members, sorted by name.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.table.snapshot().members
    }

    /// The table that routes keys. Its [`Lookup::snapshot`] has the slots and the running transition.
    #[must_use]
    pub fn table(&self) -> &Arc<Lookup> {
        &self.table
    }

    /// Decodes the ring's strategy and each member's tokens or bucket. Each call costs
    /// O(members + tokens), so keep the result.
    ///
    /// # Errors
    /// The strategy is unknown to this version, or the tokens are malformed. The table still routes.
    pub fn placement(&self) -> Result<Placement, DecodeError> {
        placement(&self.bytes)
    }

    /// The encoded snapshot, for storing or forwarding.
    #[must_use]
    pub fn bytes(&self) -> &v1::SnapshotBytes {
        &self.bytes
    }
}

/// Omits the table and the bytes, which can take megabytes.
impl fmt::Debug for RingSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingSnapshot")
            .field("id", &self.id)
            .field("members", &self.members())
            .finish_non_exhaustive()
    }
}
