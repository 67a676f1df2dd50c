//! Refills a cache's replica that has dropped keys, before a planned change makes it the owner.
//!
//! Failovers do not come here. A refill ends within the warm-up limit, and the change of owner then goes ahead even
//! if the replica has dropped keys again.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Slot, Step};

use super::{refill, start_batches};
use crate::{
    health::Fault,
    model::{HandOver, RingCommand, RingState, State},
    reports::{Reports, gaps::RingGaps},
    rules::transition::soak_left_ms,
};

/// A refill scans its source, and an agent that is stopping has time for about this many keys.
const MAX_KEYS_OF_STOPPING_SOURCE: u64 = 100_000;
/// How long a leaving owner waits for the end of a transition that a refill can no longer interrupt, in ms.
const MAX_BLOCKED_MS: u64 = 10_000;

/// How many refills a transition waits for. A replica that is out of memory drops keys again after each.
const MAX_DELAYS: u8 = 3;

/// Slots by their next owner.
type Successors = BTreeMap<Handle, Vec<Slot>>;

/// The next owners that have dropped keys which a refill could bring from the current one.
fn lacking(
    ring: &RingState,
    reports: &Reports,
    changes: impl Iterator<Item = (Slot, Handle)>,
) -> Successors {
    let (gaps, mut found) = (RingGaps::new(ring, reports), Successors::new());
    let can_copy = |handle: Handle| {
        ring.by_handle(handle).is_some_and(|member| {
            let keys = reports.stored_keys.get(&member.node_id);
            refill::can_copy(ring, reports, member)
                && (!reports.health(ring, member).has(Fault::Stopping)
                    || keys.is_some_and(|keys| *keys <= MAX_KEYS_OF_STOPPING_SOURCE))
        })
    };
    if !gaps.has_any_dropped() {
        return found;
    }
    for (slot, next) in changes.filter(|(slot, next)| gaps.has_dropped(*next, *slot)) {
        if let [owner, peers @ ..] = &gaps.readers(slot)[..]
            && ring.sets(slot).owner() == Some(*owner)
            && peers.contains(&next)
            && !reports.repairs.is_fresh(next, slot)
            && can_copy(*owner)
            && can_copy(next)
        {
            found.entry(next).or_default().push(slot);
        }
    }
    found
}

/// The refill that must precede the transition which has just started.
pub(super) fn before_transition(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let target = &ring.transition_at(Step::Prepared)?.target;
    if reports.repairs.delays() >= MAX_DELAYS || !refill::may_interrupt(ring, true) {
        return None;
    }
    let owners = target
        .iter()
        .filter_map(|(slot, new)| Some((*slot, *new.first()?)));
    refill::start_for(ring, lacking(ring, reports, owners))
}

/// Splits `batches` into those that may start, and the slots whose next owners need a refill first.
pub(super) fn split(
    ring: &RingState,
    reports: &Reports,
    mut batches: Vec<HandOver>,
) -> (Vec<HandOver>, Successors) {
    let changes = batches.iter().filter_map(|batch| match batch {
        HandOver::Begin {
            successor, slots, ..
        } => Some((slots, ring.handle(successor)?)),
        _ => None,
    });
    let changes = changes.flat_map(|(slots, next)| slots.iter().map(move |slot| (*slot, next)));
    let waiting = lacking(ring, reports, changes);
    let held: BTreeSet<_> = waiting.values().flatten().collect();
    batches.retain_mut(|batch| match batch {
        HandOver::Begin { slots, .. } => {
            slots.retain(|slot| !held.contains(slot));
            !slots.is_empty()
        }
        _ => true,
    });
    (batches, waiting)
}

/// Starts handovers that only improve the balance, or else their refill. That waits for all other work.
pub(super) fn balance(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    batches: Vec<HandOver>,
) -> Option<RingCommand> {
    let (ready, waiting) = split(ring, reports, batches);
    let is_idle = ring.transition.is_none() && ring.batches.is_empty();
    start_batches(state, ring, ready)
        .or_else(|| refill::start_for(ring, waiting).filter(|_| is_idle))
}

/// Starts the handovers of owners that are about to stop, or else their refill.
pub(super) fn leave(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    batches: Vec<HandOver>,
    now_ms: u64,
) -> Option<RingCommand> {
    let (ready, waiting) = split(ring, reports, batches.clone());
    if waiting.is_empty() || !ready.is_empty() || !ring.batches.is_empty() {
        return start_batches(state, ring, ready);
    }
    // Each refill lets the owner give up slots, so it cannot delay a transition without end.
    if refill::may_interrupt(ring, true) {
        return refill::start_for(ring, waiting);
    }
    let switched = ring
        .transition
        .as_ref()
        .filter(|transition| transition.step >= Step::Switched);
    match switched {
        Some(transition) if reports.repairs.blocked_ms(now_ms) < MAX_BLOCKED_MS => {
            (soak_left_ms(ring, transition, state.ring_time_ms) > 0).then_some(RingCommand::Settle)
        }
        _ => start_batches(state, ring, batches),
    }
}
