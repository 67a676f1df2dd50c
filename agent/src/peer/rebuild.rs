//! Rebuilds a replica that is older than its source's collection floor.
//!
//! Such a replica has missed deletes whose tombstones are gone, so merging a tail would keep their
//! keys. The source sends all its records instead, and the replica drops the keys that are not among
//! them. Its watermark passes the floor only afterward, so an interrupted rebuild starts again.

use std::collections::BTreeMap;

use annulus_ring::{Position, Slot};
use bytes::Bytes;
use tracing::info;

use super::CHUNK_RECORDS;
use crate::{
    context::Shared,
    store::{Copy, Record, StoreError, Stray},
};

pub(super) struct Rebuild {
    slot: Slot,
    copy: Copy,
    /// Local records up to the floor whose keys the source has not sent yet.
    unconfirmed: BTreeMap<Bytes, Position>,
    /// Local records that are newer than the source's, and so were never acknowledged.
    strays: Vec<Stray>,
}

impl Rebuild {
    pub(super) async fn begin(
        shared: &Shared,
        slot: Slot,
        copy: Copy,
        floor: Position,
    ) -> Result<Self, StoreError> {
        let old = shared.store.call(move |store| {
            let versions = store.versions(slot, copy, None)?;
            versions
                .filter(|held| !matches!(held, Ok((_, version)) if *version > floor))
                .collect()
        });
        Ok(Self {
            slot,
            copy,
            unconfirmed: old.await?,
            strays: Vec::new(),
        })
    }

    pub(super) fn compare(&mut self, records: &[Record]) {
        for record in records {
            if let Some((key, version)) = self.unconfirmed.remove_entry(&record.key)
                && version > record.version
            {
                let instead = Some(record.clone());
                self.strays.push(Stray {
                    key,
                    version,
                    instead,
                });
            }
        }
    }

    /// Discards the divergent and deleted keys. Call it after the source's last record.
    pub(super) async fn end(mut self, shared: &Shared) -> Result<(), StoreError> {
        let (slot, copy) = (self.slot, self.copy);
        let deleted = self.unconfirmed.into_iter().map(|(key, version)| Stray {
            key,
            version,
            instead: None,
        });
        self.strays.extend(deleted);
        for strays in self.strays.chunks(CHUNK_RECORDS).map(<[Stray]>::to_vec) {
            let dropped = shared
                .store
                .call(move |store| store.give_up(slot, copy, strays));
            dropped.await?;
        }
        if !self.strays.is_empty() {
            info!(%slot, %copy, dropped = self.strays.len(), "rebuilt a replica that predates a tombstone collection");
        }
        Ok(())
    }
}
