//! Advancing a transition to its next step, after checking the evidence.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Epoch, Handle, NodeId, SessionId, Slot, Step, TransitionId};

use super::Decision;
use crate::{
    ChangePhase, ChangeRecord, Event, Evidence, EvidenceFault, Rejection, RingState, State,
    TransitionState, cache,
    evidence::{self, Barrier, Proof},
};

pub(super) fn decide(
    state: &State,
    ring: &RingState,
    id: TransitionId,
    from_step: Step,
    evidence: &Evidence,
) -> Result<Decision, Rejection> {
    let transition = ring.running(id)?;
    if transition.step != from_step {
        return Err(Rejection::WrongStep {
            expected: from_step,
            found: transition.step,
        });
    }
    // A rollback undoes movement, so it continues during a pause.
    if from_step != Step::FlippingBack {
        super::suspension::moves(ring)?;
    }
    if let Some(batch) = ring.batches.first() {
        return Err(Rejection::WaveRuns { batch: batch.id });
    }
    if let ranges @ 1.. = leaving_owners(ring, transition) {
        return Err(Rejection::OwnersLeave { ranges });
    }
    let left_ms = soak_left_ms(ring, transition, state.ring_time_ms);
    if left_ms > 0 {
        return Err(Rejection::Soaking { left_ms });
    }
    let nodes = evidence.nodes.iter().rev();
    let reported: BTreeMap<&NodeId, Option<u16>> = nodes
        .map(|reported| (&reported.node, reported.hit_permille))
        .collect();
    let hits = |node: &NodeId| reported.get(node).copied().flatten();
    let barrier = cache::barrier(state, ring, transition, hits);
    check(ring, transition.session(), &barrier, evidence)
        .map_err(|reason| Rejection::Evidence { reason })?;
    let event = match from_step.next() {
        Some(step) => Event::StepEntered { step },
        None if from_step == Step::FlippingBack => Event::TransitionAborted {
            change: transition.withdrawn,
        },
        None => Event::Settled,
    };
    let mut events = vec![event];
    if from_step == Step::Switched {
        // Remove a draining member in this same epoch if it retains no replicas or was declared dead.
        let outgoing: BTreeSet<Handle> = transition
            .target
            .keys()
            .flat_map(|slot| ring.sets(*slot).losers())
            .collect();
        for node in &transition.draining {
            let keeps = ring.handle(node).is_some_and(|one| outgoing.contains(&one))
                || ring.retained.iter().any(|copies| copies.node == *node);
            if !keeps || ring.is_force_removed(node) {
                events.push(Event::MemberRemoved { node: node.clone() });
                events.extend(superseded_removals(ring, node));
            }
        }
    }
    Ok(events.into())
}

/// Completes the queued forced removals of a member that died during its drain, since the drain removed
/// it.
fn superseded_removals(ring: &RingState, node: &NodeId) -> impl Iterator<Item = Event> {
    let waits = move |record: &ChangeRecord| {
        let removes = record.removal().is_some_and(|(dead, _)| dead == node);
        removes && record.phase == ChangePhase::Queued
    };
    let waiting = ring.changes.iter().filter(move |(_, record)| waits(record));
    waiting.map(|(id, _)| Event::ChangeDone { id: *id })
}

pub(super) fn unseal(ring: &RingState, entered: Epoch) -> Result<Decision, Rejection> {
    match (ring.sealed_transition(), &ring.transition) {
        (Some(sealed), _) if sealed.step_epoch == entered => Ok(vec![Event::Unsealed].into()),
        (_, Some(running)) => Err(Rejection::WrongStep {
            expected: Step::Joint,
            found: running.step,
        }),
        (_, None) => Err(Rejection::NoTransition {
            transition: ring.last_transition,
        }),
    }
}

pub(super) fn settle(ring: &RingState) -> Result<Decision, Rejection> {
    match ring.transition_at(Step::Switched) {
        Some(_) => Ok(vec![Event::SettleAsked].into()),
        None => Err(Rejection::NothingToSettle),
    }
}

/// The ring time left in the soak, in ms; 0 in every step but the switch.
pub(crate) fn soak_left_ms(ring: &RingState, transition: &TransitionState, now_ms: u64) -> u64 {
    // If no replica set changed, there is nothing to roll back and so no need to soak.
    let is_unchanged = transition.target.is_empty() && transition.origin.is_empty();
    if transition.step != Step::Switched || transition.settle_now || is_unchanged {
        return 0;
    }
    (transition.step_since_ms + ring.config.soak_ms).saturating_sub(now_ms)
}

/// Counts the slots whose outgoing owner must hand over before the next step: before copying, and again
/// before the joint step, since a restart may have made an outgoing replica the owner. It is 0 on a cache
/// ring or with one replica, where the switch itself changes the owner. On an exclusive ring it counts the
/// slots that have yet to switch.
pub(crate) fn leaving_owners(ring: &RingState, transition: &TransitionState) -> u32 {
    let is_checked = match ring.config.exclusive {
        true => transition.switches_batches(),
        false => {
            matches!(transition.step, Step::Prepared | Step::Verified)
                && !ring.config.is_cache()
                && !ring.seals_at_switch()
        }
    };
    if !is_checked {
        return 0;
    }
    u32::try_from(required_handovers(ring, transition).count()).unwrap_or(u32::MAX)
}

/// The slots whose owner leaves the replica set, each with its successor.
pub(crate) fn required_handovers(
    ring: &RingState,
    transition: &TransitionState,
) -> impl Iterator<Item = (Slot, Handle)> {
    transition.target.iter().filter_map(|(slot, new)| {
        let owner = ring.slots.list(*slot).first()?;
        (!new.contains(owner)).then(|| (*slot, new[0]))
    })
}

fn check(
    ring: &RingState,
    session: SessionId,
    barrier: &Barrier,
    evidence: &Evidence,
) -> Result<(), EvidenceFault> {
    let named = evidence.nodes.iter().map(|node| &node.node);
    if !named.eq(barrier.nodes.keys()) {
        return Err(EvidenceFault::Nodes);
    }
    for node in &evidence.nodes {
        if !ring.has_incarnation(&node.node, node.incarnation) {
            return Err(EvidenceFault::Incarnation(node.node.clone()));
        }
        if node.session != session {
            return Err(EvidenceFault::Session(node.node.clone()));
        }
        let wanted = barrier.nodes[&node.node];
        if node.acked_epoch < wanted {
            return Err(EvidenceFault::Epoch {
                node: node.node.clone(),
                found: node.acked_epoch,
                wanted,
            });
        }
    }
    let named = evidence.copies.iter().map(|one| (&one.gainer, one.ranges));
    let expected = barrier.copies.iter();
    let expected = expected.map(|(node, sources)| (node, evidence::ranges_of(sources)));
    if !named.eq(expected) {
        return Err(EvidenceFault::Copies);
    }
    for (reported, sources) in evidence.copies.iter().zip(barrier.copies.values()) {
        let agree = match barrier.proof {
            Proof::Nothing => true,
            Proof::Staged => reported.gainer_root == evidence::slots_root(sources),
            Proof::Copied => reported.source_root.is_none(),
            Proof::Digests | Proof::Joint => reported.source_root == Some(reported.gainer_root),
        };
        if !agree {
            return Err(EvidenceFault::Roots(reported.gainer.clone()));
        }
    }
    Ok(())
}
