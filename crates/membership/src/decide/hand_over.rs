//! Handovers, which change a slot's owner by reordering its replica set. They move no replicas.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Handle, Incarnation, List, NodeId, Position, Slot, Step};

use super::{Decision, failover};
use crate::{
    BatchFault, BatchId, Event, HandOver, HandoverBatch, MAX_BATCHES, MAX_HANDOVER_SLOTS,
    MAX_SEALED, Rejection, RingState, State,
};

/// One step of a batch that runs alone.
pub(super) fn decide(ring: &RingState, hand_over: &HandOver) -> Result<Decision, Rejection> {
    if matches!(hand_over, HandOver::Begin { .. }) {
        super::suspension::moves(ring)?;
    }
    if let (HandOver::Begin { .. } | HandOver::Intend { .. }, Some(batch)) =
        (hand_over, ring.batches.first())
    {
        return Err(Rejection::WaveRuns { batch: batch.id });
    }
    step(ring, hand_over, false, false)
}

/// Steps of concurrent batches. Their slots are disjoint, so each is decided against the same state.
pub(super) fn decide_all(
    state: &State,
    ring: &RingState,
    steps: &[HandOver],
) -> Result<Decision, Rejection> {
    let mut busy: BTreeSet<Slot> = ring
        .batches
        .values()
        .flat_map(|batch| &batch.slots)
        .copied()
        .collect();
    let (mut running, mut sealed) = (ring.batches.len(), ring.batches.sealed_slots());
    let (mut last, mut ended, mut events) = (ring.last_batch, BTreeSet::new(), Vec::new());
    for hand_over in steps {
        events.extend(step(ring, hand_over, true, state.rules().fails_over_by_slot)?.events);
    }
    for event in &mut events {
        let seals = matches!(event, Event::BatchStarted { .. }) && !ring.config.is_cache();
        match event {
            Event::BatchStarted { batch } | Event::FailoverBegun { batch } => {
                let fault = |slot, reason| Err(Rejection::BadWave { slot, reason });
                if let Some(slot) = batch.slots.iter().find(|slot| !busy.insert(**slot)) {
                    return fault(*slot, BatchFault::Busy);
                }
                running += 1;
                sealed += if seals { batch.slots.len() } else { 0 };
                if running > MAX_BATCHES || (seals && sealed > MAX_SEALED) {
                    return fault(batch.slots[0], BatchFault::TooMany);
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

pub(super) fn abort_all(ring: &RingState) -> Vec<Event> {
    ring.batches
        .keys()
        .map(|batch| Event::BatchAborted { batch: *batch })
        .collect()
}

fn step(
    ring: &RingState,
    hand_over: &HandOver,
    concurrent: bool,
    by_slot: bool,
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
        } => failover::intend(ring, owner, successor, slots, by_slot),
        HandOver::Succeed {
            batch,
            fenced,
            read,
        } => failover::succeed(ring, running(ring, *batch)?, fenced, read),
    }
}

/// Whether `decide` would accept this step of a batch.
pub(crate) fn passes(ring: &RingState, hand_over: &HandOver) -> bool {
    decide(ring, hand_over).is_ok()
}

fn running(ring: &RingState, batch: BatchId) -> Result<&HandoverBatch, Rejection> {
    ring.batches.get(&batch).ok_or(Rejection::NoWave { batch })
}

fn begin(
    ring: &RingState,
    owner: &NodeId,
    successor: &NodeId,
    slots: &[Slot],
    concurrent: bool,
) -> Result<Decision, Rejection> {
    // A cache fails over by a plain handover, which must not wait for a pause or a transition.
    let is_down = ring
        .members
        .get(owner)
        .is_some_and(|one| one.availability == Availability::Down);
    let fails_over = concurrent && ring.config.is_cache() && is_down;
    if !fails_over {
        super::suspension::moves(ring)?;
    }
    let (old, new) = (handle(ring, owner)?, handle(ring, successor)?);
    in_order(ring, slots, MAX_HANDOVER_SLOTS)?;
    for slot in slots {
        let fault = |reason| {
            Err(Rejection::BadWave {
                slot: *slot,
                reason,
            })
        };
        let sets = ring.sets(*slot);
        if sets.old.first() != Some(&old) {
            return fault(BatchFault::NotOwner);
        }
        if old == new || !sets.old.contains(&new) {
            return fault(BatchFault::NotMember);
        }
        match sets.step {
            None => {}
            Some(_) if fails_over && sets.new.contains(&new) => {}
            Some(Step::Prepared) if sets.new.first() == Some(&new) => {}
            Some(Step::Prepared) => return fault(BatchFault::NotInTarget),
            Some(_) => return fault(BatchFault::Moving),
        }
    }
    let batch = HandoverBatch {
        id: BatchId(ring.last_batch.0 + 1),
        owner: owner.clone(),
        successor: successor.clone(),
        slots: slots.to_vec(),
        intent: None,
    };
    Ok(vec![Event::BatchStarted { batch }].into())
}

pub(super) fn handle(ring: &RingState, node: &NodeId) -> Result<Handle, Rejection> {
    match ring.members.get(node) {
        Some(member) => Ok(member.handle),
        None => Err(Rejection::NotMember { node: node.clone() }),
    }
}

/// Checks that there are 1 to `most` slots, and that they are sorted, unique and within the ring.
pub(super) fn in_order(ring: &RingState, slots: &[Slot], most: usize) -> Result<(), Rejection> {
    let sorted = slots.windows(2).all(|pair| pair[0] < pair[1]);
    let known = slots
        .iter()
        .all(|slot| slot.index() < ring.slots.slot_count());
    if slots.is_empty() || slots.len() > most || !sorted || !known {
        return Err(Rejection::BadWave {
            slot: slots.first().copied().unwrap_or_default(),
            reason: BatchFault::Order,
        });
    }
    Ok(())
}

/// A slot's replica set with `owner` moved to the front.
pub(crate) fn reordered(ring: &RingState, slot: Slot, owner: Handle) -> (Slot, List) {
    let old = ring.slots.list(slot);
    let mut list = List::from_slice(&[owner]);
    list.extend(old.iter().copied().filter(|handle| *handle != owner));
    (slot, list)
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
        return Err(Rejection::BadWave {
            slot: first,
            reason: BatchFault::OtherKind,
        });
    }
    for (node, incarnation) in incarnations {
        let member = ring
            .members
            .get(node)
            .ok_or_else(|| Rejection::NotMember { node: node.clone() })?;
        if member.incarnation != incarnation {
            return Err(Rejection::BadWave {
                slot: first,
                reason: BatchFault::Incarnation,
            });
        }
    }
    let successor = ring.members[&batch.successor].handle;
    let reorder = |slot: &Slot| reordered(ring, *slot, successor);
    let lists = batch.slots.iter().map(reorder).collect();
    let done = Ok(vec![Event::BatchCommitted {
        batch: batch.id,
        lists,
    }]
    .into());
    if ring.config.is_cache() {
        // A cache ring seals nothing, so there are no positions to compare.
        return done;
    }
    if sealed.len() != batch.slots.len() || confirmed.len() != batch.slots.len() {
        return Err(Rejection::BadWave {
            slot: first,
            reason: BatchFault::NotHeld,
        });
    }
    for (at, slot) in batch.slots.iter().enumerate() {
        // The sealed position must be from the current term. A seal of an older term proves nothing.
        let of_term = sealed[at].reign == ring.reigns[slot.index()];
        let held = sealed[at] == confirmed[at];
        if !of_term || !held {
            return Err(Rejection::BadWave {
                slot: *slot,
                reason: BatchFault::NotHeld,
            });
        }
    }
    done
}
