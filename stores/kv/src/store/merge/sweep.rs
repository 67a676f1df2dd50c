//! Deletes rows that are no longer visible, a few with each commit: those of dropped replicas, and
//! tombstones below a collection floor.

use std::ops::{ControlFlow, Range};

use annulus_agent::store::Copy;
use annulus_ring::{Position, Slot};
use bytes::Bytes;

use super::{Batch, Fault};
use crate::store::{
    catalog::{AreaId, Role},
    handle::View,
    rows,
};

/// What one commit may still scan. A replica counts as a row, so that many empty ones reach the limit too.
struct Budget {
    rows: usize,
    bytes: usize,
}

impl Budget {
    fn new() -> Self {
        Self {
            rows: 1_024,
            bytes: 4 << 20,
        }
    }

    fn spend(&mut self, bytes: usize) -> bool {
        let is_left = self.rows > 0 && self.bytes > 0;
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        is_left
    }
}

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
        self.catalog.unswept.insert(id, Bytes::new());
    }

    /// Whether the jobs have left rows to delete.
    pub fn added_sweeping(&self) -> bool {
        let mut areas = self.touched.keys().filter_map(|id| self.catalog.area(*id));
        areas.any(|area| area.unswept || area.role == Role::Dropped)
    }

    /// Deletes some rows. Call it before any other change. Returns whether it got anywhere.
    pub fn sweep(&mut self) -> Result<bool, Fault> {
        if self.catalog.unswept.is_empty() && self.catalog.dropped.is_empty() {
            return Ok(false);
        }
        let (view, mut advanced) = (self.shared.engine.view()?, false);
        for drops in [false, true] {
            let mut budget = Budget::new();
            let catalog = &self.catalog;
            let waiting = if drops {
                &catalog.dropped
            } else {
                &catalog.unswept
            };
            let waiting = waiting.iter().take(budget.rows);
            for (id, from) in Vec::from_iter(waiting.map(|(id, from)| (*id, from.clone()))) {
                let swept = match drops {
                    _ if !budget.spend(0) => break,
                    true => self.sweep_dropped(&view, id, from, &mut budget),
                    false => self.sweep_tombstones(&view, id, from, &mut budget),
                };
                match swept {
                    Ok(swept) => advanced |= swept,
                    // The damage must be removed first.
                    Err(Fault::Refused(_)) => {}
                    Err(fault) => return Err(fault),
                }
            }
        }
        Ok(advanced)
    }

    /// Visits the rows of `range` from the key `from` on. Returns the key at which the budget ran out.
    fn scan(
        &self,
        (view, id): (&View, AreaId),
        range: Range<Bytes>,
        from: &Bytes,
        budget: &mut Budget,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<Option<Bytes>, Fault> {
        let mut rest = None;
        let range = range.start.max(from.clone())..range.end;
        let scanned = view.scan(range, |key, row| {
            if !budget.spend(row.len()) {
                rest = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            visit(key, row);
            ControlFlow::Continue(())
        });
        scanned.map_err(|error| self.fault(id, error))?;
        Ok(rest)
    }

    fn sweep_tombstones(
        &mut self,
        view: &View,
        id: AreaId,
        from: Bytes,
        budget: &mut Budget,
    ) -> Result<bool, Fault> {
        let area = self.catalog.area(id).expect("the id came from the catalog");
        let (floor, mut hidden) = (area.collected, Vec::new());
        let range = area.extent.tombstones();
        let rest = self.scan((view, id), range, &from, budget, |key, row| {
            // A read-back finds the tombstone of a damaged index row.
            let version = rows::parse_tombstone(key, row);
            if version <= floor {
                hidden.push((Bytes::copy_from_slice(key), version));
            }
        })?;
        for (row_key, version) in hidden {
            if let Some(version) = version {
                self.swept += u64::from(self.delete(id, rows::client_key(&row_key), version)?);
            }
            self.changes.insert(row_key, None);
        }
        match rest {
            Some(rest) => drop(self.catalog.unswept.insert(id, rest)),
            None => {
                self.catalog.unswept.remove(&id);
                self.touch(id).unswept = false;
            }
        }
        Ok(true)
    }

    fn sweep_dropped(
        &mut self,
        view: &View,
        id: AreaId,
        from: Bytes,
        budget: &mut Budget,
    ) -> Result<bool, Fault> {
        let area = self.catalog.area(id).expect("the id came from the catalog");
        self.dead.forget(&area.extent.records());
        let ranges = Vec::from_iter(rows::ranges(id, area));
        let (mut keys, mut rest, mut fresh) = (Vec::new(), None, None);
        if from.is_empty() {
            let mut is_ready = true;
            for range in &ranges {
                is_ready &= self.shared.engine.drop_range(range)?;
            }
            if !is_ready {
                return Ok(false);
            }
            // What the engine dropped just now may have hidden older rows.
            fresh = Some(self.shared.engine.view()?);
        }
        let view = fresh.as_ref().unwrap_or(view);
        for range in ranges {
            rest = self.scan((view, id), range, &from, budget, |key, _| {
                keys.push((Bytes::copy_from_slice(key), None));
            })?;
            if rest.is_some() {
                break;
            }
        }
        self.changes.extend(keys);
        match rest {
            Some(rest) => drop(self.catalog.dropped.insert(id, rest)),
            None => {
                self.catalog.remove(id);
                self.removed.insert(id);
            }
        }
        Ok(true)
    }
}
