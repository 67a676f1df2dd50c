//! The operations of one commit. This file merges records by version.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use annulus_agent::store::{Copy, CopyCursor, Record, StoreError, Stray};
use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;
use parking_lot::MutexGuard;

use super::{
    Shared, StoreFault,
    catalog::{Area, AreaId, Catalog, Role, is_collected},
    dead,
    rows::{self, SUMMARY_KEY, Summary},
    undo::{Delta, Noted},
};
use crate::engine::{Change, EngineError, successor};

mod corrections;
mod intake;
mod repartition;
mod roles;
mod split;
mod survey;
mod sweep;

pub(super) use corrections::Correction;
pub(super) use intake::Origin;
pub(crate) use intake::PositionTaken;

/// A copy indexes only this many positions before its cut. Peers ask for no older tail unless they were
/// behind even then.
const INDEXED_BEFORE_CUT: u64 = 16;
/// For fewer records, lookups are cheaper than a scan.
const MIN_SCANNED_PAGE: usize = 64;

/// Why a job failed.
pub(super) enum Fault {
    /// The job was rejected. The records before the one that caused it are stored, and the commit goes on.
    Refused(StoreError),
    /// The storage engine failed, which aborts the commit and fails the store.
    Engine(EngineError),
}

impl From<EngineError> for Fault {
    fn from(error: EngineError) -> Self {
        Self::Engine(error)
    }
}

/// The changes of one commit, and the catalog as it will be afterward.
pub(super) struct Batch<'a> {
    shared: &'a Shared,
    pub catalog: &'a mut Catalog,
    dead: MutexGuard<'a, dead::Index>,
    changes: BTreeMap<Bytes, Option<Bytes>>,
    touched: BTreeMap<AreaId, Touched>,
    removed: BTreeSet<AreaId>,
    /// Tombstones deleted from disk.
    swept: u64,
}

/// What the transaction did to one replica.
#[derive(Default)]
struct Touched {
    /// The replica's watermark before the transaction.
    start: Position,
    /// The oldest cut whose digest can still be computed; see [`Noted::floor`].
    floor: Position,
    deltas: Vec<(Position, Delta)>,
}

/// The changes to publish to readers once the transaction is durable.
pub(super) struct Outcome {
    pub summary: Summary,
    /// The new metadata of each changed replica, or `None` if it was deleted.
    pub areas: Vec<(AreaId, Option<Arc<Area>>)>,
    /// Entries for the digest undo log, which must be added before the commit.
    pub noted: Vec<Noted>,
    /// Tombstones deleted from disk.
    pub swept: u64,
}

/// Records to merge into one replica, and the updates to its metadata.
pub(super) struct Merge {
    pub slot: Slot,
    pub copy: Copy,
    pub records: Vec<Record>,
    pub origin: Origin,
    pub through: Option<Position>,
    /// Whether to mark the replica as completely copied.
    pub completes: bool,
    /// An owner's term, and the position up to which its records are acknowledged.
    pub acknowledged: Option<(Epoch, Position)>,
    /// A new collection floor, applied after the records and the watermark.
    pub collected: Option<Position>,
    /// Where the copy continues after these records.
    pub cursor: Option<CopyCursor>,
}

impl Merge {
    /// Only records.
    pub fn new(slot: Slot, copy: Copy, records: Vec<Record>, origin: Origin) -> Self {
        Self {
            slot,
            copy,
            records,
            origin,
            through: None,
            completes: false,
            acknowledged: None,
            collected: None,
            cursor: None,
        }
    }

    /// This owner's writes.
    pub fn own(slot: Slot, records: Vec<Record>, acknowledged: Option<Position>) -> Self {
        let term = records.first().map(|record| record.version.reign);
        Self {
            acknowledged: term.zip(acknowledged),
            ..Self::new(slot, Copy::Live, records, Origin::Own)
        }
    }

    /// The writes of the owner of `term`.
    pub fn replicated(
        slot: Slot,
        copy: Copy,
        term: Epoch,
        records: Vec<Record>,
        acknowledged: Option<Position>,
    ) -> Self {
        Self {
            acknowledged: acknowledged.map(|at| (term, at)),
            ..Self::new(slot, copy, records, Origin::Owner(term))
        }
    }
}

impl<'a> Batch<'a> {
    pub fn open(shared: &'a Shared, catalog: &'a mut Catalog) -> Self {
        Self {
            shared,
            catalog,
            dead: shared.dead.index.lock(),
            changes: BTreeMap::new(),
            touched: BTreeMap::new(),
            removed: BTreeSet::new(),
            swept: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.touched.is_empty() && self.removed.is_empty()
    }

    /// Returns the rows to commit, and what to show readers afterward.
    pub fn close(mut self) -> (Vec<Change>, Outcome) {
        self.catalog.summary.commits += 1;
        let is_level_9 = !self.shared.has_lineage.load(Relaxed);
        self.dead
            .apply(&mut self.changes, &mut self.catalog.summary, is_level_9);
        self.shared.dead.publish(&self.dead);
        let mut outcome = Outcome {
            summary: self.catalog.summary.clone(),
            areas: Vec::new(),
            noted: Vec::new(),
            swept: self.swept,
        };
        let summary = Some(outcome.summary.row());
        self.changes.insert(SUMMARY_KEY.into(), summary);
        for (id, touched) in self.touched {
            let Some(area) = self.catalog.shared_area(id) else {
                continue;
            };
            let row = rows::area_row(id, &area);
            self.changes.insert(rows::area_key(id), Some(row));
            if area.role == Role::Live {
                outcome.noted.push(Noted {
                    area: id,
                    start: touched.start,
                    floor: touched.floor,
                    deltas: touched.deltas,
                });
            }
            outcome.areas.push((id, Some(area)));
        }
        for id in self.removed {
            self.changes.insert(rows::area_key(id), None);
            outcome.areas.push((id, None));
        }
        (Vec::from_iter(self.changes), outcome)
    }

    /// Turns a failed read of a replica into a rejection if it met damage.
    fn fault(&self, id: AreaId, error: EngineError) -> Fault {
        match (error, self.catalog.area(id)) {
            (EngineError::Damaged(_), Some(area)) => {
                Fault::Refused(self.shared.damaged(id, area.slot))
            }
            (error @ EngineError::NoDescriptors, _) => {
                Fault::Refused(StoreFault::engine("read", &error).into())
            }
            (error, _) => Fault::Engine(error),
        }
    }

    fn damaged(&self, id: AreaId) -> Fault {
        self.fault(id, EngineError::Damaged("a row is invalid".into()))
    }

    /// A row of a replica, with the changes so far.
    fn row(&self, id: AreaId, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        if self.shared.fails_commits.load(Relaxed) && key.last().is_some_and(|last| last % 2 == 1) {
            return Err(self.fault(id, EngineError::NoDescriptors));
        }
        match self.changes.get(key) {
            Some(changed) => Ok(changed.clone()),
            None => (self.shared.engine.get(key)).map_err(|error| self.fault(id, error)),
        }
    }

    fn put_row(&mut self, key: Bytes, parts: &[&[u8]]) {
        let row = rows::seal(&key, parts);
        self.changes.insert(key, Some(row));
    }

    pub fn find(&self, slot: Slot, copy: Copy) -> Result<AreaId, Fault> {
        self.catalog
            .find(slot, copy)
            .ok_or(Fault::Refused(StoreError::Missing { slot, copy }))
    }

    /// Returns a replica's metadata for modification, and marks it to be written by [`Self::close`].
    pub fn touch(&mut self, id: AreaId) -> &mut Area {
        let area = self
            .catalog
            .area_mut(id)
            .expect("the id came from the catalog");
        self.touched.entry(id).or_insert_with(|| Touched {
            start: area.held.unwrap_or_default(),
            ..Touched::default()
        });
        if self.shared.has_lineage.load(Relaxed) {
            area.lineage.get_or_insert_default();
        } else {
            area.lineage = None;
        }
        area
    }

    /// Raises the watermark to `through`. Digests at earlier cuts can then no longer be computed.
    pub fn jump(&mut self, id: AreaId, through: Position) {
        let area = self.touch(id);
        if area.held.is_none_or(|held| held < through) {
            area.took_through(through);
            self.forget_cuts_before_watermark(id);
        }
    }

    fn forget_cuts_before_watermark(&mut self, id: AreaId) {
        let floor = self.touch(id).held.unwrap_or_default();
        self.touched.get_mut(&id).expect("touched above").floor = floor;
    }

    /// Makes the digests at earlier cuts unavailable. Call it when records changed other than by a
    /// write, because the undo log cannot reverse such a change.
    fn forget_cuts(&mut self, id: AreaId) {
        let floor = self.touch(id).highest().unwrap_or_default();
        self.touched.get_mut(&id).expect("touched above").floor = floor;
    }

    /// Merges records into a replica. A key's newest version wins, regardless of the order of arrival.
    pub fn merge(&mut self, mut merge: Merge) -> Result<(), Fault> {
        let id = self.find(merge.slot, merge.copy)?;
        // Ignore records up to the collection floor, which could resurrect a key whose tombstone is gone.
        let collected = self.touch(id).collected;
        let is_kept = |record: &Record| Some(record.version) > collected;
        if merge.origin != Origin::Own {
            merge.records.retain(is_kept);
        }
        let cut = (merge.cursor.as_ref().map(|cursor| cursor.cut))
            .or(merge.through.filter(|_| merge.completes));
        let old = cut.map(|cut| self.touch(id).settled_before(cut, INDEXED_BEFORE_CUT));
        self.take_in(id, &merge.records, merge.origin, old)?;
        let area = self.touch(id);
        area.complete |= merge.completes;
        area.cursor = (merge.cursor.or(area.cursor.take())).filter(|_| !area.complete);
        if let Some(through) = merge.through {
            self.jump(id, through);
        }
        if let Some((term, at)) = merge.acknowledged {
            self.touch(id).acknowledge(term, at);
        }
        if let Some(floor) = merge.collected {
            self.raise_floor(id, floor);
        }
        Ok(())
    }

    /// As [`Self::merge`], but also stores records below the collection floor.
    pub fn restore(&mut self, slot: Slot, copy: Copy, records: &[Record]) -> Result<(), Fault> {
        self.take_in(self.find(slot, copy)?, records, Origin::Fetched, None)
    }

    /// True if the engine has no row of these keys. One scan shows that for a page of a copy, which is in
    /// the order of rows, and saves a lookup per record.
    fn engine_lacks(&mut self, id: AreaId, records: &[Record]) -> Result<bool, Fault> {
        let area = self.touch(id);
        let (extent, running) = (area.extent, area.running);
        if running.known && running.sum.records == 0 {
            return Ok(true);
        }
        let keys = Vec::from_iter(records.iter().map(|record| extent.record_key(&record.key)));
        let ([first, .., last], true) = (
            &keys[..],
            keys.len() >= MIN_SCANNED_PAGE && keys.is_sorted(),
        ) else {
            return Ok(false);
        };
        let mut is_empty = true;
        let scanned = (self.shared.engine.view()?).scan(first.clone()..successor(last), |_, _| {
            is_empty = false;
            ControlFlow::Break(())
        });
        Ok(scanned.is_ok() && is_empty)
    }

    fn index(&mut self, id: AreaId, version: Position, key: &[u8]) {
        if Some(version) > self.touch(id).unindexed {
            self.put_row(rows::version_key(id, version), &[key]);
        }
    }

    /// Stores a record, but not in the version index, and returns the change of the digest. `None` if the
    /// key already has this record or a newer one. Records with a place in the slot's order go through [`Self::take_in`].
    pub fn store_row(&mut self, id: AreaId, record: &Record) -> Result<Option<Delta>, Fault> {
        self.store_row_if(id, record, false)
    }

    /// As [`Self::store_row`]. With `is_new`, only this commit can have a row of the key.
    fn store_row_if(
        &mut self,
        id: AreaId,
        record: &Record,
        is_new: bool,
    ) -> Result<Option<Delta>, Fault> {
        let area = self.touch(id);
        let (row_key, floor) = (area.extent.record_key(&record.key), area.collected);
        let mut delta = Delta::default();
        if (!is_new || self.changes.contains_key(&row_key))
            && let Some(row) = self.row(id, &row_key)?
        {
            let former = rows::parse_row(&row_key, &row).ok_or_else(|| self.damaged(id))?;
            if former.0 > record.version || former == (record.version, record.value.as_deref()) {
                return Ok(None);
            }
            let removed = self.touch(id).discount(&record.key, former);
            delta.removed = (!is_collected(floor, former)).then_some(removed);
            self.unindex(id, &row_key, former);
        }
        let body = (record.version, record.value.as_deref());
        let added = self.touch(id).count(&record.key, body);
        if record.value.is_none() {
            let area = self.touch(id);
            area.newest_tombstone = area.newest_tombstone.max(Some(record.version));
            let version = rows::position_bytes(record.version);
            self.put_row(rows::tombstone_key(&row_key), &[&version]);
            self.sample_delete(id, &row_key, record.version);
        }
        let (header, value) = rows::record_parts(record);
        self.put_row(row_key, &[&header, value]);
        match is_collected(floor, body) {
            true => self.sweep_again(id),
            false => delta.added = Some(added),
        }
        Ok(Some(delta))
    }

    /// Removes a record that is replaced or deleted from both indexes.
    fn unindex(&mut self, id: AreaId, row_key: &[u8], (version, value): rows::Body<'_>) {
        if Some(version) > self.touch(id).unindexed {
            self.changes.insert(rows::version_key(id, version), None);
        }
        if value.is_none() {
            self.changes.insert(rows::tombstone_key(row_key), None);
        }
    }

    /// The version of a key's record, with the changes so far.
    pub fn version_of(&mut self, id: AreaId, key: &[u8]) -> Result<Option<Position>, Fault> {
        let row_key = self.touch(id).extent.record_key(key);
        let Some(row) = self.row(id, &row_key)? else {
            return Ok(None);
        };
        let (version, _) = rows::parse_row(&row_key, &row).ok_or_else(|| self.damaged(id))?;
        Ok(Some(version))
    }

    /// Deletes the record of `key` if it has this version. Returns whether it did.
    fn delete(&mut self, id: AreaId, key: &[u8], version: Position) -> Result<bool, Fault> {
        let row_key = self.touch(id).extent.record_key(key);
        let Some(row) = self.row(id, &row_key)? else {
            return Ok(false);
        };
        let body = rows::parse_row(&row_key, &row).ok_or_else(|| self.damaged(id))?;
        if body.0 != version {
            return Ok(false);
        }
        self.touch(id).discount(key, body);
        self.unindex(id, &row_key, body);
        self.sample_delete(id, &row_key, version);
        self.changes.insert(row_key, None);
        Ok(true)
    }

    /// As [`Self::replace_divergent`], and raises the watermark to `through`.
    pub fn replace_divergent_through(
        &mut self,
        slot: Slot,
        copy: Copy,
        divergent: &[Stray],
        through: Position,
    ) -> Result<(), Fault> {
        let id = self.find(slot, copy)?;
        self.replace_divergent(slot, copy, divergent)?;
        self.jump(id, through);
        Ok(())
    }

    /// Deletes a former owner's divergent records, and stores the new owner's versions in their place.
    pub fn replace_divergent(
        &mut self,
        slot: Slot,
        copy: Copy,
        divergent: &[Stray],
    ) -> Result<(), Fault> {
        let id = self.find(slot, copy)?;
        let replaced = divergent.iter().try_for_each(|record| {
            if self.delete(id, &record.key, record.version)? {
                self.take_in(id, record.instead.as_slice(), Origin::Fetched, None)?;
            }
            Ok(())
        });
        self.forget_cuts(id);
        replaced
    }
}
