//! The commit that doubles the number of slots.

use std::{collections::BTreeMap, ops::ControlFlow};

use annulus_agent::store::SlotOf;
use annulus_ring::{Position, Slot};
use bytes::Bytes;

use super::{Batch, Fault};
use crate::store::{
    catalog::{Area, AreaId, Role, Running},
    handle::View,
    rows,
};

/// The most rows of a replica's version index that are carried over to its halves.
const MAX_CARRIED_VERSIONS: usize = 1_024;

impl Batch<'_> {
    /// Splits each live or retained replica into two, and drops staging replicas. The halves share the
    /// replica's rows, unless `built` names replicas that were filled for them. Digests at earlier cuts
    /// become unavailable, because they cover the whole old slot.
    pub fn split(
        &mut self,
        bits: u8,
        slot_of: &SlotOf,
        built: &BTreeMap<AreaId, [AreaId; 2]>,
    ) -> Result<(), Fault> {
        let view = self.shared.engine.view()?;
        self.catalog.summary.slot_bits = bits.into();
        let visible = self
            .catalog
            .areas()
            .filter(|(_, area)| area.role.copy().is_some());
        let wholes = Vec::from_iter(visible.map(|(id, area)| (id, area.clone())));
        // Drop them all first, because a half may take the slot number of another replica.
        for (id, _) in &wholes {
            self.become_role(*id, Role::Dropped);
        }
        for (id, whole) in wholes {
            if matches!(whole.role, Role::Staging(_)) {
                continue;
            }
            let slots = [Slot(2 * whole.slot.0), Slot(2 * whole.slot.0 + 1)];
            let (unindexed, recent) = recent_versions(&view, id, &whole);
            for side in 0..2 {
                let mut half = whole.clone();
                (half.slot, half.unindexed) = (slots[side], unindexed);
                let half = match built.get(&id) {
                    Some(built) => self.adopt(built[side], half),
                    None => self.share(id, half, side, bits),
                };
                for (version, key) in &recent {
                    // This commit may have deleted the record.
                    let is_gone = self.changes.contains_key(&rows::version_key(id, *version));
                    if slot_of(key) == slots[side] && !is_gone {
                        self.index(half, *version, key);
                    }
                }
                self.forget_cuts(half);
            }
        }
        Ok(())
    }

    /// Makes `half` a replica whose rows are those of `built`.
    fn adopt(&mut self, built: AreaId, mut half: Area) -> AreaId {
        let rows = self.touch(built);
        (half.extent, half.size, half.running) = (rows.extent, rows.size, rows.running);
        half.damaged |= rows.damaged;
        half.unswept = false;
        self.catalog.put(built, half);
        built
    }

    /// Makes `half` a replica that takes its rows from `whole` in place.
    fn share(&mut self, whole: AreaId, mut half: Area, side: usize, bits: u8) -> AreaId {
        self.touch(whole).extent = half.extent.emptied();
        half.extent = half.extent.within(half.slot, bits);
        half.size = half.size.halves()[side];
        if half.running.sum.records != 0 {
            half.running = Running::default();
        }
        self.add(|_| half)
    }
}

/// The index rows that recovery and peers are likely to ask for, and the position that they are above.
fn recent_versions(
    view: &View,
    id: AreaId,
    area: &Area,
) -> (Option<Position>, Vec<(Position, Bytes)>) {
    let settled = area.held.map(|held| area.settled_before(held, 0));
    let floor = settled.max(area.unindexed);
    let (mut recent, mut is_whole) = (Vec::new(), true);
    if floor < area.highest() {
        let scanned = view.scan(rows::versions_above(id, floor), |key, row| {
            let version = rows::parse_version(key, row);
            is_whole = version.is_some() && recent.len() < MAX_CARRIED_VERSIONS;
            recent.extend(version);
            match is_whole {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        is_whole &= scanned.is_ok();
    }
    match is_whole {
        true => (floor, recent),
        false => (area.highest(), Vec::new()),
    }
}
