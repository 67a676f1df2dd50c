//! Reads several keys of one live replica at one point in time.

use annulus_agent::store::{Copy, KeyHash, Record, StoreError};
use annulus_ring::{Position, Slot};

use super::{Store, rows, scan::ReplicaReader};

/// A live replica at one point in time. Its reads may wait for the disk.
pub(crate) struct SlotSnapshot(ReplicaReader);

impl Store {
    pub(crate) fn snapshot(&self, slot: Slot) -> Result<SlotSnapshot, StoreError> {
        self.reading(slot, Copy::Live).map(SlotSnapshot)
    }
}

impl SlotSnapshot {
    /// The newest record of a key, which may be a tombstone.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.0.get(key)
    }

    /// The position up to which tombstones may be gone.
    pub fn collected(&self) -> Option<Position> {
        self.0.area.collected
    }

    /// The hash that orders the records, before their keys do.
    pub fn order(&self) -> KeyHash {
        self.0.area.extent.order
    }

    /// Visits keys and their values in [order](Self::order), from the place of the key `from`, until `visit` returns
    /// false. A tombstone has no value.
    pub fn visit(
        &self,
        from: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> bool,
    ) -> Result<(), StoreError> {
        let extent = self.0.area.extent;
        let mut range = extent.records();
        if let Some(from) = from {
            range.start = range.start.max(extent.record_key(from));
        }
        self.0.try_scan(range, |row_key, row| {
            let (_, value) = rows::parse_row(row_key, row)?;
            Some(visit(rows::client_key(row_key), value))
        })
    }
}
