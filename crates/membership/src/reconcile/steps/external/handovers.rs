//! Moves owners without moving data: away from members in maintenance, and back to an even spread.

use std::collections::BTreeMap;

use annulus_ring::{Handle, MemberState, Slot};

use super::{is_advancing, slots_per_move, tidy};
use crate::{
    model::{
        RingState,
        external::{ExternalCommand, MAX_HANDOVERS},
    },
    reports::{Reports, Unevenness},
    rules::external::maintenance::{blocks_maintenance, heirs},
};

/// Cancels a move that keeps slots on an owner in maintenance.
pub(super) fn unblock(ring: &RingState) -> Option<ExternalCommand> {
    let mut moves = ring.external.running();
    let (&id, _) = moves.find(|(_, running)| blocks_maintenance(ring, running))?;
    Some(ExternalCommand::Redirect { id })
}

/// Only one move at a time can be fenced, and a handover copies nothing, so handovers take turns.
pub(super) fn next(ring: &RingState, reports: &mut Reports) -> Option<ExternalCommand> {
    let external = &ring.external;
    let running = external.handovers().count();
    if running >= MAX_HANDOVERS || external.handovers().any(|one| is_advancing(ring, one)) {
        return None;
    }
    let mut wanted = from_maintained(ring);
    // A transition ends by evening out the owners itself.
    let is_at_rest = wanted.is_empty() && ring.transition.is_none();
    if is_at_rest && external.evens_owners {
        wanted = tidy::even_owners(ring, &mut reports.preferred_owners);
        wanted
            .retain(|(slot, owner)| ring.is_up(ring.slots.list(*slot)[0]) && !ring.is_away(*owner));
        if wanted.is_empty() && running == 0 {
            return Some(ExternalCommand::OwnersEven);
        }
    } else if is_at_rest && ring.maintenance.is_empty() && reports.movers.uneven.0 != ring.epoch {
        let handovers = tidy::even_owners(ring, &mut reports.preferred_owners);
        reports.movers.uneven = (ring.epoch, unevenness(ring, &handovers));
    }
    let busy = external.busy_slots();
    wanted.retain(|(slot, _)| !busy.contains(slot));
    wanted.sort_unstable();
    let &(_, owner) = wanted.first().filter(|_| ring.paused.is_none())?;
    let slots = wanted.iter().filter(|one| one.1 == owner).map(|one| one.0);
    let slots = slots.take(slots_per_move(ring)).collect();
    Some(ExternalCommand::OpenHandover { owner, slots })
}

fn owned_counts(ring: &RingState) -> BTreeMap<Handle, u64> {
    let mut counts = BTreeMap::new();
    for slot in ring.slots.slots() {
        *counts.entry(ring.slots.list(slot)[0]).or_default() += 1;
    }
    counts
}

/// Gives each slot of a running member in maintenance to the heir that owns the fewest for its weight.
fn from_maintained(ring: &RingState) -> Vec<(Slot, Handle)> {
    if ring.maintenance.is_empty() {
        return Vec::new();
    }
    let mut counts = owned_counts(ring);
    let hand_over = |slot: Slot| {
        let taker = heirs(ring, slot)
            .iter()
            .filter_map(|heir| ring.by_handle(*heir))
            .min_by_key(|one| {
                let count = counts.get(&one.handle).map_or(1, |count| count + 1);
                (
                    one.state == MemberState::Draining,
                    (count << 20) / u64::from(one.weight.get().max(1)),
                )
            })?;
        *counts.entry(taker.handle).or_default() += 1;
        Some((slot, taker.handle))
    };
    ring.slots.slots().filter_map(hand_over).collect()
}

/// The live member whose count `handovers` would change the most, if that is by more than a slot and a quarter of its share.
fn unevenness(ring: &RingState, handovers: &[(Slot, Handle)]) -> Option<Unevenness> {
    let before = owned_counts(ring);
    let mut after = before.clone();
    for &(slot, owner) in handovers {
        let former = ring.slots.list(slot)[0];
        if ring.is_up(former) {
            *after.entry(owner).or_default() += 1;
            *after.entry(former).or_default() -= 1;
        }
    }
    let members = after.into_iter().filter_map(|(member, share)| {
        let owned = before.get(&member).copied().unwrap_or(0);
        let node = ring.node_of(member)?;
        (owned.abs_diff(share) > (share / 4).max(1)).then_some(Unevenness { node, owned, share })
    });
    members.max_by_key(|one| one.owned.abs_diff(one.share))
}
