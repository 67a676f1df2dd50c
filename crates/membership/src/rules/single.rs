//! Moving the slots of a durable ring with one replica.
//!
//! No replica stays to take over first, so the switch itself changes the owner. The old owner seals its
//! moving slots for the joint step, so the incoming replica can catch up to their final position. If that
//! step stalls, the leader returns to the previous step and retries later.

use annulus_ring::{Handle, Step};

use crate::model::{Change, RingState, TransitionState};

impl RingState {
    /// Whether a transition that ends with `rf` replicas may keep none of a slot's current ones.
    pub(crate) fn may_replace_all(&self, rf: u8) -> bool {
        self.capabilities().switch_changes_owner
            || (self.moves_single_replicas && self.config.replication.rf == 1 && rf == 1)
    }

    /// Whether `change` raises rf from 1 or lowers it to 1. It then needs a transition of its own,
    /// because the changes before and after it move slots by different rules.
    pub(crate) fn runs_alone(&self, change: &Change) -> bool {
        let rf = self.config.replication.rf;
        self.moves_single_replicas
            && !self.capabilities().switch_changes_owner
            && matches!(change, Change::Replication { to, .. } if rf == 1 || to.rf == 1)
    }

    /// Whether the running transition hands slots over at its switch. Either all its slots do, or none.
    #[must_use]
    pub fn seals_at_switch(&self) -> bool {
        let first = self
            .transition
            .as_ref()
            .and_then(|transition| transition.target.keys().next());
        !self.capabilities().switch_changes_owner
            && first.is_some_and(|slot| self.sets(*slot).replaces_all())
    }

    /// Whether the running transition gives slots to `member`, or needs it as their only source.
    pub(crate) fn moves_with(&self, member: Handle) -> bool {
        self.transition.as_ref().is_some_and(|running| {
            let mut old = running.target.keys().map(|slot| self.slots.list(*slot));
            running.lists(member) || (self.seals_at_switch() && old.any(|list| list == [member]))
        })
    }

    /// Whether a ring with rf 1 has passed the switch of a transition that has no change to abort, such
    /// as the realignment after the slot count doubles. If a new owner dies then, its slots can only be
    /// abandoned.
    pub(crate) fn is_past_rollback(&self) -> bool {
        let switched = self.transition_at(Step::Switched);
        switched.is_some_and(|transition| transition.changes.is_empty()) && self.seals_at_switch()
    }

    /// The running transition, if its joint step has sealed slots now.
    pub(crate) fn sealed_transition(&self) -> Option<&TransitionState> {
        let joint = self.transition_at(Step::Joint);
        joint.filter(|_| self.seals_at_switch())
    }
}
