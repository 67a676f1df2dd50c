//! The store's implementation of the agent's [`RangeStore`] trait.

use annulus_agent::store::{
    Copy, CopyCursor, Cut, DigestAt, Finish, Finished, Held, Holding, Page, RangeStore, Record,
    Records, SlotOf, Space, StoreError, Stray, Versions, Watermark,
};
use annulus_ring::{Epoch, Position, SessionId, Slot};

use super::{
    Store,
    catalog::Role,
    merge::{Batch, Fault, Merge},
    writer::Work,
};

impl Store {
    fn delay_repair(&self, slot: Slot, copy: Copy) {
        if let Some(late) = self.shared().repairs_late.get()
            && self.shared().catalog().is_complete(slot, copy)
        {
            std::thread::sleep(*late);
        }
    }

    pub(super) fn execute(
        &self,
        work: impl FnOnce(&mut Batch<'_>) -> Result<(), Fault> + Send + 'static,
    ) -> Result<(), StoreError> {
        self.writer().wait(Work::Other(Box::new(work)))
    }

    /// As [`Self::execute`], for work that only updates the catalog and cannot be rejected.
    fn update(&self, work: impl FnOnce(&mut Batch<'_>) + Send + 'static) -> Result<(), StoreError> {
        self.execute(move |batch| {
            work(batch);
            Ok(())
        })
    }

    fn change_roles(&self, slots: &[Slot], from: Copy, to: Role) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        self.update(move |batch| batch.change_roles(&slots, from, to))
    }
}

impl RangeStore for Store {
    fn holdings(&self) -> Result<Vec<Holding>, StoreError> {
        Ok(self.shared().catalog().holdings())
    }

    fn open_live(&self, slots: &[Slot]) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        self.execute(move |batch| batch.open_live(&slots))
    }

    fn open_staging(
        &self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        self.execute(move |batch| batch.open_staging(session, attempt, &slots))
    }

    fn read_cut(&self, slot: Slot) -> Result<Cut, StoreError> {
        self.reading(slot, Copy::Live)?.cut(None)
    }

    fn tail(&self, slot: Slot, from: Option<Position>) -> Result<Cut, StoreError> {
        self.reading(slot, Copy::Live)?.cut(from)
    }

    fn merge(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        through: Option<Position>,
    ) -> Result<(), StoreError> {
        self.delay_repair(slot, copy);
        let merge = Merge {
            slot,
            copy,
            records,
            through,
            completes: false,
            acknowledged: None,
            collected: None,
            cursor: None,
        };
        self.writer().wait(Work::Merge(merge))
    }

    fn finish(&self, finish: Finish, done: Finished) {
        self.delay_repair(finish.slot, finish.copy);
        let merge = Merge {
            slot: finish.slot,
            copy: finish.copy,
            records: finish.records,
            through: Some(finish.through),
            completes: finish.completes,
            acknowledged: None,
            collected: finish.collected,
            cursor: None,
        };
        self.writer().queue(Work::Merge(merge), done);
    }

    fn mark_complete(
        &self,
        slot: Slot,
        session: SessionId,
        cut: Position,
    ) -> Result<(), StoreError> {
        self.execute(move |batch| batch.mark_complete(slot, session, cut))
    }

    fn digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<DigestAt, StoreError> {
        self.reading(slot, copy)?.digest(self.shared(), copy, cut)
    }

    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError> {
        let watermark = self.shared().catalog().watermark(slot, copy);
        watermark.ok_or(StoreError::Missing { slot, copy })
    }

    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result<(), StoreError> {
        self.writer().wait(Work::BeginTerms(slots.to_vec()))
    }

    /// Doubles the number of slots. It rewrites every record in one transaction, so it needs disk space
    /// for a second copy of the data.
    fn split(&self, bits: u8, slot_of: SlotOf) -> Result<(), StoreError> {
        self.execute(move |batch| batch.split(bits, &*slot_of))
    }

    fn fork(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let catalog = self.shared().catalog();
        let copy = Copy::Live;
        let id = catalog.find(slot, copy);
        let area = id.and_then(|id| catalog.area(id));
        Ok(area.ok_or(StoreError::Missing { slot, copy })?.fork)
    }

    fn find(&self, slot: Slot, copy: Copy, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.get_of(slot, copy, key)
    }

    fn versions(
        &self,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Versions, StoreError> {
        self.reading(slot, copy)?.versions(from)
    }

    fn records(&self, slot: Slot, copy: Copy) -> Result<Option<Records>, StoreError> {
        Ok(Some(Box::new(self.reading(slot, copy)?.records()?)))
    }

    fn give_up(&self, slot: Slot, copy: Copy, strays: Vec<Stray>) -> Result<(), StoreError> {
        self.execute(move |batch| batch.replace_divergent(slot, copy, &strays))
    }

    fn promote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        self.execute(move |batch| batch.promote(session, &slots))
    }

    fn demote(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        self.change_roles(slots, Copy::Live, Role::Staging(session))
    }

    fn retain(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        self.change_roles(slots, Copy::Live, Role::Retained(session))
    }

    fn drop_staging(&self, session: SessionId) -> Result<(), StoreError> {
        self.update(move |batch| batch.drop_staging(session))
    }

    fn drop_retained(&self, session: SessionId, slots: &[Slot]) -> Result<(), StoreError> {
        self.change_roles(slots, Copy::Retained(session), Role::Dropped)
    }

    fn held(&self) -> Option<Held> {
        self.shared().catalog().held()
    }

    fn free_bytes(&self) -> u64 {
        self.space().map_or(0, |space| space.free_bytes)
    }

    fn space(&self) -> Option<Space> {
        self.shared().space()
    }

    fn stalled_for(&self) -> Option<std::time::Duration> {
        self.shared().committing_since().map(|at| at.elapsed())
    }

    fn can_repartition(&self) -> bool {
        true
    }

    fn stage(&self, session: SessionId, records: Vec<(Slot, Record)>) -> Result<(), StoreError> {
        self.execute(move |batch| batch.stage(session, &records))
    }

    fn cut_over(&self, session: SessionId, term: Epoch) -> Result<(), StoreError> {
        self.update(move |batch| batch.cut_over(session, term))
    }

    fn can_collect(&self) -> bool {
        true
    }

    /// The first call for a replica after a restart scans all of its records.
    fn newest_tombstone(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let (shared, copy) = (self.shared(), Copy::Live);
        let found = {
            let catalog = shared.catalog();
            let found = catalog
                .find(slot, copy)
                .and_then(|id| Some((id, catalog.area(id)?)));
            found.map(|(id, area)| (id, area.newest_tombstone, area.collected))
        };
        let (id, stored, floor) = found.ok_or(StoreError::Missing { slot, copy })?;
        let mut scanned = shared.scanned_tombstones().get(&id).copied();
        if scanned.is_none() {
            let (reading, mut newest) = (self.reading(slot, copy)?, None);
            for record in reading.records()? {
                let record = record?;
                newest = newest.max(record.value.is_none().then_some(record.version));
            }
            shared.scanned_tombstones().insert(reading.id, newest);
            scanned = Some(newest);
        }
        Ok(stored
            .max(scanned.flatten())
            .filter(|newest| Some(*newest) > floor))
    }

    fn collect(&self, copy: Copy, floors: &[(Slot, Position)]) -> Result<(), StoreError> {
        let floors = floors.to_vec();
        self.update(move |batch| batch.collect(copy, &floors))
    }

    fn collected(&self, slot: Slot, copy: Copy) -> Option<Position> {
        let catalog = self.shared().catalog();
        catalog.area(catalog.find(slot, copy)?)?.collected
    }

    fn restore(&self, slot: Slot, copy: Copy, records: Vec<Record>) -> Result<(), StoreError> {
        self.delay_repair(slot, copy);
        self.execute(move |batch| batch.restore(slot, copy, &records))
    }

    fn read_page(
        &self,
        slot: Slot,
        after: Option<&[u8]>,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Option<Page>, StoreError> {
        self.reading(slot, Copy::Live)?
            .page(after, max_records, max_bytes)
            .map(Some)
    }

    fn merge_page(
        &self,
        slot: Slot,
        session: SessionId,
        records: Vec<Record>,
        cursor: CopyCursor,
    ) -> Result<(), StoreError> {
        self.writer().wait(Work::Merge(Merge {
            slot,
            copy: Copy::Staging(session),
            records,
            through: None,
            completes: false,
            acknowledged: None,
            collected: None,
            cursor: Some(cursor),
        }))
    }

    fn copy_cursor(
        &self,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<CopyCursor>, StoreError> {
        let catalog = self.shared().catalog();
        let id = catalog.find(slot, Copy::Staging(session));
        Ok(id.and_then(|id| catalog.area(id)?.cursor.clone()))
    }

    fn running_digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        self.digest_without_scan(slot, copy, cut)
    }

    fn read_back(
        &self,
        slot: Slot,
        copy: Copy,
        on_damage: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        self.check_rows(slot, copy, on_damage).map(|()| true)
    }

    fn last_position(&self, slot: Slot) -> Result<Position, StoreError> {
        // The owner commits each write locally before it replicates it, so its watermark is the highest
        // position that any node has seen.
        Ok(RangeStore::watermark(self, slot, Copy::Live)?
            .held
            .unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_many_slots_takes_few_syncs() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let slots: Vec<Slot> = (0..1_000).map(Slot).collect();
        store.open_staging(SessionId(1), 1, &slots).unwrap();
        store.drop_staging(SessionId(1)).unwrap();
        while store.shared().catalog().dropped().next().is_some() {
            store.open_live(&[]).unwrap();
        }
        assert_eq!(store.shared().catalog().areas().count(), 0);
        assert!(store.stats().commits.get() < 10);
    }
}
