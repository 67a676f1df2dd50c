//! Changes of owner: the store's elections, handovers, and activations whose owner is down.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Generation, Handle, NodeId, Slot};

use super::outdate;
use crate::{
    decide::suspension,
    model::{
        Event, Rejection, RingState, State,
        external::{ExternalEvent, MAX_HANDOVERS, MAX_MOVE_SLOTS, Move, MoveId, Origin, Task},
    },
    rules::external::{heirs::abandoned_heir, is_misdirected, successor, with_owner},
};

/// Records the store's report that `node` owns `slots`.
pub(super) fn report(
    state: &State,
    ring: &RingState,
    node: &NodeId,
    slots: &[Slot],
    expected: Epoch,
) -> Result<Vec<Event>, Rejection> {
    let (elected, node) = (ring.member(node)?.handle, node.clone());
    if ring.is_down(&node) {
        return Err(Rejection::NodeDown { node });
    }
    let is_ordered = state.rules().orders_elections;
    let (mut contested, mut owners) = (Vec::new(), Vec::new());
    for &slot in slots {
        if slot.index() >= ring.slots.slot_count() {
            return Err(Rejection::NotReplica { node, slot });
        }
        // The store elects among the old set until the activation has replaced it.
        let new = ring.slots.list(slot);
        let old = ring.external.unactivated_set(slot).filter(|_| is_ordered);
        let set = match old {
            _ if new.contains(&elected) => new,
            Some(old) if old.contains(&elected) => old.as_slice(),
            _ => return Err(Rejection::NotReplica { node, slot }),
        };
        if set[0] == elected {
            continue;
        }
        let confirmed = ring.external.confirmed.get(&slot).copied();
        let found = ring.reigns[slot.index()].max(confirmed.unwrap_or_default());
        if found > expected || expected > ring.epoch {
            return Err(Rejection::StaleTerm {
                slot,
                expected,
                found,
            });
        }
        contested.push(slot);
        // The switch is final, so an outgoing replica only supplies the data.
        let owner = match new.contains(&elected) {
            true => elected,
            false => successor(ring, slot, Some(set[0])),
        };
        owners.push((slot, owner));
    }
    let mut events = outdate(ring, |slot_move| slot_move.overlaps(&contested));
    if is_ordered {
        events.push(ExternalEvent::Elected(elected, slots.to_vec()).into());
    }
    events.extend(set_owners(ring, owners));
    events.extend(is_ordered.then(|| confirm(ring, slots)));
    Ok(events)
}

/// Refuses every later report of other owners that may have been made before now.
pub(super) fn confirm(ring: &RingState, slots: &[Slot]) -> Event {
    ExternalEvent::Confirmed(ring.epoch.next(), slots.to_vec()).into()
}

fn set_owners(ring: &RingState, owners: Vec<(Slot, Handle)>) -> impl Iterator<Item = Event> {
    let mut by_owner: BTreeMap<Handle, Vec<Slot>> = BTreeMap::new();
    for (slot, owner) in owners {
        if ring.slots.list(slot)[0] != owner {
            by_owner.entry(owner).or_default().push(slot);
        }
    }
    by_owner
        .into_iter()
        .map(|(owner, slots)| ExternalEvent::OwnerSet(owner, slots).into())
}

pub(super) fn open_handover(
    ring: &RingState,
    owner: Handle,
    slots: &[Slot],
) -> Result<Vec<Event>, Rejection> {
    suspension::moves(ring)?;
    let busy = ring.external.busy_slots();
    let is_free_follower = |slot: &Slot| {
        slot.index() < ring.slots.slot_count()
            && ring
                .slots
                .list(*slot)
                .iter()
                .skip(1)
                .any(|handle| *handle == owner)
            && !busy.contains(slot)
    };
    let fits = (1..=MAX_MOVE_SLOTS).contains(&slots.len())
        && slots.is_sorted_by(|slot, next| slot < next)
        && slots.iter().all(is_free_follower)
        && !ring.is_away(owner)
        && ring.external.handovers().count() < MAX_HANDOVERS;
    if !fits {
        return Err(Rejection::StaleTarget);
    }
    let sets = slots
        .iter()
        .map(|slot| with_owner(ring.slots.list(*slot), owner));
    let opened = Move {
        other_sets: sets.collect(),
        is_handover: true,
        ..Move::new(Origin::Transition, Task::CatchUp, slots.to_vec())
    };
    Ok(vec![ExternalEvent::Opened(Box::new(opened)).into()])
}

pub(super) fn redirect(
    state: &State,
    ring: &RingState,
    id: MoveId,
) -> Result<Vec<Event>, Rejection> {
    let slot_move = ring.external.moves.get(&id).ok_or(Rejection::StaleTarget)?;
    if let Some(heir) = abandoned_heir(ring, slot_move).filter(|_| state.rules().passes_over_heirs)
    {
        let failed = ExternalEvent::HeirFailed(heir, slot_move.slots.clone());
        return Ok(vec![ExternalEvent::Outdated(id).into(), failed.into()]);
    }
    if !is_misdirected(ring, slot_move) {
        return super::maintenance::unblock(state, ring, id, slot_move);
    }
    let mut events = vec![ExternalEvent::Outdated(id).into()];
    if slot_move.task == Task::Activate {
        let owners = slot_move
            .slots
            .iter()
            .map(|&slot| (slot, successor(ring, slot, None)));
        events.extend(set_owners(ring, owners.collect()));
    }
    Ok(events)
}

impl RingState {
    /// Checks that a report about `slot` was made in the ring's current generation. Two restores of one backup use
    /// the same epochs, so the epoch alone does not show that. A report without a generation, which passes 0, is
    /// therefore valid only in the first one.
    ///
    /// # Errors
    /// [`Rejection::StaleTerm`] if it was not.
    pub fn check_history(
        &self,
        generation: Generation,
        expected: Epoch,
        slot: Slot,
    ) -> Result<(), Rejection> {
        if generation.max(Generation(1)) == self.generation {
            return Ok(());
        }
        let found = self.epoch;
        Err(Rejection::StaleTerm {
            slot,
            expected,
            found,
        })
    }
}
