//! How a slot approaches its goal, one member at a time.

use annulus_ring::{Handle, List, Slot, Zone};

use super::with_owner;
use crate::{
    model::RingState,
    rules::{chain::without, levels::Rules},
};

/// One move's change to a replica set: at most one member leaves, and at most one arrives.
pub(crate) struct Swap {
    pub outgoing: Option<Handle>,
    pub incoming: Option<Handle>,
    pub new: List,
}

/// The next step of `slot` toward `goal`. Members that are down leave first, and zones stay where they can.
///
/// Whichever member leaves, the new set spans as many zones as the old set or the goal: if no incoming member
/// adds a zone to the replicas that stay, then those already cover every zone of the goal.
pub(crate) fn next_swap(rules: &Rules, ring: &RingState, slot: Slot, goal: &[Handle]) -> Swap {
    let old = ring.slots.list(slot);
    let leaving = without(old, goal)
        .into_iter()
        .filter(|_| old.len() >= goal.len());
    let outgoing = leaving.min_by_key(|member| ring.is_up(*member));
    let mut new = without(old, outgoing.as_slice());

    let zone = |handle: Handle| ring.by_handle(handle).map(|member| &member.zone);
    let repeats_zone = |arrival: Handle| {
        let zone = final_zone(ring, arrival);
        new.iter().any(|stayer| final_zone(ring, *stayer) == zone)
    };
    let incoming = match without(goal, old)[..] {
        [only] => Some(only),
        ref arrivals => arrivals.iter().copied().min_by_key(|arrival| {
            (
                rules.spreads_each_move && repeats_zone(*arrival),
                zone(*arrival) != outgoing.and_then(zone),
            )
        }),
    };

    new.extend(incoming);
    let position = |member: &Handle| goal.iter().position(|wanted| wanted == member);
    new.sort_by_key(|member| position(member).unwrap_or(goal.len()));
    let rank = |member: &&Handle| {
        (
            old.first() != Some(*member),
            !ring.is_up(**member),
            ring.is_away(**member),
            !old.contains(member),
        )
    };
    if outgoing.or(incoming).is_some()
        && let Some(&owner) = new.iter().min_by_key(rank)
    {
        new = with_owner(&new, owner);
    }
    Swap {
        outgoing,
        incoming,
        new,
    }
}

/// A member's zone at the end of the running transition, for which the goals were chosen.
fn final_zone(ring: &RingState, handle: Handle) -> Option<&Zone> {
    let member = ring.by_handle(handle)?;
    let pending = &ring.transition.as_ref()?.afterwards.zones;
    Some(pending.get(&member.node_id).unwrap_or(&member.zone))
}
