//! What a running transition waits for besides evidence: the soak, and owners that must hand over.

use annulus_ring::{Handle, Slot, Step};

use crate::model::{RingState, TransitionState};

/// The ring time left in the soak, in ms; 0 in every step but the switch.
pub(crate) fn soak_left_ms(ring: &RingState, transition: &TransitionState, now_ms: u64) -> u64 {
    // If no replica set changed, there is nothing to roll back and so no need to soak.
    let is_unchanged = transition.target.is_empty() && transition.origin.is_empty();
    if transition.step != Step::Switched || transition.settle_now || is_unchanged {
        return 0;
    }
    (transition.step_since_ms + ring.config.soak_ms).saturating_sub(now_ms)
}

/// Counts the slots whose outgoing owner must hand over before the next step: before copying, and again
/// before the joint step, since a restart may have made an outgoing replica the owner. It is 0 on a cache
/// ring or with one replica, where the switch itself changes the owner. On an exclusive ring it counts the
/// slots that have yet to switch.
pub(crate) fn leaving_owners(ring: &RingState, transition: &TransitionState) -> u32 {
    let is_checked = match ring.capabilities().switches_by_batch {
        true => transition.switches_batches(),
        false => {
            matches!(transition.step, Step::Prepared | Step::Verified)
                && !ring.capabilities().switch_changes_owner
                && !ring.seals_at_switch()
        }
    };
    if !is_checked {
        return 0;
    }
    u32::try_from(required_handovers(ring, transition).count()).unwrap_or(u32::MAX)
}

/// The slots whose owner leaves the replica set, each with its successor.
pub(crate) fn required_handovers(
    ring: &RingState,
    transition: &TransitionState,
) -> impl Iterator<Item = (Slot, Handle)> {
    transition.target.iter().filter_map(|(slot, new)| {
        let owner = ring.slots.list(*slot).first()?;
        (!new.contains(owner)).then(|| (*slot, new[0]))
    })
}
