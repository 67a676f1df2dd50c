//! Handovers, which change a slot's owner by reordering its replica set. They move no replicas.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Handle, Incarnation, List, NodeId, Position, Slot, Step};

use super::{Decision, failover};
use crate::{
    Event, HandOver, MAX_SEALED, MAX_WAVE, MAX_WAVES, Rejection, RingState, State, Wave, WaveFault,
    WaveId,
};

/// One step of a batch that runs alone.
pub(super) fn decide(ring: &RingState, hand_over: &HandOver) -> Result<Decision, Rejection> {
    if matches!(hand_over, HandOver::Begin { .. }) {
        super::brake::moves(ring)?;
    }
    if let (HandOver::Begin { .. } | HandOver::Intend { .. }, Some(wave)) =
        (hand_over, ring.waves.first())
    {
        return Err(Rejection::WaveRuns { wave: wave.id });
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
        .waves
        .values()
        .flat_map(|wave| &wave.slots)
        .copied()
        .collect();
    let (mut running, mut sealed) = (ring.waves.len(), ring.waves.sealed_slots());
    let (mut last, mut ended, mut events) = (ring.last_wave, BTreeSet::new(), Vec::new());
    for hand_over in steps {
        events.extend(step(ring, hand_over, true, state.rules().fails_over_by_slot)?.events);
    }
    for event in &mut events {
        let seals = matches!(event, Event::WaveBegun { .. }) && !ring.config.is_cache();
        match event {
            Event::WaveBegun { wave } | Event::FailoverBegun { wave } => {
                let fault = |slot, reason| Err(Rejection::BadWave { slot, reason });
                if let Some(slot) = wave.slots.iter().find(|slot| !busy.insert(**slot)) {
                    return fault(*slot, WaveFault::Busy);
                }
                running += 1;
                sealed += if seals { wave.slots.len() } else { 0 };
                if running > MAX_WAVES || (seals && sealed > MAX_SEALED) {
                    return fault(wave.slots[0], WaveFault::TooMany);
                }
                last = WaveId(last.0 + 1);
                wave.id = last;
            }
            Event::WaveCommitted { wave, .. } | Event::WaveAborted { wave }
                if !ended.insert(*wave) =>
            {
                return Err(Rejection::NoWave { wave: *wave });
            }
            _ => {}
        }
    }
    Ok(events.into())
}

pub(super) fn abort_all(ring: &RingState) -> Vec<Event> {
    ring.waves
        .keys()
        .map(|wave| Event::WaveAborted { wave: *wave })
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
            wave,
            sealed,
            confirmed,
            owner_incarnation,
            successor_incarnation,
        } => {
            let running = running(ring, *wave)?;
            let incarnations = [
                (&running.owner, *owner_incarnation),
                (&running.successor, *successor_incarnation),
            ];
            commit(ring, running, sealed, confirmed, incarnations)
        }
        HandOver::Abort { wave } => {
            running(ring, *wave)?;
            Ok(vec![Event::WaveAborted { wave: *wave }].into())
        }
        HandOver::Intend {
            owner,
            successor,
            slots,
        } => failover::intend(ring, owner, successor, slots, by_slot),
        HandOver::Succeed { wave, fenced, read } => {
            failover::succeed(ring, running(ring, *wave)?, fenced, read)
        }
    }
}

/// Whether `decide` would accept this step of a batch.
pub(crate) fn passes(ring: &RingState, hand_over: &HandOver) -> bool {
    decide(ring, hand_over).is_ok()
}

fn running(ring: &RingState, wave: WaveId) -> Result<&Wave, Rejection> {
    ring.waves.get(&wave).ok_or(Rejection::NoWave { wave })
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
        super::brake::moves(ring)?;
    }
    let (old, new) = (handle(ring, owner)?, handle(ring, successor)?);
    in_order(ring, slots, MAX_WAVE)?;
    for slot in slots {
        let fault = |reason| {
            Err(Rejection::BadWave {
                slot: *slot,
                reason,
            })
        };
        let sets = ring.sets(*slot);
        if sets.old.first() != Some(&old) {
            return fault(WaveFault::NotOwner);
        }
        if old == new || !sets.old.contains(&new) {
            return fault(WaveFault::NotMember);
        }
        match sets.step {
            None => {}
            Some(_) if fails_over && sets.new.contains(&new) => {}
            Some(Step::Prepared) if sets.new.first() == Some(&new) => {}
            Some(Step::Prepared) => return fault(WaveFault::NotInTarget),
            Some(_) => return fault(WaveFault::Moving),
        }
    }
    let wave = Wave {
        id: WaveId(ring.last_wave.0 + 1),
        owner: owner.clone(),
        successor: successor.clone(),
        slots: slots.to_vec(),
        intent: None,
    };
    Ok(vec![Event::WaveBegun { wave }].into())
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
            reason: WaveFault::Order,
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
    wave: &Wave,
    sealed: &[Position],
    confirmed: &[Position],
    incarnations: [(&NodeId, Incarnation); 2],
) -> Result<Decision, Rejection> {
    let first = wave.slots[0];
    if wave.intent.is_some() {
        return Err(Rejection::BadWave {
            slot: first,
            reason: WaveFault::OtherKind,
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
                reason: WaveFault::Incarnation,
            });
        }
    }
    let successor = ring.members[&wave.successor].handle;
    let reorder = |slot: &Slot| reordered(ring, *slot, successor);
    let lists = wave.slots.iter().map(reorder).collect();
    let done = Ok(vec![Event::WaveCommitted {
        wave: wave.id,
        lists,
    }]
    .into());
    if ring.config.is_cache() {
        // A cache ring seals nothing, so there are no positions to compare.
        return done;
    }
    if sealed.len() != wave.slots.len() || confirmed.len() != wave.slots.len() {
        return Err(Rejection::BadWave {
            slot: first,
            reason: WaveFault::NotHeld,
        });
    }
    for (at, slot) in wave.slots.iter().enumerate() {
        // The sealed position must be from the current term. A seal of an older term proves nothing.
        let of_term = sealed[at].reign == ring.reigns[slot.index()];
        let held = sealed[at] == confirmed[at];
        if !of_term || !held {
            return Err(Rejection::BadWave {
                slot: *slot,
                reason: WaveFault::NotHeld,
            });
        }
    }
    done
}
