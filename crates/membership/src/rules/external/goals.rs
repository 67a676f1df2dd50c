//! The replica sets that a running transition may aim at instead of its planned ones.

use std::collections::BTreeSet;

use annulus_ring::{Candidate, Handle, Slot};

use super::has_same_members;
use crate::{model::RingState, rules::target::SetConstraints};

/// The placement rules as they will be when the transition has ended.
pub(crate) struct GoalRules {
    /// The ring at the end of the transition.
    pub settled: RingState,
    pub candidates: Vec<Candidate>,
    constraints: SetConstraints,
    pins: BTreeSet<(Slot, Handle)>,
}

impl GoalRules {
    /// O(slots x rf).
    pub(crate) fn of(ring: &RingState) -> Self {
        let mut settled = ring.clone();
        settled.settle(0);
        let (candidates, rules) = (settled.candidates(), settled.rules());
        let pins = rules.pins.iter().chain(&rules.owners);
        Self {
            constraints: SetConstraints::over(&candidates, settled.config.replication.rf),
            pins: pins.map(|pin| (pin.slot, pin.handle)).collect(),
            candidates,
            settled,
        }
    }

    /// Whether `goal` may replace the `planned` set of a slot. Only the `slots` layout leaves a choice of members.
    pub(crate) fn allow(&self, slot: Slot, planned: &[Handle], goal: &[Handle]) -> bool {
        let may_leave =
            |handle: &Handle| goal.contains(handle) || !self.pins.contains(&(slot, *handle));
        has_same_members(planned, goal)
            || (self.settled.config.strategy.is_slots()
                && self.constraints.check(goal).is_ok()
                && planned.iter().all(may_leave))
    }
}
