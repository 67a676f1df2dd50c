//! Refills a cache's replica that has dropped keys, before a planned change makes it the owner.
//!
//! Failovers do not come here. If the replica drops keys again, a *guarded* change repeats the refill a few times and
//! then gives up. One whose loss was accepted, or below feature level 8, goes ahead.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, NodeId, Slot, Step};

use super::{refill, start_batches};
use crate::{
    model::{HandOver, RingCommand, RingState, State, TransitionState},
    reports::{Reports, gaps},
    rules::{cache, transition::soak_left_ms},
};

/// How long an unguarded handover waits for the end of a transition that a refill can no longer interrupt, in ms.
const MAX_BLOCKED_MS: u64 = 10_000;

/// Slots by their next owner.
type Successors = BTreeMap<Handle, Vec<Slot>>;

/// The next owners that have dropped keys which a refill could bring from the current one.
fn lacking(
    ring: &RingState,
    reports: &Reports,
    changes: impl Iterator<Item = (Slot, Handle)>,
    is_guarded: impl Fn(Slot, Handle) -> bool,
) -> Successors {
    let can_copy = |handle: Handle| {
        ring.by_handle(handle).is_some_and(|member| {
            refill::can_copy(ring, reports, member) && !gaps::lacks_time(ring, reports, member)
        })
    };
    let mut found = Successors::new();
    for (slot, next) in changes {
        if gaps::misses_writes(ring, reports, slot, next)
            && (is_guarded(slot, next) || !reports.repairs.is_fresh(next, slot))
            && ring.sets(slot).owner().is_some_and(can_copy)
            && can_copy(next)
        {
            found.entry(next).or_default().push(slot);
        }
    }
    found
}

fn next_owners(transition: &TransitionState) -> impl Iterator<Item = (Slot, Handle)> {
    let target = transition.target.iter();
    target.filter_map(|(slot, new)| Some((*slot, *new.first()?)))
}

/// The running transition, if it refills replicas and has not switched.
fn unswitched(ring: &RingState) -> Option<&TransitionState> {
    ring.transition.as_ref().filter(|transition| {
        ring.refills_replicas() && !transition.is_refill() && transition.step < Step::Switched
    })
}

/// Whether `transition` would rather be aborted than lose a dropped write. A warm-up of 0 accepts the loss.
fn is_guarded(ring: &RingState, transition: &TransitionState, reports: &Reports) -> bool {
    let warm_up = ring.config.warm_up;
    reports.aborts_for_drops
        && (warm_up.is_none() || warm_up.limit_ms() > 0)
        && !cache::aborted_if_unreadable(ring, transition).is_empty()
}

/// The refill that must precede the switch of the running transition, which then starts again.
pub(super) fn before_transition(ring: &RingState, reports: &Reports) -> Option<RingCommand> {
    let transition = unswitched(ring)?;
    let is_guarded = is_guarded(ring, transition, reports);
    if !(is_guarded || transition.step == Step::Prepared)
        || !reports.repairs.may_delay_transition()
        || !refill::may_interrupt(ring, true)
    {
        return None;
    }
    let lacking = lacking(ring, reports, next_owners(transition), |_, _| is_guarded);
    refill::start_for(ring, lacking)
}

/// A next owner that has dropped writes, and gets no further refill before the switch. [`before_transition`] goes first.
pub(super) fn unrepaired(ring: &RingState, reports: &Reports) -> Option<NodeId> {
    let transition = unswitched(ring).filter(|_| ring.paused.is_none())?;
    let may_wait = transition.step < Step::Joint && reports.repairs.may_delay_transition();
    if may_wait || !is_guarded(ring, transition, reports) {
        return None;
    }
    let (_, next) = next_owners(transition)
        .find(|(slot, next)| gaps::misses_writes(ring, reports, *slot, *next))?;
    Some(ring.by_handle(next)?.node_id.clone())
}

/// Removes the slots from `batches` that `is_held` for their successor.
fn without(
    ring: &RingState,
    mut batches: Vec<HandOver>,
    is_held: impl Fn(Slot, Handle) -> bool,
) -> Vec<HandOver> {
    batches.retain_mut(|batch| match batch {
        HandOver::Begin {
            successor, slots, ..
        } => {
            let next = ring.handle(successor);
            slots.retain(|slot| next.is_none_or(|next| !is_held(*slot, next)));
            !slots.is_empty()
        }
        _ => true,
    });
    batches
}

/// Splits `batches` into those that may start, and the slots whose next owners can get the refill that they need first.
pub(super) fn split(
    ring: &RingState,
    reports: &Reports,
    batches: Vec<HandOver>,
) -> (Vec<HandOver>, Successors) {
    let changes = batches.iter().filter_map(|batch| match batch {
        HandOver::Begin {
            successor, slots, ..
        } => Some((slots, ring.handle(successor)?)),
        _ => None,
    });
    let changes = changes.flat_map(|(slots, next)| slots.iter().map(move |slot| (*slot, next)));
    let is_held = |slot, next| gaps::holds_handover(ring, reports, slot, next);
    let waiting = lacking(ring, reports, changes, is_held);
    let refilled: BTreeSet<_> = waiting.values().flatten().collect();
    let ready = without(ring, batches, |slot, next| {
        refilled.contains(&slot) || is_held(slot, next)
    });
    (ready, waiting)
}

/// Starts handovers that only improve the balance, or else their refill. That waits for all other work.
pub(super) fn balance(
    ring: &RingState,
    reports: &Reports,
    batches: Vec<HandOver>,
) -> Option<RingCommand> {
    let (ready, waiting) = split(ring, reports, batches);
    let is_idle = ring.transition.is_none() && ring.batches.is_empty();
    start_batches(ring, ready).or_else(|| refill::start_for(ring, waiting).filter(|_| is_idle))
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
        return start_batches(ring, ready);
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
        _ => {
            let is_held = |slot, next| gaps::holds_handover(ring, reports, slot, next);
            start_batches(ring, without(ring, batches, is_held))
        }
    }
}
