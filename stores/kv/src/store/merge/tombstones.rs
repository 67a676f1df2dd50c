//! Tombstone collection. Raising a replica's collection floor hides the tombstones below it at once,
//! and later transactions delete them.

use annulus_agent::store::Copy;
use annulus_ring::{Position, Slot};
use redb::ReadableTable;

use super::{Batch, Fault};
use crate::store::{catalog::AreaId, tables};

/// Limits on the rows and bytes that one transaction scans for collected tombstones.
const SWEEP_ROWS: usize = 2_048;
const SWEEP_BYTES: usize = 4 << 20;

impl Batch<'_> {
    pub fn collect(&mut self, copy: Copy, floors: &[(Slot, Position)]) {
        for (slot, floor) in floors {
            if let Some(id) = self.catalog.find(*slot, copy) {
                self.raise_floor(id, *floor);
            }
        }
    }

    pub(super) fn raise_floor(&mut self, id: AreaId, floor: Position) {
        let area = self.touch(id);
        let floor = area.held.min(Some(floor));
        if floor > area.collected {
            area.collected = floor;
            self.sweep_again(id);
            self.forget_cuts(id);
        }
    }

    /// Starts the search for a replica's collected tombstones from its first key.
    pub(super) fn sweep_again(&mut self, id: AreaId) {
        self.touch(id).unswept = true;
        self.catalog.unswept.insert(id, Vec::new());
    }

    /// Deletes some collected tombstones from disk. Returns whether any replica was waiting for that.
    pub(super) fn sweep_tombstones(&mut self) -> Result<bool, Fault> {
        let had_work = !self.catalog.unswept.is_empty();
        let (mut rows, mut bytes) = (0, 0);
        while rows < SWEEP_ROWS
            && bytes < SWEEP_BYTES
            && let Some((id, from)) = self.catalog.unswept.pop_first()
        {
            let floor = self.touch(id).collected;
            let (first, end) = (tables::record_key(id, &from), tables::area_bounds(id).1);
            let (mut hidden, mut rest) = (Vec::new(), None);
            for row in self.records.range(first.as_slice()..end.as_slice())? {
                let (row_key, row) = row?;
                let key = &row_key.value()[end.len()..];
                if rows >= SWEEP_ROWS || bytes >= SWEEP_BYTES {
                    rest = Some(key.to_vec());
                    break;
                }
                (rows, bytes) = (rows + 1, bytes + row.value().len());
                if let Some((version, None)) = tables::parse_row(row.value())
                    && Some(version) <= floor
                {
                    hidden.push((key.to_vec(), version));
                }
            }
            for (key, version) in hidden {
                self.swept += u64::from(self.delete(id, &key, version)?);
            }
            // Count one row per replica, so that many empty replicas also reach the limit per
            // transaction.
            rows += 1;
            self.touch(id).unswept = rest.is_some();
            self.catalog.unswept.extend(rest.map(|rest| (id, rest)));
        }
        Ok(had_work)
    }
}
