//! Compares a replica's rows with its running digest, and removes the damage that this finds.

use std::{collections::BTreeSet, ops::ControlFlow, sync::atomic::Ordering::Relaxed};

use annulus_agent::{
    digest,
    store::{Copy, StoreError},
};
use annulus_ring::Slot;
use bytes::Bytes;

use super::{
    Store,
    catalog::{Area, AreaId, Size, is_collected},
    merge::Correction,
    rows,
    scan::ReplicaReader,
};

impl Store {
    /// See [`annulus_agent::RangeStore::read_back`].
    pub(super) fn check_rows(
        &self,
        slot: Slot,
        copy: Copy,
        on_damage: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.check()?;
        let found = loop {
            let reopenings = self.shared().engine.reopenings();
            let reader = ReplicaReader::open_damaged(&self.inner.shared, slot, copy);
            let found = reader
                .and_then(|reader| Ok((reader.id, reader.area.running, differences(&reader)?)));
            if found.is_ok() || self.shared().engine.reopenings() == reopenings {
                break found;
            }
        };
        if let Err(StoreError::Damaged { .. }) = found {
            on_damage()?;
        }
        let (id, running, mut correction) = found?;
        // The scan does not read the indexes, so a failed read may have met damage that it missed.
        correction.is_damaged |= self.shared().suspects.lock().contains(&id);
        if correction.is_damaged {
            on_damage()?;
        }
        if correction.is_damaged || !running.known || !correction.unswept.is_empty() {
            let is_damaged = correction.is_damaged;
            self.execute(move |batch| batch.correct(id, correction))?;
            if is_damaged {
                self.shared().suspects.lock().remove(&id);
            }
        }
        Ok(())
    }

    /// See [`annulus_agent::RangeStore::unchecked`].
    pub(super) fn unchecked_replicas(&self) -> Vec<(Slot, Copy)> {
        let suspects = self.shared().suspects.lock().clone();
        let (mut damaged, mut unknown) = (Vec::new(), Vec::new());
        let catalog = self.shared().catalog();
        let ids: BTreeSet<AreaId> = catalog
            .unchecked()
            .iter()
            .chain(&suspects)
            .copied()
            .collect();
        for (id, area) in ids
            .into_iter()
            .filter_map(|id| Some((id, catalog.area(id)?)))
        {
            let replica = area.role.copy().map(|copy| (area.slot, copy));
            if area.damaged || suspects.contains(&id) {
                damaged.extend(replica);
            } else if !area.running.known {
                unknown.extend(replica);
            }
        }
        damaged.append(&mut unknown);
        damaged
    }

    /// For tests: changes a byte of the live replica's first record, as a bad disk would. Returns its key.
    #[doc(hidden)]
    pub fn damage_record(&self, slot: Slot) -> Option<Bytes> {
        let reader = self.reading(slot, Copy::Live).ok()?;
        let key = reader.records().next()?.ok()?.key;
        let (id, row_key) = (reader.id, reader.area.extent.record_key(&key));
        self.execute(move |batch| batch.corrupt(id, row_key)).ok()?;
        Some(key)
    }

    /// For tests: loses all records of the live replica, as an unreadable table would.
    #[doc(hidden)]
    pub fn lose_records(&self, slot: Slot) -> Option<()> {
        let reader = self.reading(slot, Copy::Live).ok()?;
        let (range, mut keys) = (reader.area.extent.records(), Vec::new());
        let scanned = reader.scan(range.clone(), |key, _| {
            keys.push(Bytes::copy_from_slice(key));
            ControlFlow::Continue(())
        });
        scanned
            .and_then(|()| self.update(move |batch| batch.lose(&range, keys)))
            .ok()
    }
}

/// Scans a replica. Gives up when the ring is stopped, because renumbering the slots waits for every scan.
pub(super) fn differences(reader: &ReplicaReader) -> Result<Correction, StoreError> {
    let Area { running, size, .. } = reader.area;
    let last_stop = &reader.shared.last_stop;
    let (mut found, began, mut is_stopped) =
        (Correction::default(), last_stop.load(Relaxed), false);
    reader.scan(reader.area.extent.records(), |row_key, row| {
        let key = rows::client_key(row_key);
        match rows::parse_row(row_key, row) {
            Some((version, value)) => {
                found.sum.add(digest::hash_parts(key, version, value));
                found.size.add(1, Size::of(key, value));
                found.newest = found.newest.max(Some(version));
                if !reader.area.unswept && is_collected(reader.area.collected, (version, value)) {
                    found.unswept.push((Bytes::copy_from_slice(key), version));
                }
            }
            None => found.unreadable.push(Bytes::copy_from_slice(row_key)),
        }
        is_stopped = last_stop.load(Relaxed) != began;
        match is_stopped {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    })?;
    if is_stopped {
        return Err(StoreError::Backend {
            doing: "read a replica back",
            source: "the ring's slots are being renumbered".into(),
        });
    }
    found.is_damaged = reader.area.damaged
        || !found.unreadable.is_empty()
        || (running.known && found.sum != running.sum);
    found.basis = running.basis;
    found.sum.subtract(running.sum);
    found.size.add(-1, size);
    Ok(found)
}
