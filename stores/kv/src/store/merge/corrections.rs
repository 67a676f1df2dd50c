//! Records damage, and brings a replica's metadata in line with the rows that a read-back found.

use std::ops::Range;

use annulus_agent::digest::Sum;
use annulus_ring::Position;
use bytes::Bytes;

use super::{Batch, Fault};
use crate::store::{
    catalog::{AreaId, Size},
    rows,
};

/// How a replica's rows differed from its metadata. Later writes change both alike, so it stays true.
#[derive(Default)]
pub(in crate::store) struct Correction {
    /// The replica's [`basis`](crate::store::catalog::Running::basis) at the time.
    pub basis: u64,
    pub sum: Sum,
    pub size: Size,
    /// The keys of rows that fail their checksum. The differences leave them out.
    pub unreadable: Vec<Bytes>,
    /// Collected tombstones that their index has lost.
    pub unswept: Vec<(Bytes, Position)>,
    /// The highest version among the rows.
    pub newest: Option<Position>,
    /// Whether the version index may be incomplete.
    pub is_damaged: bool,
}

impl Batch<'_> {
    /// Stops reads of the replicas that have rows in `lost`, until their next read-back.
    pub fn mark_damaged(&mut self, lost: &Range<Bytes>) {
        self.dead.clear(&mut self.catalog.summary);
        // The catalog in memory is whole. Write it again, and hide older rows of replicas that are gone.
        for id in (1..=self.catalog.summary.last_area).map(AreaId) {
            if lost.contains(&rows::area_key(id)) {
                match self.catalog.area(id) {
                    Some(_) => _ = self.touch(id),
                    None => _ = self.removed.insert(id),
                }
            }
        }
        let overlaps = |start: &[u8], end: &[u8]| start < &lost.end[..] && &lost.start[..] < end;
        let hit = self.catalog.areas().filter(|(id, area)| {
            rows::ranges(*id, area).any(|range| overlaps(&range.start, &range.end))
        });
        for id in Vec::from_iter(hit.map(|(id, _)| id)) {
            let area = self.touch(id);
            area.damaged = true;
            area.running.basis += 1;
        }
    }

    /// Fails if the replica was corrected or damaged since the read-back began.
    pub fn correct(&mut self, id: AreaId, correction: Correction) -> Result<(), Fault> {
        let area = self.catalog.area(id);
        let Some(area) = area.filter(|area| area.role.copy().is_some()) else {
            return Ok(());
        };
        if area.running.basis != correction.basis {
            return match area.damaged {
                true => Err(self.damaged(id)),
                false => Ok(()),
            };
        }
        let area = self.touch(id);
        area.running.sum.append(correction.sum);
        area.size.add(1, correction.size);
        area.running.basis += 1;
        (area.running.known, area.damaged) = (true, false);
        if correction.is_damaged {
            correction.newest.into_iter().for_each(|at| area.took(at));
            area.unindexed = area.highest();
            self.forget_cuts(id);
        }
        // No write replaces such a row.
        let unreadable = correction.unreadable.into_iter();
        self.changes.extend(unreadable.map(|key| (key, None)));
        for (key, version) in correction.unswept {
            self.delete(id, &key, version)?;
        }
        Ok(())
    }

    /// Deletes the rows `keys` of `range` as if the engine had discarded them.
    pub fn lose(&mut self, range: &Range<Bytes>, keys: Vec<Bytes>) {
        self.mark_damaged(range);
        self.changes.extend(keys.into_iter().map(|key| (key, None)));
    }

    /// Changes a byte of a row without updating anything else.
    pub fn corrupt(&mut self, id: AreaId, row_key: Bytes) -> Result<(), Fault> {
        let row = self.row(id, &row_key)?.ok_or_else(|| self.damaged(id))?;
        let mut row = row.to_vec();
        row[0] ^= 1;
        self.changes.insert(row_key, Some(row.into()));
        Ok(())
    }
}
