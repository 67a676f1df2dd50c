//! Creating replicas, and changing their roles and ownership terms. None of this touches a record.

use annulus_agent::store::{Copy, KeyHash};
use annulus_ring::{Epoch, Position, SessionId, Slot};

use super::{Batch, Fault};
use crate::store::{
    catalog::{Area, AreaId, Role},
    rows::Extent,
};

impl Batch<'_> {
    /// Adds the replica that `area` returns for its ID.
    pub fn add(&mut self, area: impl FnOnce(AreaId) -> Area) -> AreaId {
        self.catalog.summary.last_area += 1;
        let id = AreaId(self.catalog.summary.last_area);
        self.catalog.put(id, area(id));
        self.touch(id);
        id
    }

    pub fn create(&mut self, slot: Slot, role: Role, attempt: u32, order: KeyHash) -> AreaId {
        self.add(|id| Area::new(slot, role, attempt, Extent::new(id, order)))
    }

    pub(super) fn become_role(&mut self, id: AreaId, role: Role) {
        let mut area = self.touch(id).clone();
        area.role = role;
        area.complete |= role == Role::Live;
        self.catalog.put(id, area);
    }

    /// Creates an empty live replica for each slot that has none.
    pub fn open_live(&mut self, slots: &[Slot], order: KeyHash) {
        for slot in slots {
            if self.catalog.find(*slot, Copy::Live).is_none() {
                self.create(*slot, Role::Live, 0, order);
            }
        }
    }

    /// Creates empty staging replicas, and drops those of an older session or attempt. A late call for an
    /// older session or attempt does nothing.
    pub fn open_staging(
        &mut self,
        session: SessionId,
        attempt: u32,
        slots: &[Slot],
        order: KeyHash,
    ) {
        for slot in slots {
            if let Some((id, area)) = self.catalog.staging(*slot) {
                if let Role::Staging(held) = area.role
                    && (held, area.attempt) >= (session, attempt)
                {
                    continue;
                }
                self.become_role(id, Role::Dropped);
            }
            self.create(*slot, Role::Staging(session), attempt, order);
        }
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
            if self.touch(id).begin_term(*term) {
                self.forget_cuts_before_watermark(id);
            }
        }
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

    /// Drops what an interrupted split has built.
    pub fn drop_building(&mut self) {
        for id in Vec::from_iter(self.catalog.with_role(Role::Building)) {
            self.become_role(id, Role::Dropped);
        }
    }

    pub fn drop_staging(&mut self, session: SessionId) {
        let ids: Vec<AreaId> = self.catalog.with_role(Role::Staging(session)).collect();
        for id in ids {
            self.become_role(id, Role::Dropped);
        }
    }
}
