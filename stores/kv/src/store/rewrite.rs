//! Opens an ownership term on its owner, by writing the earlier terms' records that are in doubt again.
//!
//! At its old position, such a record would lie below the watermarks of the replicas that were in the terms between,
//! and their tails would omit it. At a new position, it is an ordinary write.

use std::iter::Peekable;

use annulus_agent::store::{Copy, Record, Records, StoreError};
use annulus_ring::{Epoch, Position, Slot};

use super::{
    Store,
    catalog::{Area, AreaId},
    merge::{Batch, Fault, Origin},
    writer::Work,
};

/// The most records, and about the most payload bytes, that one commit rewrites.
const COMMIT_RECORDS: usize = 4_096;
const COMMIT_BYTES: usize = 4 << 20;

impl Store {
    /// See [`annulus_agent::RangeStore::open_term`]. Several callers may run this at once.
    pub(super) fn rewrite(
        &self,
        slot: Slot,
        term: Epoch,
        may_rewrite: bool,
    ) -> Result<(), StoreError> {
        let Some(mut left) = self.begin_rewrite(slot, term, may_rewrite)? else {
            return Ok(());
        };
        while !self.rewrite_some(slot, term, &mut left, COMMIT_RECORDS)? {}
        Ok(())
    }

    /// The records to rewrite, or `None` if the term is open.
    pub(super) fn begin_rewrite(
        &self,
        slot: Slot,
        term: Epoch,
        may_rewrite: bool,
    ) -> Result<Option<Peekable<Records>>, StoreError> {
        if self.is_open(slot, term) {
            return Ok(None);
        }
        let needs_correction = |area: &Area| area.pending() || area.began_with_unreached_position();
        if self.live(slot, needs_correction)? {
            self.wait_unsynced(slot, move |batch| batch.prepare_rewrite(slot, term))?;
        }
        if !may_rewrite {
            let none: Records = Box::new(std::iter::empty());
            return Ok(Some(none.peekable()));
        }
        let before = Some(Position::new(term, 0));
        Ok(Some(
            self.reading(slot, Copy::Live)?.in_doubt(before).peekable(),
        ))
    }

    /// Rewrites up to `limit` of the records that are `left`, in one commit. Returns whether that has opened the term.
    pub(super) fn rewrite_some(
        &self,
        slot: Slot,
        term: Epoch,
        left: &mut Peekable<Records>,
        limit: usize,
    ) -> Result<bool, StoreError> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        while records.len() < limit && bytes < COMMIT_BYTES {
            let Some(record) = left.next().transpose()? else {
                break;
            };
            bytes += record.payload_bytes();
            records.push(record);
        }
        if records.is_empty() {
            self.wait_unsynced(slot, move |batch| batch.rewrite(slot, term, records, true))?;
            return Ok(true);
        }
        // The records replace themselves, so a full disk admits them like deletes.
        let sizes = records.iter().map(|record| (&record.key, &record.value));
        let _claim = self.claim_space(sizes, true)?;
        let (count, is_last) = (records.len() as u64, left.peek().is_none());
        self.execute(move |batch| batch.rewrite(slot, term, records, is_last))?;
        self.shared().stats.rewritten.inc_by(count);
        Ok(is_last)
    }

    /// Whether [`Self::rewrite`] has nothing left to do. Does not block.
    pub(crate) fn is_open(&self, slot: Slot, term: Epoch) -> bool {
        self.live(slot, |area| area.is_open(term)).unwrap_or(false)
    }

    /// The owner's records that a quorum may lack, in version order. Blocks if there are any.
    pub(crate) fn unconfirmed(&self, slot: Slot) -> Result<Vec<Record>, StoreError> {
        let records = self.reading(slot, Copy::Live)?.in_doubt(None);
        let mut records = records.collect::<Result<Vec<_>, _>>()?;
        records.sort_by_key(|record| record.version);
        Ok(records)
    }

    /// Whether [`Self::unconfirmed`] would certainly find nothing. Does not block.
    pub(crate) fn is_settled(&self, slot: Slot) -> bool {
        let is_settled = |area: &Area| area.highest() <= area.acknowledged;
        self.live(slot, is_settled).unwrap_or(false)
    }

    fn wait_unsynced(
        &self,
        slot: Slot,
        work: impl FnOnce(&mut Batch<'_>) -> Result<(), Fault> + Send + 'static,
    ) -> Result<(), StoreError> {
        self.writer()
            .wait(Work::Unsynced(vec![slot], Box::new(work)))
    }
}

impl Batch<'_> {
    /// The live replica and its highest position, unless it has seen another term than `term`.
    fn owned(&mut self, slot: Slot, term: Epoch) -> Result<(AreaId, Position), Fault> {
        let id = self.find(slot, Copy::Live)?;
        let area = self.touch(id);
        match area.highest() {
            Some(highest) if area.is_in_term(term) && highest.reign == term => Ok((id, highest)),
            _ => Err(area.not_in_term(term)),
        }
    }

    /// Corrects what an earlier release may have left: a gap from a failed commit, or a wrong acknowledged position.
    fn prepare_rewrite(&mut self, slot: Slot, term: Epoch) -> Result<(), Fault> {
        let (id, highest) = self.owned(slot, term)?;
        let area = self.touch(id);
        if area.began_with_unreached_position() {
            area.acknowledged = Some(Position::default());
        }
        self.jump(id, highest);
        Ok(())
    }

    /// Gives the next positions to those of `records` that another caller has not rewritten meanwhile.
    fn rewrite(
        &mut self,
        slot: Slot,
        term: Epoch,
        records: Vec<Record>,
        is_last: bool,
    ) -> Result<(), Fault> {
        let (id, mut last) = self.owned(slot, term)?;
        // Another caller has opened the term, and the positions now come from the write path.
        if self.touch(id).is_open(term) {
            return Ok(());
        }
        for mut record in records {
            if self.version_of(id, &record.key)? == Some(record.version) {
                last.seq += 1;
                record.version = last;
                self.take_in(id, &[record], Origin::Own, None)?;
            }
        }
        if is_last {
            self.touch(id).rewritten = Some(term);
        }
        Ok(())
    }
}
