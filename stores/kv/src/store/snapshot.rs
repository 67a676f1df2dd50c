//! Reads the values of one live replica at one point in time, without paying for its deleted keys.

use std::ops::{Bound, ControlFlow, Range};

use annulus_agent::store::{Copy, KeyHash, Page, Record, StoreError};
use annulus_ring::{Position, Slot};
use bytes::Bytes;

use super::{
    Store,
    dead::{Ranges, min_rows},
    rows::{self, Body},
    scan::ReplicaReader,
};

/// A page ends after this many deleted keys that no dead range covers yet.
const MAX_PAGE_STEPS: usize = 65_536;

/// A live replica at one point in time. Its reads may wait for the disk.
pub(crate) struct SlotSnapshot {
    reader: ReplicaReader,
    dead: Ranges,
}

impl Store {
    pub(crate) fn snapshot(&self, slot: Slot) -> Result<SlotSnapshot, StoreError> {
        let take = || {
            let reader = self.reading(slot, Copy::Live)?;
            let dead = (reader.commits).and_then(|commits| self.shared().dead.after(commits));
            Ok::<_, StoreError>((reader, dead))
        };
        let (reader, dead) = match take()? {
            // A commit and a survey have come in between.
            (_, None) => take()?,
            taken => taken,
        };
        let dead = dead.unwrap_or_default();
        Ok(SlotSnapshot { reader, dead })
    }
}

impl SlotSnapshot {
    /// The newest record of a key, which may be a tombstone.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.reader.get(key)
    }

    /// The position up to which tombstones may be gone.
    pub fn collected(&self) -> Option<Position> {
        self.reader.area.collected
    }

    /// The hash that orders the records, before their keys do.
    pub fn order(&self) -> KeyHash {
        self.reader.area.extent.order
    }

    /// Visits keys and their values in [order](Self::order), from the place of the key `from`, until `visit` returns
    /// false. It also gets some of the deleted keys, without a value. With a `prefix`, which must determine the hash, the
    /// scan ends after the keys that start with it.
    pub fn visit(
        &self,
        from: Option<&[u8]>,
        prefix: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> bool,
    ) -> Result<(), StoreError> {
        let extent = self.reader.area.extent;
        let mut range = extent.records();
        if let Some(from) = from {
            range.start = range.start.max(extent.record_key(from));
        }
        let bounds = prefix.map(|key| lsm_tree::range::prefix_to_range(&extent.record_key(key)));
        if let Some((_, Bound::Excluded(end))) = bounds {
            range.end = range.end.min(Bytes::copy_from_slice(&end));
        }
        self.scan(range, |key, body| {
            visit(key, body.and_then(|(_, value)| value))
        })
    }

    /// As [`annulus_agent::RangeStore::read_page`], but without tombstones. Even a page that is not the last may be empty.
    pub fn page(
        &self,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Page, StoreError> {
        let (mut records, mut next) = (Vec::<Record>::new(), None);
        let (mut bytes, mut steps) = (0, 0);
        self.scan(self.reader.rows_after(after)?, |key, body| {
            let Some(body @ (_, Some(value))) = body else {
                steps += 1;
                next = (steps >= MAX_PAGE_STEPS).then(|| self.reader.cursor(key));
                return next.is_none();
            };
            bytes += key.len() + value.len();
            match records.last() {
                Some(last) if records.len() >= max_records || bytes > max_bytes => {
                    next = Some(self.reader.cursor(&last.key));
                }
                _ => records.push(rows::record(key, body)),
            }
            next.is_none()
        })?;
        let watermark = self.reader.area.held.unwrap_or_default();
        Ok(Page::new(watermark, records, next))
    }

    /// Steps through `range`, and looks for a dead range to jump over once it has met many deleted keys in a row.
    fn scan(
        &self,
        range: Range<Bytes>,
        mut visit: impl FnMut(&[u8], Option<Body<'_>>) -> bool,
    ) -> Result<(), StoreError> {
        let (reader, min_rows) = (&self.reader, min_rows());
        let (mut next, mut is_damaged) = (Some(range.start), false);
        let (mut first_dead, mut steps) = (Vec::new(), 0_usize);
        while let Some(from) = next.take() {
            let step = |row_key: &[u8], row: Option<&[u8]>| {
                let body = row.and_then(|row| rows::parse_row(row_key, row));
                is_damaged = row.is_some() && body.is_none();
                if is_damaged || !visit(rows::client_key(row_key), body) {
                    return ControlFlow::Break(());
                }
                if matches!(body, Some((_, Some(_)))) {
                    steps = 0;
                    return ControlFlow::Continue(());
                }
                if steps == 0 {
                    row_key.clone_into(&mut first_dead);
                }
                steps += 1;
                if !steps.is_multiple_of(min_rows) {
                    return ControlFlow::Continue(());
                }
                let Some((_, dead)) = self.dead.containing(row_key) else {
                    reader.shared.dead.hint(reader.id, &first_dead);
                    return ControlFlow::Continue(());
                };
                next = Some(dead.end.clone());
                ControlFlow::Break(())
            };
            let scanned = reader.view.scan_entries(from..range.end.clone(), step);
            scanned.map_err(|error| reader.failed(error))?;
        }
        match is_damaged {
            true => Err(reader.damaged()),
            false => Ok(()),
        }
    }
}
