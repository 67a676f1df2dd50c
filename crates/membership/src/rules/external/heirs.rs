//! What happens, outside maintenance, to a move that keeps failing to give its slots to a new owner, their *heir*.

use annulus_ring::{Handle, List};

use super::{maintenance::is_quorum, with_owner};
use crate::model::{
    RingState,
    external::{Move, Task},
};

/// A move that only evens out the owners is given up after this many failures. The retries in between give a store
/// that has just restarted about 25 s to catch up.
const EVENING_ATTEMPTS: u32 = 9;

/// The heir of a move that only changes the owner, if the move has used up its attempts and its slots serve.
pub(crate) fn exhausted_heir(ring: &RingState, running: &Move) -> Option<Handle> {
    let heir = running.heir().filter(|_| running.task == Task::CatchUp)?;
    let failures = running.failure.as_ref()?.count;
    (failures >= EVENING_ATTEMPTS || (running.is_handover && ring.has_failed_as_heir(heir)))
        .then_some(heir)
}

/// The heir of a handover that has used up its attempts, unless a maintenance still needs that handover.
pub(crate) fn abandoned_heir(ring: &RingState, running: &Move) -> Option<Handle> {
    let mut owners = running.slots.iter().map(|slot| ring.slots.list(*slot)[0]);
    exhausted_heir(ring, running)
        .filter(|_| running.is_handover && !owners.any(|owner| ring.is_maintained(owner)))
}

/// The new replica sets for the next attempt of a failing move whose owner leaves, if any slot can change its heir.
///
/// A failure does not say which heir caused it, and each slot can have another. The incoming member is in every set,
/// and the move needs it anyway, so it takes all the slots. If that fails too, the former heirs get them back.
pub(crate) fn with_other_heirs(ring: &RingState, running: &Move) -> Option<Vec<List>> {
    let incoming = ring.handle(running.target.as_ref()?)?;
    let outgoing = ring.handle(running.source.as_ref()?)?;
    [true, false].into_iter().find_map(|to_incoming| {
        let sets = running.slots.iter().zip(&running.other_sets);
        let sets: Vec<List> = sets
            .map(|(slot, new)| {
                let followers = new[1..].iter().copied();
                let present: List = followers.filter(|member| !ring.is_away(*member)).collect();
                let may_change = ring.slots.list(*slot)[0] == outgoing
                    && (new[0] != incoming) == to_incoming
                    && is_quorum(ring, &present);
                let heir = present
                    .iter()
                    .find(|member| may_change && (**member == incoming) == to_incoming);
                heir.map_or_else(|| new.clone(), |heir| with_owner(new, *heir))
            })
            .collect();
        (sets != running.other_sets).then_some(sets)
    })
}

impl RingState {
    /// Whether the last evening out of the owners has given up on `member`.
    pub(crate) fn has_failed_as_heir(&self, member: Handle) -> bool {
        self.by_handle(member)
            .is_some_and(|member| self.external.failed_heirs.contains(&member.node_id))
    }
}
