//! Failover: a handover without the owner's help. Replicas first seal the owner's term and only then
//! supply their tails. The successor stores those before it becomes the owner.

use annulus_ring::{Availability, Handle, NodeId, Slot};

use super::{
    Decision,
    hand_over::{handle, in_order, reordered},
};
use crate::{
    Burial, Event, MAX_FAILOVER, NodeEvidence, Rejection, RingState, Wave, WaveFault, WaveId,
    burial,
};

/// How many of a slot's replicas must seal and supply their tails; normally [`burial::quorum`]. If the
/// operator accepted data loss for the slot, the live replicas suffice, provided that they and the
/// certainly stopped ones make up that quorum. Otherwise the remaining replicas could still form a write
/// quorum.
pub(crate) fn needed(ring: &RingState, w: u8, slot: Slot) -> usize {
    let given_up = |(_, burial): (&NodeId, &Burial)| burial.gives_up(slot);
    let quorum = burial::quorum(ring, w, slot);
    if !ring.burials().any(given_up) {
        return quorum;
    }
    let up = |handle: &&Handle| {
        let member = ring.by_handle(**handle);
        member.is_some_and(|member| member.availability == Availability::Up)
    };
    let list = ring.slots.list(slot);
    let left = list.iter().filter(up).count().clamp(1, quorum);
    left.max(quorum.saturating_sub(burial::stopped_count(ring, list)))
}

/// The replicas that may take over a slot in a failover: the other members of its old replica set. While
/// the slot moves, they must be in the new set too.
pub(crate) fn successors(ring: &RingState, slot: Slot) -> impl Iterator<Item = Handle> {
    let sets = ring.sets(slot);
    let stays = move |handle: &Handle| sets.step.is_none() || sets.new.contains(handle);
    sets.old.iter().skip(1).copied().filter(stays)
}

/// Starts a failover, even while the ring is paused. With `by_slot` the owner may be up, and may then be
/// one of the sealing replicas: safety comes from the seals, not from the owner being down.
pub(super) fn intend(
    ring: &RingState,
    owner: &NodeId,
    successor: &NodeId,
    slots: &[Slot],
    by_slot: bool,
) -> Result<Decision, Rejection> {
    let (old, new) = (handle(ring, owner)?, handle(ring, successor)?);
    in_order(ring, slots, MAX_FAILOVER)?;
    let fault = |slot: Slot, reason| Err(Rejection::BadWave { slot, reason });
    let is_down = ring.members[owner].availability == Availability::Down;
    if !is_down && (!by_slot || ring.config.is_cache()) {
        return fault(slots[0], WaveFault::OwnerUp);
    }
    if ring.members[successor].availability == Availability::Down {
        return fault(slots[0], WaveFault::SuccessorDown);
    }
    let w = ring.replication().w;
    for slot in slots {
        let list = ring.slots.list(*slot);
        if list.first() != Some(&old) {
            return fault(*slot, WaveFault::NotOwner);
        }
        if !list[1..].contains(&new) {
            return fault(*slot, WaveFault::NotMember);
        }
        if !successors(ring, *slot).any(|handle| handle == new) {
            return fault(*slot, WaveFault::NotInTarget);
        }
        let needed = needed(ring, w, *slot);
        let able = list.len() - usize::from(is_down);
        if able < needed {
            return fault(*slot, quorum(able, needed));
        }
    }
    let wave = Wave {
        id: WaveId(ring.last_wave.0 + 1),
        owner: owner.clone(),
        successor: successor.clone(),
        slots: slots.to_vec(),
        intent: None,
    };
    Ok(vec![Event::FailoverBegun { wave }].into())
}

pub(super) fn succeed(
    ring: &RingState,
    wave: &Wave,
    fenced: &[NodeEvidence],
    read: &[NodeId],
) -> Result<Decision, Rejection> {
    let fault = |slot: Slot, reason| Err(Rejection::BadWave { slot, reason });
    let first = wave.slots[0];
    let Some(intent) = wave.intent else {
        return fault(first, WaveFault::OtherKind);
    };
    let successor = handle(ring, &wave.successor)?;
    let old = handle(ring, &wave.owner)?;
    // A replica counts if its current incarnation sealed after the failover began, and its tail was
    // stored.
    let mut counted = Vec::with_capacity(fenced.len());
    for node in fenced {
        let Some(member) = ring.members.get(&node.node) else {
            return Err(Rejection::NotMember {
                node: node.node.clone(),
            });
        };
        if member.incarnation != node.incarnation {
            return fault(first, WaveFault::Incarnation);
        }
        let tail_stored = member.handle == successor || read.contains(&node.node);
        let since = node.acked_epoch >= intent;
        if since && tail_stored {
            counted.push(member.handle);
        }
    }
    if !counted.contains(&successor) {
        return fault(first, WaveFault::NotHeld);
    }
    let w = ring.replication().w;
    let mut lists = Vec::with_capacity(wave.slots.len());
    for slot in &wave.slots {
        let list = ring.slots.list(*slot);
        if list.first() != Some(&old) {
            return fault(*slot, WaveFault::NotOwner);
        }
        if !successors(ring, *slot).any(|handle| handle == successor) {
            return fault(*slot, WaveFault::NotInTarget);
        }
        let found = list
            .iter()
            .filter(|handle| counted.contains(handle))
            .count();
        let needed = needed(ring, w, *slot);
        if found < needed {
            return fault(*slot, quorum(found, needed));
        }
        lists.push(reordered(ring, *slot, successor));
    }
    Ok(vec![Event::WaveCommitted {
        wave: wave.id,
        lists,
    }]
    .into())
}

fn quorum(found: usize, needed: usize) -> WaveFault {
    let short = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    WaveFault::Quorum {
        found: short(found),
        needed: short(needed),
    }
}
