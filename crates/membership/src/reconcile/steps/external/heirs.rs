//! Evens out the owners without the members to which handovers keep failing.

use std::borrow::Cow;

use annulus_ring::{Handle, List, Slot, SlotChange};

use crate::{
    model::{RingState, TransitionState, external::ExternalCommand},
    rules::external::{
        has_same_members,
        heirs::{abandoned_heir, exhausted_heir},
    },
};

/// Ends a move that only evens out the owners, and has used up its attempts.
pub(super) fn give_up(ring: &RingState) -> Option<ExternalCommand> {
    ring.external.running().find_map(|(&id, running)| {
        if running.is_handover {
            return abandoned_heir(ring, running).map(|_| ExternalCommand::Redirect { id });
        }
        let heir = exhausted_heir(ring, running)?;
        let transition = ring.transition.as_ref()?;
        let goals = kept_owners(ring, transition, heir);
        (!goals.is_empty() && ring.external.stopping.is_none()).then_some(ExternalCommand::Detour {
            transition: transition.id,
            goals,
        })
    })
}

/// Goals that leave the slots which `heir` was only to own as they are, unless a pin names it as their owner.
fn kept_owners(ring: &RingState, transition: &TransitionState, heir: Handle) -> Vec<SlotChange> {
    let pins = transition.afterwards.pins.as_ref().unwrap_or(&ring.pins);
    let is_pinned = |slot: Slot| pins.owner(slot).and_then(|node| ring.handle(node)) == Some(heir);
    let mut goals = Vec::new();
    for (&slot, planned) in &transition.target {
        let current = ring.slots.list(slot);
        if planned[0] == heir && has_same_members(planned, current) && !is_pinned(slot) {
            let to = List::from(current);
            goals.push(SlotChange { slot, to });
        }
    }
    goals
}

/// The ring as if no failed heir were a follower. Those keep the slots that they own, and a plan gives them no more.
pub(super) fn without_failed(ring: &RingState) -> Cow<'_, RingState> {
    let failed = ring.external.failed_heirs.iter();
    let failed: Vec<Handle> = failed.filter_map(|node| ring.handle(node)).collect();
    if failed.is_empty() {
        return Cow::Borrowed(ring);
    }
    let mut reduced = ring.clone();
    for slot in ring.slots.slots() {
        let set = ring.slots.list(slot);
        let stays = |member: &Handle| *member == set[0] || !failed.contains(member);
        let kept: List = set.iter().copied().filter(stays).collect();
        reduced.slots.set(slot, &kept);
    }
    Cow::Owned(reduced)
}
