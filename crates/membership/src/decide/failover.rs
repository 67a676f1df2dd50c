//! Failover: a handover without the owner's help. Replicas first seal the owner's term and only then
//! supply their tails. The successor stores those before it becomes the owner.

use annulus_ring::{Handle, NodeId, Slot, Step};

use super::{
    Decision,
    hand_over::{committed, in_order, may_succeed_while_moving, next_batch},
};
use crate::{
    model::{
        BatchFault, Event, ForcedRemoval, HandoverBatch, MAX_FAILOVER, NodeEvidence, Rejection,
        RingState,
    },
    rules::{levels::Rules, removal},
};

/// How many of a slot's replicas must seal and supply their tails; normally [`removal::quorum`]. If the
/// operator accepted data loss for the slot, the live replicas suffice, provided that they and the
/// certainly stopped ones make up that quorum. Otherwise the remaining replicas could still form a write
/// quorum.
pub(crate) fn needed(ring: &RingState, w: u8, slot: Slot) -> usize {
    let given_up = |(_, removal): (&NodeId, &ForcedRemoval)| removal.gives_up(slot);
    let quorum = removal::quorum(ring, w, slot);
    if !ring.forced_removals().any(given_up) {
        return quorum;
    }
    let up = |handle: &&Handle| ring.is_intact(**handle);
    let list = ring.slots.list(slot);
    let left = list.iter().filter(up).count().clamp(1, quorum);
    left.max(quorum.saturating_sub(removal::stopped_count(ring, list)))
}

/// The replicas that can take over a slot for good: the other members of its old replica set. While
/// the slot moves, they must be in the new set too.
pub(crate) fn successors(ring: &RingState, slot: Slot) -> impl Iterator<Item = Handle> {
    let sets = ring.sets(slot);
    let stays = move |handle: &Handle| sets.step.is_none() || sets.new.contains(handle);
    sets.old.iter().skip(1).copied().filter(stays)
}

/// Whether `successor`, an old replica, may take over. `rules` are given for concurrent batches.
fn may_succeed(ring: &RingState, slot: Slot, successor: Handle, rules: Option<Rules>) -> bool {
    successors(ring, slot).any(|handle| handle == successor)
        || (rules.is_some_and(|rules| rules.fails_over_to_outgoing)
            && may_succeed_while_moving(ring.sets(slot), successor))
}

/// Decides [`crate::RingCommand::PromoteIncoming`], even while the ring is paused. As at a cache's switch, the
/// term begins without a seal.
pub(super) fn promote_incoming(
    ring: &RingState,
    successor: &NodeId,
    slots: &[Slot],
) -> Result<Decision, Rejection> {
    let next = ring.member(successor)?.handle;
    in_order(ring, slots, MAX_FAILOVER)?;
    for slot in slots {
        let sets = ring.sets(*slot);
        let owner = sets.owner().and_then(|owner| ring.by_handle(owner));
        let fault = if ring.capabilities().seals_handovers || sets.step != Some(Step::Switched) {
            BatchFault::OtherKind
        } else if !sets.new.contains(&next) {
            BatchFault::NotInTarget
        } else if !owner.is_some_and(|owner| ring.is_down(&owner.node_id)) {
            BatchFault::OwnerUp
        } else if ring.is_down(successor) {
            BatchFault::SuccessorDown
        } else {
            continue;
        };
        return Err(fault.at(*slot));
    }
    let (successor, slots) = (next, slots.to_vec());
    Ok(vec![Event::IncomingPromoted { successor, slots }].into())
}

/// Starts a failover, even while the ring is paused. If the `rules` fail over single slots, the owner may be up,
/// and may then be one of the sealing replicas: safety comes from the seals, not from the owner being down.
pub(super) fn intend(
    ring: &RingState,
    owner: &NodeId,
    successor: &NodeId,
    slots: &[Slot],
    rules: Option<Rules>,
) -> Result<Decision, Rejection> {
    let by_slot = rules.is_some_and(|rules| rules.fails_over_by_slot);
    let (old, new) = (ring.member(owner)?.handle, ring.member(successor)?.handle);
    in_order(ring, slots, MAX_FAILOVER)?;
    let fault = |slot: Slot, reason| Err(Rejection::BadWave { slot, reason });
    let is_down = ring.is_down(owner);
    if !is_down && (!by_slot || !ring.capabilities().fences_failovers) {
        return fault(slots[0], BatchFault::OwnerUp);
    }
    if ring.is_down(successor) {
        return fault(slots[0], BatchFault::SuccessorDown);
    }
    let w = ring.replication().w;
    for slot in slots {
        let list = ring.slots.list(*slot);
        if list.first() != Some(&old) {
            return fault(*slot, BatchFault::NotOwner);
        }
        if !list[1..].contains(&new) {
            return fault(*slot, BatchFault::NotMember);
        }
        if !may_succeed(ring, *slot, new, rules) {
            return fault(*slot, BatchFault::NotInTarget);
        }
        let needed = needed(ring, w, *slot);
        let able = list.len() - usize::from(is_down);
        if able < needed {
            return fault(*slot, quorum(able, needed));
        }
    }
    let batch = next_batch(ring, owner, successor, slots);
    Ok(vec![Event::FailoverBegun { batch }].into())
}

pub(super) fn succeed(
    ring: &RingState,
    batch: &HandoverBatch,
    fenced: &[NodeEvidence],
    read: &[NodeId],
    rules: Option<Rules>,
) -> Result<Decision, Rejection> {
    let fault = |slot: Slot, reason| Err(Rejection::BadWave { slot, reason });
    let first = batch.slots[0];
    let Some(intent) = batch.intent else {
        return fault(first, BatchFault::OtherKind);
    };
    let successor = ring.member(&batch.successor)?.handle;
    let old = ring.member(&batch.owner)?.handle;
    // A replica counts if its current incarnation sealed after the failover began, and its tail was
    // stored.
    let mut counted = Vec::with_capacity(fenced.len());
    for node in fenced {
        let member = ring.member(&node.node)?;
        if member.incarnation != node.incarnation {
            return fault(first, BatchFault::Incarnation);
        }
        let tail_stored = member.handle == successor || read.contains(&node.node);
        let since = node.acked_epoch >= intent;
        if since && tail_stored {
            counted.push(member.handle);
        }
    }
    if !counted.contains(&successor) {
        return fault(first, BatchFault::NotHeld);
    }
    let w = ring.replication().w;
    for slot in &batch.slots {
        let list = ring.slots.list(*slot);
        if list.first() != Some(&old) {
            return fault(*slot, BatchFault::NotOwner);
        }
        if !may_succeed(ring, *slot, successor, rules) {
            return fault(*slot, BatchFault::NotInTarget);
        }
        let found = list
            .iter()
            .filter(|handle| counted.contains(handle))
            .count();
        let needed = needed(ring, w, *slot);
        if found < needed {
            return fault(*slot, quorum(found, needed));
        }
    }
    Ok(committed(ring, batch, successor))
}

fn quorum(found: usize, needed: usize) -> BatchFault {
    let short = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    BatchFault::Quorum {
        found: short(found),
        needed: short(needed),
    }
}
