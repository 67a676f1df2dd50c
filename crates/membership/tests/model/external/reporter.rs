//! The store's failover tool. It reads the epoch, then the store, and then reports. Each step can come late.

use annulus_membership::{Rejection, external::ExternalCommand};
use annulus_ring::{Epoch, Generation, NodeId, Slot};

use super::suite::{World, id};

/// A report on its way to the servers.
#[derive(Clone, Debug)]
pub struct Report {
    pub slot: u32,
    pub owner: NodeId,
    pub generation: Generation,
    pub epoch: Epoch,
}

impl Report {
    pub fn without_generation(&self) -> Self {
        Self {
            generation: Generation(0),
            ..self.clone()
        }
    }
}

/// The next step of reporting one election.
#[derive(Clone, Debug)]
pub enum Reporter {
    ReadsEpoch(u32),
    ReadsStore(u32, Generation, Epoch),
    Sends(Report),
}

impl Reporter {
    pub fn slot(&self) -> u32 {
        match self {
            Self::ReadsEpoch(slot)
            | Self::ReadsStore(slot, ..)
            | Self::Sends(Report { slot, .. }) => *slot,
        }
    }

    /// Returns the next step, or `None` once the servers have accepted the report.
    pub fn step(self, world: &mut World) -> Option<Self> {
        match self {
            Self::ReadsEpoch(slot) => Some(Self::ReadsStore(
                slot,
                world.ring().generation,
                world.ring().epoch,
            )),
            Self::ReadsStore(slot, generation, epoch) => {
                let owner = id(world.nodes.replicas(slot).first()?);
                Some(Self::Sends(Report {
                    slot,
                    owner,
                    generation,
                    epoch,
                }))
            }
            Self::Sends(report) => world
                .deliver(&report)
                .err()
                .map(|_| Self::ReadsEpoch(report.slot)),
        }
    }
}

impl World {
    /// A report that is made now.
    pub fn observe(&self, slot: u32) -> Report {
        let (owner, epoch) = (id(&self.nodes.replicas(slot)[0]), self.ring().epoch);
        let generation = self.ring().generation;
        Report {
            slot,
            owner,
            generation,
            epoch,
        }
    }

    /// Does what the servers do for `SetOwner`.
    pub fn deliver(&mut self, report: &Report) -> Result<(), Rejection> {
        self.ring()
            .check_history(report.generation, report.epoch, Slot(report.slot))?;
        let is_outgoing = !self.replicas(report.slot).contains(&report.owner);
        let result = self.external(ExternalCommand::SetOwner {
            node: report.owner.clone(),
            slots: vec![Slot(report.slot)],
            expected_term: report.epoch,
        });
        match result {
            Ok(()) if is_outgoing => self.note("the outgoing replica is elected"),
            Err(Rejection::StaleTerm { found: needed, .. }) => {
                self.external(ExternalCommand::RenewEpoch { needed })
                    .unwrap();
            }
            _ => {}
        }
        result
    }
}
