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
    if running >= MAX_HANDOVERS
        || external
            .handovers()
            .any(|slot_move| is_advancing(ring, slot_move))
    {
        return None;
    }
    {
        let mut maintained = from_maintained(ring, &reports.movers.derived).peekable();
        // A transition ends by evening out the owners itself.
        if maintained.peek().is_some() || ring.transition.is_some() {
            return open(ring, maintained);
        }
    }
    let derived = &mut reports.movers.derived;
    if external.evens_owners {
        if derived.evening.is_empty() {
            let plan = tidy::even_owners(&without_failed(ring), &mut reports.preferred_owners);
            let is_possible = |(slot, owner): &(Slot, Handle)| {
                ring.is_up(ring.slots.list(*slot)[0]) && !ring.is_away(*owner)
            };
            derived.evening = plan.into_iter().filter(is_possible).collect();
        }
        if derived.evening.is_empty() && running == 0 {
            return Some(ExternalCommand::OwnersEven);
        }
        return open(
            ring,
            derived.evening.iter().map(|(slot, owner)| (*slot, *owner)),
        );
    }
    if ring.maintenance.is_empty() && reports.movers.uneven.0 != ring.epoch {
        if derived.shares.is_none() {
            let handovers = tidy::even_owners(ring, &mut reports.preferred_owners);
            derived.shares = Some(shares(ring, derived, &handovers));
        }
        reports.movers.uneven = (ring.epoch, unevenness(ring, derived));
    }
    None
}

/// A handover to the first new owner in `wanted`, which is sorted by slot.
fn open(ring: &RingState, wanted: impl Iterator<Item = (Slot, Handle)>) -> Option<ExternalCommand> {
    let busy = ring.external.busy_slots();
    let mut free = wanted.filter(|(slot, _)| !busy.contains(slot)).peekable();
    let &(_, owner) = free.peek().filter(|_| ring.paused.is_none())?;
    let slots = free
        .filter(|(_, heir)| *heir == owner)
        .map(|(slot, _)| slot);
    let slots = slots.take(slots_per_move(ring)).collect();
    Some(ExternalCommand::OpenHandover { owner, slots })
}

/// Gives each slot of a running member in maintenance to the heir that owns the fewest for its weight.
fn from_maintained(ring: &RingState, derived: &Derived) -> impl Iterator<Item = (Slot, Handle)> {
    let maintained = ring.maintenance.keys().filter_map(|node| ring.handle(node));
    let owners: Vec<Handle> = maintained
        .filter(|member| ring.is_up(*member) && derived.owned(*member) > 0)
        .collect();
    let slots = (!owners.is_empty()).then(|| ring.slots.slots());
    let mut given: BTreeMap<Handle, u64> = BTreeMap::new();
    let hand_over = move |slot: Slot| {
        let taker = heirs(ring, slot)
            .iter()
            .filter_map(|heir| ring.by_handle(*heir))
            .min_by_key(|heir| {
                let count = derived.owned(heir.handle) + given.get(&heir.handle).unwrap_or(&0) + 1;
                (
                    heir.state == MemberState::Draining,
                    (count << 20) / u64::from(heir.weight.get().max(1)),
                )
            })?;
        *given.entry(taker.handle).or_default() += 1;
        Some((slot, taker.handle))
    };
    slots
        .into_iter()
        .flatten()
        .filter(move |slot| owners.contains(&ring.slots.list(*slot)[0]))
        .filter_map(hand_over)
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
