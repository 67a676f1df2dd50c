//! Records, and the reads and summaries that a store returns for a replica.

use std::{fmt, sync::Arc};

use annulus_ring::{Position, Slot};
use bytes::Bytes;

#[cfg(doc)]
use super::RangeStore;
use super::StoreError;

/// One version of one key. A record without a value is a tombstone. It is stored, copied and digested
/// like any other record until [`RangeStore::collect`], so that the deleted key cannot come back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key's bytes, as the client gave them.
    pub key: Bytes,
    /// The write's position in its slot. The newest version of a key wins.
    pub version: Position,
    /// The value, or `None` for a tombstone. An empty value is not a tombstone.
    pub value: Option<Bytes>,
}

impl Record {
    /// The size of key and value in bytes, as counted by throttles and metrics.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A consistent read of one live replica, at a position that the store chooses.
pub struct Cut {
    /// `records` covers the replica's writes up to this position. On an owner it is the last assigned
    /// position, because a write is committed locally before the next cut is taken.
    pub position: Position,
    /// The records in any order, each key at its newest version up to `position`. They come from one read
    /// transaction, so later writes do not appear. A key that is overwritten after the cut is either
    /// absent or has its earlier value.
    pub records: Records,
}

impl fmt::Debug for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cut")
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

/// A divergent record: one that differs from the owner's record of the key, because it is damaged or is
/// an unacknowledged write of a deposed owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stray {
    /// The key of the divergent record.
    pub key: Bytes,
    /// The version of the divergent record.
    pub version: Position,
    /// The owner's record of the key, which replaces it. `None` if the owner has no such key.
    pub instead: Option<Record>,
}

/// The keys and versions of a replica, in any order.
pub type Versions = Box<dyn Iterator<Item = Result<(Bytes, Position), StoreError>> + Send>;

/// The records of a replica, in any order.
pub type Records = Box<dyn Iterator<Item = Result<Record, StoreError>> + Send>;

/// Maps a key to its slot.
pub type SlotOf = Arc<dyn Fn(&[u8]) -> Slot + Send + Sync>;

/// The total size of all live replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Sum of [`Record::payload_bytes`], tombstones included.
    pub bytes: u64,
    /// The number of keys that have a value.
    pub keys: u64,
}

/// A replica's digest ([`crate::digest`]) at a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestAt {
    /// The digest covers all records with a version up to this position.
    pub cut: Position,
    /// The result of [`crate::digest::Sum::to_bytes`].
    pub digest: [u8; 32],
    /// The number of records, tombstones included.
    pub records: u64,
}

/// The position up to which a replica has every write, and whether it has a gap above that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watermark {
    /// The replica has every write up to this position. `None` until it holds the *base* of an ownership
    /// term: everything that the owner held when the term began.
    pub held: Option<Position>,
    /// Whether records above `held` are stored too. The replica then has a gap and needs repair.
    pub pending: bool,
}
