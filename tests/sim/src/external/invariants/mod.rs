//! Checks the servers' state after every step of the simulation.

mod repairs;
mod zones;

use annulus_membership::{RingState, external::MoveId};
use annulus_ring::{Epoch, Generation};

use super::State;
use crate::world::World;
use repairs::RepairOrder;
use zones::ZoneRule;

/// Rises with the log, so that the checks never go back to the state of a server that lags.
pub(super) type Position = (Generation, Epoch, MoveId, u64, usize);

pub(super) fn position(ring: &RingState) -> Position {
    let external = &ring.external;
    // Without a new move, the number of running ones can only fall.
    let ended = usize::MAX - external.running().count();
    let (last_move, claims) = (external.last_move, external.counter);
    (ring.generation, ring.epoch, last_move, claims, ended)
}

/// What the checks remember of earlier states. A restore of the servers needs a new one.
#[derive(Default)]
pub(super) struct Invariants {
    checked: Option<Position>,
    zones: ZoneRule,
    repairs: RepairOrder,
}

impl Invariants {
    /// Checks each state that is newer than the last, and records a violation in `state`.
    pub fn check(&mut self, world: &World<'_>, state: &mut State) {
        for server in &world.servers {
            server.peek.read_ring(&world.ring, |ring| {
                if Some(position(ring)) <= self.checked {
                    return;
                }
                self.checked = Some(position(ring));
                let zones = self.zones.check(ring, &mut state.drawn);
                if let Err(violation) = zones.and(self.repairs.check(ring, &mut state.drawn)) {
                    state.violation.get_or_insert(violation);
                }
            });
        }
    }
}
