//! Moves owners without moving data: away from members in maintenance, and back to an even spread.

use std::collections::BTreeMap;

use annulus_ring::{Handle, MemberState, Slot};

use super::{heirs::without_failed, is_advancing, slots_per_move, tidy};
use crate::{
    model::{
        RingState,
        external::{ExternalCommand, MAX_HANDOVERS},
    },
    reports::{Reports, Unevenness, derived::Derived},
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
    let mut wanted = from_maintained(ring, &reports.movers.derived);
    // A transition ends by evening out the owners itself.
    let is_at_rest = wanted.is_empty() && ring.transition.is_none();
    if is_at_rest && external.evens_owners {
        wanted = tidy::even_owners(&without_failed(ring), &mut reports.preferred_owners);
        wanted
            .retain(|(slot, owner)| ring.is_up(ring.slots.list(*slot)[0]) && !ring.is_away(*owner));
        if wanted.is_empty() && running == 0 {
            return Some(ExternalCommand::OwnersEven);
        }
    } else if is_at_rest && ring.maintenance.is_empty() && reports.movers.uneven.0 != ring.epoch {
        let derived = &mut reports.movers.derived;
        if derived.shares.is_none() {
            let handovers = tidy::even_owners(ring, &mut reports.preferred_owners);
            derived.shares = Some(shares(ring, derived, &handovers));
        }
        reports.movers.uneven = (ring.epoch, unevenness(ring, derived));
    }
    let busy = external.busy_slots();
    wanted.retain(|(slot, _)| !busy.contains(slot));
    wanted.sort_unstable();
    let &(_, owner) = wanted.first().filter(|_| ring.paused.is_none())?;
    let slots = wanted.iter().filter(|one| one.1 == owner).map(|one| one.0);
    let slots = slots.take(slots_per_move(ring)).collect();
    Some(ExternalCommand::OpenHandover { owner, slots })
}

/// Gives each slot of a running member in maintenance to the heir that owns the fewest for its weight.
fn from_maintained(ring: &RingState, derived: &Derived) -> Vec<(Slot, Handle)> {
    let maintained = ring.maintenance.keys().filter_map(|node| ring.handle(node));
    let owners: Vec<Handle> = maintained
        .filter(|member| ring.is_up(*member) && derived.owned(*member) > 0)
        .collect();
    if owners.is_empty() {
        return Vec::new();
    }
    let mut given: BTreeMap<Handle, u64> = BTreeMap::new();
    let hand_over = |slot: Slot| {
        let taker = heirs(ring, slot)
            .iter()
            .filter_map(|heir| ring.by_handle(*heir))
            .min_by_key(|one| {
                let count = derived.owned(one.handle) + given.get(&one.handle).unwrap_or(&0) + 1;
                (
                    one.state == MemberState::Draining,
                    (count << 20) / u64::from(one.weight.get().max(1)),
                )
            })?;
        *given.entry(taker.handle).or_default() += 1;
        Some((slot, taker.handle))
    };
    let slots = ring.slots.slots();
    slots
        .filter(|slot| owners.contains(&ring.slots.list(*slot)[0]))
        .filter_map(hand_over)
        .collect()
}

/// How many slots each member would own after `handovers`. Those of a member that is down cannot be handed over.
fn shares(
    ring: &RingState,
    derived: &Derived,
    handovers: &[(Slot, Handle)],
) -> BTreeMap<Handle, u64> {
    let members = ring.members.values().map(|member| member.handle);
    let mut shares: BTreeMap<Handle, u64> = members
        .map(|member| (member, derived.owned(member)))
        .collect();
    for &(slot, owner) in handovers {
        let former = ring.slots.list(slot)[0];
        if ring.is_up(former) {
            *shares.entry(owner).or_default() += 1;
            *shares.entry(former).or_default() -= 1;
        }
    }
    shares
}

/// The member that is furthest from its share, if that is by more than a slot and a quarter of the share.
fn unevenness(ring: &RingState, derived: &Derived) -> Option<Unevenness> {
    let shares = derived.shares.iter().flatten();
    let (member, owned, share) = shares
        .map(|(&member, &share)| (member, derived.owned(member), share))
        .filter(|(_, owned, share)| owned.abs_diff(*share) > (share / 4).max(1))
        .max_by_key(|(_, owned, share)| owned.abs_diff(*share))?;
    let node = ring.node_of(member)?;
    Some(Unevenness { node, owned, share })
}
