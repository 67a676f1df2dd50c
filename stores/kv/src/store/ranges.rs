//! The store's implementation of the agent's [`RangeStore`] trait.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use annulus_agent::store::{
    Copy, CopyCursor, Cut, DigestAt, Finish, Finished, Held, Holding, KeyHash, Page, RangeStore,
    Record, Records, SealedTail, SlotOf, Space, StoreError, Stray, Versions, Watermark,
};
use annulus_ring::{Epoch, Position, SessionId, Slot, admission::NodeView};

use super::{
    Store,
    catalog::Role,
    merge::{Batch, Fault, Merge, Origin},
    writer::Work,
};

/// The longest that a part of a copy waits for the engine. A conversion or a stop waits for it in turn.
const MAX_BACKLOG_WAIT: Duration = Duration::from_secs(2);
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Store {
    /// Slows a copy down while the engine is behind with its background work.
    fn yield_to_clients(&self) {
        let began = Instant::now();
        while self.shared().engine.has_backlog() && began.elapsed() < MAX_BACKLOG_WAIT {
            std::thread::sleep(BACKLOG_POLL_INTERVAL);
        }
    }

    /// The hash that orders the rows of new replicas.
    pub(super) fn key_hash(&self) -> KeyHash {
        *self.shared().key_hash.lock()
    }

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
    pub(super) fn update(
        &self,
        work: impl FnOnce(&mut Batch<'_>) + Send + 'static,
    ) -> Result<(), StoreError> {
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

    fn revision(&self) -> Option<u64> {
        Some(self.shared().catalog().revision())
    }

    fn open_live(&self, slots: &[Slot]) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        let order = self.key_hash();
        self.update(move |batch| batch.open_live(&slots, order))
    }

    fn open_staging(
        &self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        let order = self.key_hash();
        self.update(move |batch| batch.open_staging(session, attempt, &slots, order))
    }

    fn read_cut(&self, slot: Slot) -> Result<Cut, StoreError> {
        Ok(self.reading(slot, Copy::Live)?.cut(None))
    }

    fn tail(&self, slot: Slot, from: Option<Position>) -> Result<Cut, StoreError> {
        Ok(self.reading(slot, Copy::Live)?.cut(from))
    }

    fn merge(
        &self,
        slot: Slot,
        copy: Copy,
        records: Vec<Record>,
        through: Option<Position>,
    ) -> Result<(), StoreError> {
        self.delay_repair(slot, copy);
        // A replica without a watermark is being rebuilt.
        if self.watermark(slot, copy)?.held.is_none() {
            self.yield_to_clients();
        }
        self.writer().wait(Work::Merge(Merge {
            through,
            ..Merge::new(slot, copy, records, Origin::Fetched)
        }))
    }

    fn merge_sealed(&self, tail: SealedTail) -> Result<(), StoreError> {
        self.delay_repair(tail.slot, Copy::Live);
        let origin = Origin::Sealed {
            term: tail.term,
            acknowledged: tail.acknowledged,
        };
        let merge = Merge::new(tail.slot, Copy::Live, tail.records, origin);
        self.writer().wait(Work::Merge(merge))
    }

    fn finish(&self, finish: Finish, done: Finished) {
        self.delay_repair(finish.slot, finish.copy);
        if finish.completes {
            self.yield_to_clients();
        }
        let merge = Merge {
            through: Some(finish.through),
            completes: finish.completes,
            acknowledged: finish.acknowledged.map(|at| (finish.through.reign, at)),
            collected: finish.collected,
            ..Merge::new(finish.slot, finish.copy, finish.records, Origin::Fetched)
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
        self.reading(slot, copy)?.digest(copy, cut)
    }

    fn watermark(&self, slot: Slot, copy: Copy) -> Result<Watermark, StoreError> {
        let watermark = self.shared().catalog().watermark(slot, copy);
        watermark.ok_or(StoreError::Missing { slot, copy })
    }

    fn begin_reign(&self, slots: &[(Slot, Epoch)]) -> Result<(), StoreError> {
        self.writer().wait(Work::begin_terms(slots.to_vec()))
    }

    fn open_term(&self, slot: Slot, term: Epoch, may_rewrite: bool) -> Result<(), StoreError> {
        self.rewrite(slot, term, may_rewrite)
    }

    fn split(&self, bits: u8, slot_of: SlotOf) -> Result<(), StoreError> {
        self.split_replicas(bits, &slot_of)
    }

    fn fork(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        self.live(slot, |area| area.fork)
    }

    fn common_position(&self, slot: Slot, copy: Copy, watermark: Position) -> Position {
        let catalog = self.shared().catalog();
        let area = catalog.replica(slot, copy);
        area.map_or(watermark, |area| self.tail_start(area, watermark))
    }

    fn acknowledged(&self, slot: Slot) -> Option<Position> {
        self.live(slot, |area| area.acknowledged).ok().flatten()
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
        Ok(self.reading(slot, copy)?.versions(from))
    }

    fn records(&self, slot: Slot, copy: Copy) -> Result<Option<Records>, StoreError> {
        Ok(Some(Box::new(self.reading(slot, copy)?.records())))
    }

    fn give_up(&self, slot: Slot, copy: Copy, strays: Vec<Stray>) -> Result<(), StoreError> {
        self.execute(move |batch| batch.replace_divergent(slot, copy, &strays))
    }

    fn give_up_through(
        &self,
        slot: Slot,
        copy: Copy,
        strays: Vec<Stray>,
        through: Position,
    ) -> Result<(), StoreError> {
        self.execute(move |batch| batch.replace_divergent_through(slot, copy, &strays, through))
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
        Some(self.shared().catalog().held())
    }

    fn free_bytes(&self) -> u64 {
        self.space().map_or(0, |space| space.free_bytes)
    }

    fn space(&self) -> Option<Space> {
        self.shared().space()
    }

    fn health(&self) -> annulus_agent::Health {
        let notices = self.shared().notices.lock().upgrade();
        notices
            .and_then(|notices| notices.text())
            .map(annulus_agent::Health::Warning)
            .unwrap_or_default()
    }

    fn stalled_for(&self) -> Option<Duration> {
        self.shared().committing_since().map(|at| at.elapsed())
    }

    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        let stop = if view.converting {
            view.epoch()
        } else {
            view.converted
        };
        self.shared().last_stop.store(stop.0, Ordering::Relaxed);
        if let Some(lookup) = &view.lookup {
            *self.shared().key_hash.lock() = KeyHash::of(&lookup.snapshot().layout);
        }
        Ok(())
    }

    fn open_repartition(
        &self,
        session: SessionId,
        hash: KeyHash,
        slots: &[Slot],
    ) -> Result<(), StoreError> {
        let slots = slots.to_vec();
        self.update(move |batch| batch.open_staging(session, 1, &slots, hash))
    }

    fn can_repartition(&self) -> bool {
        true
    }

    fn stage(&self, session: SessionId, records: Vec<(Slot, Record)>) -> Result<(), StoreError> {
        self.yield_to_clients();
        self.execute(move |batch| batch.stage(session, &records))
    }

    fn cut_over(&self, session: SessionId, term: Epoch) -> Result<(), StoreError> {
        self.update(move |batch| batch.cut_over(session, term))
    }

    fn can_repair_cache(&self) -> bool {
        true
    }

    fn clear_live(&self, slot: Slot) -> Result<(), StoreError> {
        let order = self.key_hash();
        self.update(move |batch| {
            if batch.catalog.find(slot, Copy::Live).is_some() {
                batch.change_roles(&[slot], Copy::Live, Role::Dropped);
                batch.open_live(&[slot], order);
            }
        })
    }

    fn can_collect(&self) -> bool {
        true
    }

    fn newest_tombstone(&self, slot: Slot) -> Result<Option<Position>, StoreError> {
        let (catalog, copy) = (self.shared().catalog(), Copy::Live);
        let area = catalog.replica(slot, copy);
        let area = area.ok_or(StoreError::Missing { slot, copy })?;
        Ok((area.newest_tombstone).filter(|newest| Some(*newest) > area.collected))
    }

    fn collect(&self, copy: Copy, floors: &[(Slot, Position)]) -> Result<(), StoreError> {
        let floors = floors.to_vec();
        self.update(move |batch| batch.collect(copy, &floors))
    }

    fn collected(&self, slot: Slot, copy: Copy) -> Option<Position> {
        self.shared().catalog().replica(slot, copy)?.collected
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
        self.yield_to_clients();
        self.writer().wait(Work::Merge(Merge {
            cursor: Some(cursor),
            ..Merge::new(slot, Copy::Staging(session), records, Origin::Fetched)
        }))
    }

    fn copy_cursor(
        &self,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<CopyCursor>, StoreError> {
        let catalog = self.shared().catalog();
        let area = catalog.replica(slot, Copy::Staging(session));
        Ok(area.and_then(|area| area.cursor.clone()))
    }

    fn running_digest(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        self.reading(slot, copy)?.running_digest(copy, cut)
    }

    fn read_back(
        &self,
        slot: Slot,
        copy: Copy,
        on_damage: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        self.check_rows(slot, copy, on_damage).map(|()| true)
    }

    fn unchecked(&self) -> Vec<(Slot, Copy)> {
        self.unchecked_replicas()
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
        while !store.shared().catalog().dropped.is_empty() {
            store.open_live(&[]).unwrap();
        }
        assert_eq!(store.shared().catalog().areas().count(), 0);
        assert!(store.stats().commits.get() < 10);
    }
}
