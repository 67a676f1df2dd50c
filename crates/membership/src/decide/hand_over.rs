//! Handovers, which change a slot's owner by reordering its replica set. They move no replicas,
//! except on an exclusive ring, where they switch the slots of a transition.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Incarnation, List, NodeId, Position, RangeSets, Slot, Step};

use super::{Decision, failover};
use crate::{
    model::{
        BatchFault, BatchId, Event, HandOver, HandoverBatch, MAX_BATCHES, MAX_HANDOVER_SLOTS,
        MAX_SEALED, Rejection, RingState, State,
    },
    rules::levels::Rules,
};

/// Starts or ends a single batch, which may start only while no other is running.
pub(super) fn decide(ring: &RingState, hand_over: &HandOver) -> Result<Decision, Rejection> {
    if matches!(hand_over, HandOver::Begin { .. }) {
        super::suspension::continues(ring)?;
    }
    if let (HandOver::Begin { .. } | HandOver::Intend { .. }, Some(batch)) =
        (hand_over, ring.batches.first())
    {
        return Err(Rejection::WaveRuns { batch: batch.id });
    }
    step(ring, hand_over, None)
}

/// Starts or ends several concurrent batches. Their slots are disjoint, so each is decided against the
/// same state.
pub(super) fn decide_all(
    state: &State,
    ring: &RingState,
    steps: &[HandOver],
) -> Result<Decision, Rejection> {
    let busy = ring.batches.values().flat_map(|batch| &batch.slots);
    let mut busy: BTreeSet<Slot> = busy.copied().collect();
    let (mut running, mut sealed) = (ring.batches.len(), ring.batches.sealed_slots());
    let (mut last, mut ended, mut events) = (ring.last_batch, BTreeSet::new(), Vec::new());
    for hand_over in steps {
        events.extend(step(ring, hand_over, Some(state.rules()))?.events);
    }
    for event in &mut events {
        let seals =
            matches!(event, Event::BatchStarted { .. }) && ring.capabilities().seals_handovers;
        match event {
            Event::BatchStarted { batch } | Event::FailoverBegun { batch } => {
                if let Some(slot) = batch.slots.iter().find(|slot| !busy.insert(**slot)) {
                    return Err(BatchFault::Busy.at(*slot));
                }
                running += 1;
                sealed += if seals { batch.slots.len() } else { 0 };
                if running > MAX_BATCHES || (seals && sealed > MAX_SEALED) {
                    return Err(BatchFault::TooMany.at(batch.slots[0]));
                }
                last = BatchId(last.0 + 1);
                batch.id = last;
            }
            Event::BatchCommitted { batch, .. } | Event::BatchAborted { batch }
                if !ended.insert(*batch) =>
            {
                return Err(Rejection::NoWave { batch: *batch });
            }
            _ => {}
        }
    }
    Ok(events.into())
}

pub(crate) fn abort_all(ring: &RingState) -> Vec<Event> {
    ring.batches
        .keys()
        .map(|batch| Event::BatchAborted { batch: *batch })
        .collect()
}

/// `concurrent` holds the level's rules if the step is one of [`crate::RingCommand::HandOvers`].
fn step(
    ring: &RingState,
    hand_over: &HandOver,
    concurrent: Option<Rules>,
) -> Result<Decision, Rejection> {
    match hand_over {
        HandOver::Begin {
            owner,
            successor,
            slots,
        } => begin(ring, owner, successor, slots, concurrent),
        HandOver::Commit {
            batch,
            sealed,
            confirmed,
            owner_incarnation,
            successor_incarnation,
        } => {
            let running = running(ring, *batch)?;
            let incarnations = [
                (&running.owner, *owner_incarnation),
                (&running.successor, *successor_incarnation),
            ];
            commit(ring, running, sealed, confirmed, incarnations)
        }
        HandOver::Abort { batch } => {
            running(ring, *batch)?;
            Ok(vec![Event::BatchAborted { batch: *batch }].into())
        }
        HandOver::Intend {
            owner,
            successor,
            slots,
        } => failover::intend(ring, owner, successor, slots, concurrent),
        HandOver::Succeed {
            batch,
            fenced,
            read,
        } => failover::succeed(ring, running(ring, *batch)?, fenced, read, concurrent),
    }
}

/// Whether `decide` would accept this end of a batch.
pub(crate) fn passes(state: &State, ring: &RingState, end: &HandOver) -> bool {
    step(ring, end, Some(state.rules())).is_ok()
}

fn running(ring: &RingState, batch: BatchId) -> Result<&HandoverBatch, Rejection> {
    ring.batches.get(&batch).ok_or(Rejection::NoWave { batch })
}

fn begin(
    ring: &RingState,
    owner: &NodeId,
    successor: &NodeId,
    slots: &[Slot],
    concurrent: Option<Rules>,
) -> Result<Decision, Rejection> {
    let while_moving = concurrent.is_some_and(|rules| rules.plans_restarts);
    // A cache fails over by a plain handover, which must not wait for a pause or a transition.
    let fails_over =
        concurrent.is_some() && !ring.capabilities().seals_handovers && ring.is_down(owner);
    let rolls_back =
        ring.capabilities().switches_by_batch && ring.transition_at(Step::FlippingBack).is_some();
    if !fails_over && !rolls_back {
        super::suspension::continues(ring)?;
    }
    let (old, new) = (ring.member(owner)?.handle, ring.member(successor)?.handle);
    let is_large = ring.capabilities().switches_by_batch
        && concurrent.is_some_and(|rules| rules.hands_over_at_exit);
    in_order(
        ring,
        slots,
        if is_large {
            MAX_SEALED
        } else {
            MAX_HANDOVER_SLOTS
        },
    )?;
    for slot in slots {
        let fault = |reason: BatchFault| Err(reason.at(*slot));
        let sets = ring.sets(*slot);
        if sets.old.first() != Some(&old) {
            return fault(BatchFault::NotOwner);
        }
        if ring.capabilities().switches_by_batch {
            let running = ring.transition.as_ref();
            if old == new
                || sets.new != [new]
                || !running.is_some_and(|transition| transition.switches_batches())
            {
                return fault(BatchFault::NotInTarget);
            }
            continue;
        }
        if old == new || !sets.old.contains(&new) {
            return fault(BatchFault::NotMember);
        }
        match sets.step {
            None => {}
            Some(_) if fails_over && sets.new.contains(&new) => {}
            Some(_) if while_moving && may_succeed_while_moving(sets, new) => {}
            Some(Step::Prepared) if sets.new.first() == Some(&new) => {}
            Some(Step::Prepared) => return fault(BatchFault::NotInTarget),
            Some(_) => return fault(BatchFault::Moving),
        }
    }
    let batch = next_batch(ring, owner, successor, slots);
    Ok(vec![Event::BatchStarted { batch }].into())
}

/// Whether an old replica of a moving slot may become its owner. An outgoing one may only while the old
/// replicas alone decide, and must hand the slot back before the joint step.
pub(crate) fn may_succeed_while_moving(sets: RangeSets<'_>, successor: Handle) -> bool {
    sets.new.contains(&successor) || sets.step < Some(Step::Joint)
}

/// A batch with the ring's next batch ID.
pub(super) fn next_batch(
    ring: &RingState,
    owner: &NodeId,
    successor: &NodeId,
    slots: &[Slot],
) -> HandoverBatch {
    HandoverBatch {
        id: BatchId(ring.last_batch.0 + 1),
        owner: owner.clone(),
        successor: successor.clone(),
        slots: slots.to_vec(),
        intent: None,
    }
}

/// Checks that there are 1 to `most` slots, and that they are sorted, unique and within the ring.
pub(super) fn in_order(ring: &RingState, slots: &[Slot], most: usize) -> Result<(), Rejection> {
    let sorted = slots.windows(2).all(|pair| pair[0] < pair[1]);
    let known = slots
        .iter()
        .all(|slot| slot.index() < ring.slots.slot_count());
    if slots.is_empty() || slots.len() > most || !sorted || !known {
        return Err(BatchFault::Order.at(slots.first().copied().unwrap_or_default()));
    }
    Ok(())
}

/// A slot's replica set with `owner` moved to the front.
pub(crate) fn reordered(ring: &RingState, slot: Slot, owner: Handle) -> (Slot, List) {
    let old = ring.slots.list(slot);
    let mut list = List::from(&[owner]);
    list.extend(old.iter().copied().filter(|handle| *handle != owner));
    (slot, list)
}

/// The decision that makes `successor` the owner of the batch's slots.
pub(super) fn committed(ring: &RingState, batch: &HandoverBatch, successor: Handle) -> Decision {
    let reorder = |slot: &Slot| match ring.capabilities().switches_by_batch {
        true => (*slot, List::from(&[successor])),
        false => reordered(ring, *slot, successor),
    };
    let (batch, lists) = (batch.id, batch.slots.iter().map(reorder).collect());
    vec![Event::BatchCommitted { batch, lists }].into()
}

fn commit(
    ring: &RingState,
    batch: &HandoverBatch,
    sealed: &[Position],
    confirmed: &[Position],
    incarnations: [(&NodeId, Incarnation); 2],
) -> Result<Decision, Rejection> {
    let first = batch.slots[0];
    if batch.intent.is_some() {
        return Err(BatchFault::OtherKind.at(first));
    }
    for (node, incarnation) in incarnations {
        if ring.member(node)?.incarnation != incarnation {
            return Err(BatchFault::Incarnation.at(first));
        }
    }
    let successor = ring.members[&batch.successor].handle;
    let done = Ok(committed(ring, batch, successor));
    if !ring.capabilities().seals_handovers {
        // A cache ring seals nothing, so there are no positions to compare.
        return done;
    }
    if sealed.len() != batch.slots.len() || confirmed.len() != batch.slots.len() {
        return Err(BatchFault::NotHeld.at(first));
    }
    for (at, slot) in batch.slots.iter().enumerate() {
        // The sealed position must be from the current term. A seal of an older term proves nothing.
        let of_term = sealed[at].reign == ring.reigns[slot.index()];
        let held = sealed[at] == confirmed[at];
        if !of_term || !held {
            return Err(BatchFault::NotHeld.at(*slot));
        }
    }
    done
}
