//! Repartitioning: staging records under a new hash, and the cutover to it.

use annulus_agent::store::{Copy, Record};
use annulus_ring::{Epoch, Position, SessionId, Slot};

use super::{Batch, Fault};
use crate::store::catalog::{AreaId, Role};

impl Batch<'_> {
    /// Stages records without a version index, because keys from different slots may share a version.
    pub fn stage(&mut self, session: SessionId, records: &[(Slot, Record)]) -> Result<(), Fault> {
        let areas = records
            .iter()
            .map(|(slot, _)| self.find(*slot, Copy::Staging(session)));
        let areas: Vec<AreaId> = areas.collect::<Result<_, _>>()?;
        for (id, (_, record)) in areas.into_iter().zip(records) {
            self.store_row(id, record)?;
        }
        Ok(())
    }

    /// At the cutover, turns live replicas into retained ones and staging replicas into live ones. It
    /// changes only their metadata, and moves no records.
    pub fn cut_over(&mut self, session: SessionId, term: Epoch) {
        let staged: Vec<AreaId> = self.catalog.with_role(Role::Staging(session)).collect();
        if staged.is_empty() {
            return;
        }
        for id in Vec::from_iter(self.catalog.with_role(Role::Live)) {
            self.become_role(id, Role::Retained(session));
        }
        for id in staged {
            self.become_role(id, Role::Live);
            // Every replica has verified its records against the owners', so all are settled.
            let start = Position::new(term, 0);
            self.jump(id, start);
            self.touch(id).acknowledge(term, start);
        }
    }
}
