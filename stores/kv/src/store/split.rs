//! Doubles the number of slots. That changes only metadata, unless a replica's rows are not in the order of
//! the ring's hash.

use std::collections::BTreeMap;

use annulus_agent::store::{KeyHash, Record, SlotOf, Space, StoreError};
use annulus_ring::Slot;
use tracing::warn;

use super::{
    Store,
    catalog::{AreaId, Role},
    scan::ReplicaReader,
};

/// The bytes that one commit copies into the halves of a replica.
const PIECE_BYTES: usize = 4 << 20;

impl Store {
    pub(super) fn split_replicas(&self, bits: u8, slot_of: &SlotOf) -> Result<(), StoreError> {
        // This also waits for the jobs that are still queued.
        self.update(|batch| batch.drop_building())?;
        let catalog = self.shared().catalog().clone();
        if catalog.summary.slot_bits == u32::from(bits) {
            return Ok(());
        }
        let (mut unordered, mut checked) = (Vec::new(), None);
        for (id, area) in catalog.areas() {
            let order = area.extent.order;
            let is_kept = matches!(area.role, Role::Live | Role::Retained(_));
            if !is_kept || checked == Some(order) {
                continue;
            }
            match is_ring_order(order, bits, slot_of) {
                true => checked = Some(order),
                false => unordered.push((id, area)),
            }
        }
        // The originals stay until the last copy is complete.
        self.check_room(unordered.iter().map(|(_, area)| area.size.footprint).sum())?;
        let mut built = BTreeMap::new();
        for (id, area) in unordered {
            built.insert(id, self.build_halves(id, area.slot, slot_of)?);
        }
        let slot_of = slot_of.clone();
        self.execute(move |batch| batch.split(bits, &slot_of, &built))
    }

    /// Fails if writing `bytes` would fill the disk.
    fn check_room(&self, bytes: i64) -> Result<(), StoreError> {
        let Some(space) = self.shared().space().filter(|_| bytes > 0) else {
            return Ok(());
        };
        let free_bytes = space.free_bytes;
        let needed = bytes.unsigned_abs() + space.total_bytes.map_or(0, Space::floor);
        if needed > free_bytes {
            warn!(
                needed,
                free_bytes, "doubling the slots needs more disk space"
            );
            return Err(StoreError::NoSpace { free_bytes });
        }
        Ok(())
    }

    /// Copies a replica's records into two hidden ones. Damage must not fail that, because the node can be repaired
    /// only after the split. The halves then get the readable records, and count as damaged.
    fn build_halves(
        &self,
        id: AreaId,
        slot: Slot,
        slot_of: &SlotOf,
    ) -> Result<[AreaId; 2], StoreError> {
        let order = self.key_hash();
        let (sender, created) = std::sync::mpsc::channel();
        self.update(move |batch| {
            let _ = sender.send([(); 2].map(|()| batch.create(slot, Role::Building, 0, order)));
        })?;
        let halves = created.recv().expect("the job has run");
        let mut records = ReplicaReader::of_damaged(&self.inner.shared, id, slot)?
            .salvage()
            .peekable();
        while records.peek().is_some() {
            let (mut piece, mut bytes) = (Vec::<(AreaId, Record)>::new(), 0);
            let mut is_damaged = false;
            while bytes < PIECE_BYTES
                && let Some(row) = records.next().transpose()?
            {
                let Some(record) = row else {
                    is_damaged = true;
                    continue;
                };
                bytes += record.payload_bytes() + size_of::<Record>();
                piece.push((halves[slot_of(&record.key).index() % 2], record));
            }
            self.execute(move |batch| {
                for half in halves {
                    batch.touch(half).damaged |= is_damaged;
                }
                let mut piece = piece.iter();
                piece.try_for_each(|(half, record)| batch.store_row(*half, record).map(drop))
            })?;
        }
        Ok(halves)
    }
}

/// Whether `slot_of` takes the top bits of this hash. Another function would have to agree by chance on 64
/// keys with a hash tag and 64 without.
fn is_ring_order(order: KeyHash, bits: u8, slot_of: &SlotOf) -> bool {
    let mut keys = (0..64).flat_map(|number| [format!("{number}"), format!("a{{{number}}}b")]);
    keys.all(|key| Slot::of(order.hash(key.as_bytes()), bits) == slot_of(key.as_bytes()))
}
