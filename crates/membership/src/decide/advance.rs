//! Advancing a transition to its next step, after checking the evidence.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Epoch, Handle, NodeId, SessionId, Step, TransitionId};

use super::Decision;
use crate::{
    model::{
        ChangePhase, ChangeRecord, ColdMove, Event, Evidence, EvidenceFault, Rejection, RingState,
        State,
    },
    rules::{
        cache,
        evidence::{self, Barrier, Proof},
        removal, salvage,
        transition::{leaving_owners, soak_left_ms},
    },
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
        super::suspension::continues(ring)?;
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
            let keeps = ring
                .handle(node)
                .is_some_and(|handle| outgoing.contains(&handle))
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

/// Decides [`crate::RingCommand::Salvage`], even while the ring is paused, because slots lack an owner until then.
pub(super) fn salvage(
    ring: &RingState,
    id: TransitionId,
    failed: &[NodeId],
    evidence: &Evidence,
) -> Result<Decision, Rejection> {
    ring.running(id)?;
    let transition = salvage::transition(ring).ok_or(Rejection::NothingToSettle)?;
    for node in failed {
        removal::check_down(ring, ring.member(node)?)?;
    }
    let required = salvage::barrier(ring, transition);
    check(ring, transition.session(), &required, evidence)
        .map_err(|reason| Rejection::Evidence { reason })?;
    let failed = failed.to_vec();
    Ok(vec![Event::Salvaged { failed }].into())
}

pub(super) fn record_cold(
    ring: &RingState,
    id: TransitionId,
    cold: ColdMove,
) -> Result<Decision, Rejection> {
    let recorded = vec![Event::ColdRecorded(id, cold)].into();
    let is_known = ring.changes.values().any(|record| record.belongs_to(id))
        || ring.balance.round_of(id).is_some();
    if cold.is_recounted && is_known {
        return Ok(recorded);
    }
    match ring.running(id)?.step {
        Step::Joint => Ok(recorded),
        found => Err(Rejection::WrongStep {
            expected: Step::Joint,
            found,
        }),
    }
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
    let named = evidence
        .copies
        .iter()
        .map(|copy| (&copy.gainer, copy.ranges));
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
