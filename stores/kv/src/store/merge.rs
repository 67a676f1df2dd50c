//! The operations of a write transaction: merging records by version, and changing replicas' roles.

use std::collections::BTreeMap;

use annulus_agent::{
    digest::{self, Sum},
    store::{Copy, CopyCursor, Held, Record, StoreError, Stray},
};
use annulus_ring::{Epoch, Position, SessionId, Slot};
use redb::{ReadableTable, Table, WriteTransaction};

use super::{
    catalog::{Area, AreaId, Catalog, Role},
    changes::{Changes, Tracked},
    running::Running,
    tables::{self, AREAS, META, NEXT_AREA_KEY, RECORDS, SLOT_BITS_KEY, VERSIONS},
    undo::{Delta, Noted},
};

mod repartition;
mod tombstones;

/// The number of rows of dropped replicas that one transaction deletes.
const DROP_PIECE: usize = 512;

/// Why a job failed.
pub(super) enum Fault {
    /// The job was rejected without a partial effect. The transaction continues.
    Refused(StoreError),
    /// The storage engine failed, which aborts the transaction and fails the store.
    Engine(redb::Error),
}

impl<E: Into<redb::Error>> From<E> for Fault {
    fn from(error: E) -> Self {
        Self::Engine(error.into())
    }
}

/// An open write transaction with its tables, and the catalog as it will be after the commit.
pub(super) struct Batch<'txn> {
    records: Tracked<'txn>,
    versions: Tracked<'txn>,
    areas: Table<'txn, u64, &'static [u8]>,
    meta: Table<'txn, &'static str, u64>,
    catalog: &'txn mut Catalog,
    touched: BTreeMap<AreaId, Touched>,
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
    removed: bool,
}

/// The changes to publish to readers once the transaction is durable.
pub(super) struct Outcome {
    /// The new metadata of each changed replica, or `None` if it was deleted.
    pub areas: Vec<(AreaId, Option<Area>)>,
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
    pub through: Option<Position>,
    /// Whether to mark the replica as completely copied.
    pub completes: bool,
    pub acknowledged: Option<Position>,
    /// A new collection floor, applied after the records and the watermark.
    pub collected: Option<Position>,
    /// Where the copy continues after these records.
    pub cursor: Option<CopyCursor>,
}

impl<'txn> Batch<'txn> {
    /// While a compaction runs, the keys of changed rows are added to `changes`.
    pub fn open(
        txn: &'txn WriteTransaction,
        catalog: &'txn mut Catalog,
        changes: Option<&'txn mut Changes>,
    ) -> Result<Self, redb::Error> {
        let (records, versions) = changes.map(|[one, other]| (one, other)).unzip();
        Ok(Self {
            records: Tracked::new(txn.open_table(RECORDS)?, records),
            versions: Tracked::new(txn.open_table(VERSIONS)?, versions),
            swept: 0,
            areas: txn.open_table(AREAS)?,
            meta: txn.open_table(META)?,
            catalog,
            touched: BTreeMap::new(),
        })
    }

    /// Writes the metadata of the changed replicas, and returns what to show readers after the commit.
    pub fn close(mut self) -> Result<Outcome, redb::Error> {
        let mut outcome = Outcome {
            areas: Vec::new(),
            noted: Vec::new(),
            swept: self.swept,
        };
        for (id, touched) in self.touched {
            if touched.removed {
                self.areas.remove(id.0)?;
                self.catalog.remove(id);
                outcome.areas.push((id, None));
                continue;
            }
            let area = self
                .catalog
                .area(id)
                .expect("a touched area is in the catalog");
            self.areas.insert(id.0, tables::area_row(area).as_slice())?;
            if area.role == Role::Live {
                outcome.noted.push(Noted {
                    area: id,
                    start: touched.start,
                    floor: touched.floor,
                    deltas: touched.deltas,
                });
            }
            outcome.areas.push((id, Some(area.clone())));
        }
        Ok(outcome)
    }

    fn find(&self, slot: Slot, copy: Copy) -> Result<AreaId, Fault> {
        self.catalog
            .find(slot, copy)
            .ok_or(Fault::Refused(StoreError::Missing { slot, copy }))
    }

    /// Returns a replica's metadata for modification, and marks it to be written by [`Self::close`].
    fn touch(&mut self, id: AreaId) -> &mut Area {
        let area = self
            .catalog
            .area_mut(id)
            .expect("the id came from the catalog");
        self.touched.entry(id).or_insert_with(|| Touched {
            start: area.held.unwrap_or_default(),
            ..Touched::default()
        });
        area
    }

    /// Raises the watermark to `through`. Digests at earlier cuts can then no longer be computed.
    fn jump(&mut self, id: AreaId, through: Position) {
        let area = self.touch(id);
        if area.held.is_none_or(|held| held < through) {
            area.took_through(through);
            let floor = area.held.unwrap_or_default();
            self.touched.get_mut(&id).expect("touched above").floor = floor;
        }
    }

    /// Makes the digests at earlier cuts unavailable. Call it when records changed other than by a
    /// write, because the undo log cannot reverse such a change.
    fn forget_cuts(&mut self, id: AreaId) {
        let floor = self.touch(id).highest();
        self.touched.get_mut(&id).expect("touched above").floor = floor;
    }

    /// Merges records into a replica. A key's newest version wins, regardless of the order of arrival.
    pub fn merge(&mut self, mut merge: Merge) -> Result<(), Fault> {
        let id = self.find(merge.slot, merge.copy)?;
        // Ignore records up to the collection floor, which could resurrect a key whose tombstone is gone.
        let collected = self.touch(id).collected;
        merge
            .records
            .retain(|record| Some(record.version) > collected);
        self.take_in(id, &merge.records)?;
        let area = self.touch(id);
        area.complete |= merge.completes;
        area.cursor = (merge.cursor.or(area.cursor.take())).filter(|_| !area.complete);
        if let Some(through) = merge.through {
            self.jump(id, through);
        }
        if let Some(acknowledged) = merge.acknowledged {
            self.touch(id).acknowledge(acknowledged);
        }
        if let Some(floor) = merge.collected {
            self.raise_floor(id, floor);
        }
        Ok(())
    }

    /// As [`Self::merge`], but also stores records below the collection floor.
    pub fn restore(&mut self, slot: Slot, copy: Copy, records: &[Record]) -> Result<(), Fault> {
        self.take_in(self.find(slot, copy)?, records)
    }

    fn take_in(&mut self, id: AreaId, records: &[Record]) -> Result<(), Fault> {
        let live = self.touch(id).role == Role::Live;
        for record in records {
            let delta = self.store(id, record, live)?;
            self.touch(id).took(record.version);
            if live {
                let touched = self.touched.get_mut(&id).expect("touched above");
                touched.deltas.push((record.version, delta));
            }
        }
        Ok(())
    }

    /// Stores and indexes a record unless its key has a newer one. If `live`, returns the digest change.
    fn store(&mut self, id: AreaId, record: &Record, live: bool) -> Result<Delta, Fault> {
        let Some(delta) = self.store_row(id, record, live)? else {
            return Ok(Delta::default());
        };
        (self.versions).insert(&tables::version_key(id, record.version), &record.key)?;
        Ok(delta)
    }

    /// As [`Self::store`], but leaves the record out of the version index. `None` if the key already
    /// has this version or a newer one.
    fn store_row(
        &mut self,
        id: AreaId,
        record: &Record,
        live: bool,
    ) -> Result<Option<Delta>, Fault> {
        self.touch(id);
        let area = self.catalog.area_mut(id).expect("touched above");
        let is_hidden =
            |version, value: Option<&[u8]>| value.is_none() && Some(version) <= area.collected;
        let row_key = tables::record_key(id, &record.key);
        let (mut delta, hidden) = (
            Delta::default(),
            is_hidden(record.version, record.value.as_deref()),
        );
        if let Some(row) = self.records.get(row_key.as_slice())? {
            let Some((version, value)) = tables::parse_row(row.value()) else {
                return Err(Fault::Refused(damaged(area.slot, &record.key)));
            };
            if version >= record.version {
                return Ok(None);
            }
            let removed = digest::hash_parts(&record.key, version, value);
            delta.removed = (live && !is_hidden(version, value)).then_some(removed);
            area.running.sum.remove(removed);
            area.discount(&record.key, value);
            self.versions.remove(&tables::version_key(id, version))?;
        }
        self.records.insert(&row_key, &tables::record_row(record))?;
        let added = digest::hash(record);
        delta.added = (live && !hidden).then_some(added);
        area.running.sum.add(added);
        area.count(&record.key, record.value.as_deref());
        if record.value.is_none() {
            area.newest_tombstone = area.newest_tombstone.max(Some(record.version));
        }
        if hidden {
            self.sweep_again(id);
        }
        Ok(Some(delta))
    }

    /// Adds `difference` to a replica's running digest, unless that has been corrected since it had `basis`.
    pub fn correct_digest(&mut self, id: AreaId, basis: u64, difference: Sum, has_collected: bool) {
        let is_current = |area: &Area| area.role != Role::Dropped && area.running.basis == basis;
        if !self.catalog.area(id).is_some_and(is_current) {
            return;
        }
        let running = &mut self.touch(id).running;
        running.sum.append(difference);
        running.basis += 1;
        if has_collected {
            self.sweep_again(id);
        }
    }

    /// Deletes the record of `key` if it has this version. Returns whether it did.
    fn delete(&mut self, id: AreaId, key: &[u8], version: Position) -> Result<bool, Fault> {
        self.touch(id);
        let area = self.catalog.area_mut(id).expect("touched above");
        let row_key = tables::record_key(id, key);
        match self.records.get(row_key.as_slice())? {
            None => return Ok(false),
            Some(row) => match tables::parse_row(row.value()) {
                None => return Err(Fault::Refused(damaged(area.slot, key))),
                Some((held, _)) if held != version => return Ok(false),
                Some((_, value)) => {
                    area.running
                        .sum
                        .remove(digest::hash_parts(key, version, value));
                    area.discount(key, value);
                }
            },
        }
        self.records.remove(&row_key)?;
        self.versions.remove(&tables::version_key(id, version))?;
        Ok(true)
    }

    fn create(&mut self, slot: Slot, role: Role, attempt: u32) -> Result<AreaId, Fault> {
        let next = self.meta.get(NEXT_AREA_KEY)?.map_or(1, |next| next.value());
        self.meta.insert(NEXT_AREA_KEY, next + 1)?;
        self.catalog
            .put(AreaId(next), Area::new(slot, role, attempt));
        self.touch(AreaId(next));
        Ok(AreaId(next))
    }

    fn become_role(&mut self, id: AreaId, role: Role) {
        let mut area = self.touch(id).clone();
        area.role = role;
        area.complete |= role == Role::Live;
        self.catalog.put(id, area);
    }

    /// Creates an empty live replica for each slot that has none.
    pub fn open_live(&mut self, slots: &[Slot]) -> Result<(), Fault> {
        for slot in slots {
            if self.catalog.find(*slot, Copy::Live).is_none() {
                self.create(*slot, Role::Live, 0)?;
            }
        }
        Ok(())
    }

    /// Creates empty staging replicas, and drops those of an older session or attempt. A late call for an
    /// older session or attempt does nothing.
    pub fn open_staging(
        &mut self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), Fault> {
        for slot in slots {
            if let Some((id, area)) = self.catalog.staging(*slot) {
                if let Role::Staging(held) = area.role
                    && (held, area.attempt) >= (session, attempt)
                {
                    continue;
                }
                self.become_role(id, Role::Dropped);
            }
            self.create(*slot, Role::Staging(session), attempt)?;
        }
        Ok(())
    }

    pub fn mark_complete(
        &mut self,
        slot: Slot,
        session: SessionId,
        cut: Position,
    ) -> Result<(), Fault> {
        let id = self.find(slot, Copy::Staging(session))?;
        let area = self.touch(id);
        (area.complete, area.cursor) = (true, None);
        self.jump(id, cut);
        Ok(())
    }

    pub fn begin_terms(&mut self, slots: &[(Slot, Epoch)]) -> Result<(), Fault> {
        // Check all slots before changing any, so that a missing replica leaves no partial effect.
        for (slot, _) in slots {
            self.find(*slot, Copy::Live)?;
        }
        for (slot, term) in slots {
            let id = self.find(*slot, Copy::Live)?;
            let begin = Position::new(*term, 0);
            let area = self.touch(id);
            if area.held.is_none_or(|held| held < begin) {
                area.fork = area.held;
            }
            self.jump(id, begin);
        }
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
        for record in divergent {
            if self.delete(id, &record.key, record.version)?
                && let Some(instead) = &record.instead
            {
                self.store(id, instead, false)?;
            }
        }
        self.forget_cuts(id);
        Ok(())
    }

    pub fn promote(&mut self, session: SessionId, slots: &[Slot]) -> Result<(), Fault> {
        let staging = Copy::Staging(session);
        for slot in slots {
            if self.catalog.find(*slot, Copy::Live).is_none() {
                self.find(*slot, staging)?;
            }
        }
        for slot in slots {
            // A slot with a live replica was already promoted. An incoming replica is not in the old
            // replica set, so it never has both live and staging data.
            if self.catalog.find(*slot, Copy::Live).is_none()
                && let Some(id) = self.catalog.find(*slot, staging)
            {
                self.become_role(id, Role::Live);
            }
        }
        Ok(())
    }

    /// Gives the role `to` to each slot's `from` replica. Skips slots that have none.
    pub fn change_roles(&mut self, slots: &[Slot], from: Copy, to: Role) {
        for slot in slots {
            if let Some(id) = self.catalog.find(*slot, from) {
                self.become_role(id, to);
            }
        }
    }

    pub fn drop_staging(&mut self, session: SessionId) {
        let ids: Vec<AreaId> = self.catalog.with_role(Role::Staging(session)).collect();
        for id in ids {
            self.become_role(id, Role::Dropped);
        }
    }

    /// Doubles the number of slots: splits each live or retained replica into two, and drops staging
    /// replicas. Digests at earlier cuts become unavailable, because they cover the whole old slot.
    pub fn split(&mut self, bits: u8, slot_of: &dyn Fn(&[u8]) -> Slot) -> Result<(), Fault> {
        let known = self.meta.get(SLOT_BITS_KEY)?.map(|known| known.value());
        if known == Some(bits.into()) {
            return Ok(());
        }
        self.meta.insert(SLOT_BITS_KEY, u64::from(bits))?;
        let areas: Vec<(AreaId, Area)> = self.catalog.areas().collect();
        for (id, area) in areas {
            // Drop the unsplit replica first, because one of the new replicas may take its slot number.
            self.become_role(id, Role::Dropped);
            if matches!(area.role, Role::Staging(_) | Role::Dropped) {
                continue;
            }
            let (even, odd) = (Slot(2 * area.slot.0), Slot(2 * area.slot.0 + 1));
            let halves = [self.half(&area, even)?, self.half(&area, odd)?];
            self.distribute(id, area.slot, |key| {
                halves[usize::from(slot_of(key) == odd)]
            })?;
            halves.into_iter().for_each(|half| self.forget_cuts(half));
        }
        Ok(())
    }

    /// Creates an empty replica for one half of a split slot, with the parent's role and watermark.
    fn half(&mut self, whole: &Area, slot: Slot) -> Result<AreaId, Fault> {
        let id = self.create(slot, whole.role, whole.attempt)?;
        let mut area = whole.clone();
        (area.slot, area.size, area.running) = (slot, Some(Held::default()), Running::empty());
        self.catalog.put(id, area);
        Ok(id)
    }

    /// Copies each record of the replica `from` to the replica that `to` returns for its key.
    fn distribute(
        &mut self,
        from: AreaId,
        slot: Slot,
        to: impl Fn(&[u8]) -> AreaId,
    ) -> Result<(), Fault> {
        let (first, end) = tables::area_bounds(from);
        let mut next = first.to_vec();
        loop {
            let piece: Vec<(Vec<u8>, Vec<u8>)> = self
                .records
                .range(next.as_slice()..end.as_slice())?
                .take(DROP_PIECE)
                .map(|row| row.map(|(key, row)| (key.value().to_vec(), row.value().to_vec())))
                .collect::<Result<_, _>>()?;
            let Some((last, _)) = piece.last() else {
                return Ok(());
            };
            // Continue at the smallest key after the last one.
            next.clone_from(last);
            next.push(0);
            for (key, row) in &piece {
                let Some(record) = tables::parse_record(key, row) else {
                    let key = key.get(8..).unwrap_or_default();
                    return Err(Fault::Refused(damaged(slot, key)));
                };
                self.store(to(&record.key), &record, false)?;
            }
        }
    }

    /// Deletes some rows of dropped replicas and collected tombstones. Returns false if none were left.
    pub fn sweep(&mut self) -> Result<bool, Fault> {
        let tombstones = self.sweep_tombstones()?;
        let areas: Vec<AreaId> = self.catalog.dropped().take(DROP_PIECE).collect();
        let mut left = DROP_PIECE;
        for id in &areas {
            left = self.sweep_area(*id, left)?;
            if left == 0 {
                break;
            }
        }
        Ok(tombstones || !areas.is_empty())
    }

    /// Deletes up to `left` rows of a dropped replica, and returns how many more may be deleted.
    fn sweep_area(&mut self, id: AreaId, mut left: usize) -> Result<usize, Fault> {
        let (first, end) = tables::area_bounds(id);
        for table in [&mut self.records, &mut self.versions] {
            let piece: Vec<Vec<u8>> = table
                .range(first.as_slice()..end.as_slice())?
                .take(left)
                .map(|row| row.map(|(key, _)| key.value().to_vec()))
                .collect::<Result<_, _>>()?;
            for key in &piece {
                table.remove(key)?;
            }
            left -= piece.len();
        }
        self.touch(id);
        if left > 0 {
            self.touched.get_mut(&id).expect("touched above").removed = true;
        }
        Ok(left)
    }
}

/// The error for a record that cannot be decoded.
pub(super) fn damaged(slot: Slot, key: &[u8]) -> StoreError {
    StoreError::Damaged {
        slot,
        what: format!("the record of key {}", key.escape_ascii()),
    }
}
