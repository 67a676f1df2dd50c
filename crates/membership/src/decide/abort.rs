//! Aborting a queued or running change. Before the switch this takes one entry. After it, the transition
//! must roll back first, because incoming replicas may have served reads.

use annulus_ring::{Step, TransitionId};

use super::Decision;
use crate::{
    model::{Change, ChangeId, ChangePhase, Event, Rejection, RingState},
    rules::chain,
};

pub(super) fn decide(ring: &RingState, id: ChangeId) -> Result<Decision, Rejection> {
    let record = ring
        .changes
        .get(&id)
        .ok_or(Rejection::UnknownChange { change: id })?;
    if let Some(undo) = record.undo.as_ref().filter(|_| record.is_chained()) {
        return undo_chained(ring, id, undo);
    }
    match (&record.phase, &ring.transition) {
        (ChangePhase::Queued, _) => Ok(vec![Event::ChangeWithdrawn { id }].into()),
        (ChangePhase::Running(_), Some(transition))
            if transition.step != Step::FlippingBack && ring.has_switched_slots() =>
        {
            let mut events = super::hand_over::abort_all(ring);
            events.push(Event::FlipBackBegun { change: id });
            let count = ring.switched_slots().count();
            let notes = vec![format!(
                "{count} slot(s) have switched; the abort completes when they have moved back"
            )];
            Ok(Decision { events, notes })
        }
        (ChangePhase::Running(_), Some(transition)) if transition.step < Step::Switched => {
            let mut events = super::hand_over::abort_all(ring);
            events.push(Event::TransitionAborted { change: Some(id) });
            let others: Vec<String> = transition
                .changes
                .iter()
                .filter(|other| **other != id)
                .map(ToString::to_string)
                .collect();
            let mut notes = Vec::new();
            if !others.is_empty() {
                let others = others.join(", ");
                notes.push(format!("change(s) {others} returned to the queue"));
            }
            Ok(Decision { events, notes })
        }
        (ChangePhase::Running(_), Some(transition)) if transition.step == Step::Switched => {
            Ok(Decision {
                events: vec![Event::FlipBackBegun { change: id }],
                notes: vec![
                    "reads are rolling back to the old replica sets; the abort completes when \
                     every incoming replica has acknowledged it"
                        .to_owned(),
                ],
            })
        }
        (ChangePhase::Running(_), _) => Err(Rejection::FlipsBack),
        (ChangePhase::Done | ChangePhase::Aborted | ChangePhase::Refused(_), _) => {
            Err(Rejection::ChangeEnded { change: id })
        }
    }
}

/// Undoes the running transition without withdrawing any of its changes. That of an exclusive ring ends
/// where it stands.
pub(super) fn requeue(ring: &RingState, id: TransitionId) -> Result<Decision, Rejection> {
    let transition = ring.running(id)?;
    match transition.step {
        _ if ring.has_switched_slots() => {
            let mut events = super::hand_over::abort_all(ring);
            events.push(Event::TransitionInterrupted { dead: None });
            Ok(events.into())
        }
        Step::FlippingBack => Err(Rejection::FlipsBack),
        // The new owners of single replicas already serve. Only an operator moves those slots back.
        step @ Step::Switched if ring.seals_at_switch() => Err(Rejection::TooLateToReplan { step }),
        Step::Switched if !(transition.balances && ring.capabilities().switches_by_batch) => {
            Ok(vec![Event::RollbackBegun].into())
        }
        _ => {
            let mut events = super::hand_over::abort_all(ring);
            events.push(Event::TransitionAborted { change: None });
            Ok(events.into())
        }
    }
}

/// Aborts a change that took effect in an earlier transition of a chain: stops the running transition and
/// queues the inverse change `undo`.
fn undo_chained(ring: &RingState, id: ChangeId, undo: &Change) -> Result<Decision, Rejection> {
    if let Some(later) = chain::overridden_by(ring, id) {
        return Ok(Decision {
            events: vec![Event::ChangeWithdrawn { id }],
            notes: vec![format!(
                "nothing moves back, because change {later} overrides this one"
            )],
        });
    }
    let Decision { mut events, .. } = super::change(ring, undo, None)?;
    events.push(Event::ChangeWithdrawn { id });
    match ring.transition.as_ref().map(|transition| transition.step) {
        None | Some(Step::FlippingBack) => {}
        Some(Step::Switched) => events.push(Event::FlipBackBegun { change: id }),
        Some(_) => {
            events.extend(super::hand_over::abort_all(ring));
            events.push(Event::TransitionAborted { change: None });
        }
    }
    let notes = vec![format!(
        "some replicas have already moved; change {} ({}) moves them back",
        ring.next_change,
        undo.kind()
    )];
    Ok(Decision { events, notes })
}
