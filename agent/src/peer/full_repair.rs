//! Repairs a replica that is older than its source's collection floor.
//!
//! Such a replica has missed deletes whose tombstones are gone, so merging a tail would keep their
//! keys. The source sends all its records instead, and the replica drops the keys that are not among
//! them. Its watermark passes the floor only afterward, so an interrupted repair starts again.

use annulus_ring::{Position, Slot};
use tracing::info;

use super::unconfirmed::Unconfirmed;
use crate::{
    context::{Shared, fetches::Permit},
    store::{Copy, Record, StoreError, Stray},
};

pub(super) struct FullRepair {
    slot: Slot,
    copy: Copy,
    floor: Position,
    /// Local records up to the floor whose keys the source has not sent yet.
    unconfirmed: Unconfirmed,
    /// How many divergent records were replaced so far.
    replaced: u64,
}

impl FullRepair {
    pub(super) async fn begin(
        shared: &Shared,
        slot: Slot,
        copy: Copy,
        floor: Position,
    ) -> Result<Self, StoreError> {
        let unconfirmed = Unconfirmed::of(shared, slot, copy, move |_, version| version <= floor);
        Ok(Self {
            slot,
            copy,
            floor,
            unconfirmed: unconfirmed.await?,
            replaced: 0,
        })
    }

    /// Confirms the keys of the source's `records`. Replaces local records up to the floor that are newer
    /// than the source's, because they were never acknowledged.
    pub(super) async fn compare(
        mut self,
        shared: &Shared,
        records: Vec<Record>,
        permit: Option<Permit>,
    ) -> Result<Self, StoreError> {
        let Some(newest) = self.unconfirmed.newest else {
            return Ok(self);
        };
        let (slot, copy, floor) = (self.slot, self.copy, self.floor);
        let compared = shared.store.call(move |store| {
            let _permit = permit;
            let mut strays = Vec::new();
            for record in records {
                self.unconfirmed.confirm(&record.key)?;
                if record.version < newest
                    && let Some(held) = store.find(slot, copy, &record.key)?
                    && held.version > record.version
                    && held.version <= floor
                {
                    strays.push(Stray {
                        key: held.key,
                        version: held.version,
                        instead: Some(record),
                    });
                }
            }
            if !strays.is_empty() {
                self.replaced += strays.len() as u64;
                store.give_up(slot, copy, strays)?;
            }
            Ok(self)
        });
        compared.await
    }

    /// Discards the deleted keys. Call it after the source's last record.
    pub(super) async fn end(self, shared: &Shared) -> Result<(), StoreError> {
        let (slot, copy) = (self.slot, self.copy);
        let dropped = self.replaced + self.unconfirmed.discard(shared, slot, copy).await?;
        if dropped > 0 {
            info!(%slot, %copy, dropped, "repaired a replica that predates a tombstone collection");
        }
        Ok(())
    }
}
