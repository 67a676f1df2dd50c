//! Accepting an operator's change into the queue, or rejecting it.

use annulus_ring::{Epoch, NodeId, Weight};

use super::Decision;
use crate::{
    model::{
        Change, ChangeId, ChangePhase, ChangeRecord, Event, MAX_CHANGE_STEPS, MAX_QUEUE, Rejection,
        RingState,
    },
    rules::{
        fold,
        removal::{check_given_up_slots, check_removal, drained},
    },
};

pub(crate) fn decide(
    ring: &RingState,
    change: &Change,
    expected_layout_epoch: Option<Epoch>,
) -> Result<Decision, Rejection> {
    if let Some(expected) = expected_layout_epoch
        && expected != ring.layout_epoch
    {
        return Err(Rejection::StaleLayout {
            expected,
            found: ring.layout_epoch,
        });
    }
    let waiting = fold::queued(ring).count();
    if waiting >= MAX_QUEUE {
        return Err(Rejection::QueueFull { limit: MAX_QUEUE });
    }
    if let Change::Remove { node, removal } = change
        && let Some(member) = drained(ring, node)
    {
        check_removal(ring, member, removal)?;
        return Ok(removed(ring, change, node));
    }
    let before = fold::after_queue(ring);
    fold::preflight(ring, &before, change)?;
    check_given_up_slots(ring, change)?;
    let mut notes = fold::price(ring, &before, change);
    if !ring.founded {
        let note = match change {
            Change::Join { .. } => {
                "join recorded: the node becomes a member when the ring is bootstrapped"
            }
            _ => "change recorded: it runs after the ring is bootstrapped",
        };
        notes.push(note.to_owned());
    } else if ring.capabilities().has_leases && change.forced_removal().is_some() {
        notes.push(
            "its slots start empty on other nodes once its safety window has expired".to_owned(),
        );
    } else if let Some(transition) = &ring.transition {
        notes.push(format!("queued behind transition {}", transition.id));
    }
    let events = vec![Event::ChangeAccepted {
        id: ring.next_change,
        change: change.clone(),
        after: None,
    }];
    Ok(Decision { events, notes })
}

/// Adds an `event` for each change that `decision` accepts.
pub(super) fn mark(mut decision: Decision, event: fn(ChangeId) -> Event) -> Decision {
    let marks: Vec<_> = decision
        .events
        .iter()
        .filter_map(|decided| match decided {
            Event::ChangeAccepted { id, .. } => Some(event(*id)),
            _ => None,
        })
        .collect();
    decision.events.extend(marks);
    decision
}

/// Decides [`crate::RingCommand::RefuseJoin`].
pub(super) fn refuse_join(
    ring: &RingState,
    id: ChangeId,
    keys: u64,
) -> Result<Decision, Rejection> {
    let queued = ring
        .changes
        .get(&id)
        .filter(|record| record.phase == ChangePhase::Queued);
    let joiner = queued.and_then(ChangeRecord::unconfirmed_joiner);
    let node = joiner
        .ok_or(Rejection::UnknownChange { change: id })?
        .clone();
    let rejection = Rejection::ForeignKeys { node, keys };
    Ok(vec![Event::ChangeRefused { id, rejection }].into())
}

/// Removes a member that died after its drain. No slots move, so this needs no transition, and no slot
/// depends on the member's retained replicas.
fn removed(ring: &RingState, change: &Change, node: &NodeId) -> Decision {
    let id = ring.next_change;
    Decision {
        events: vec![
            Event::ChangeAccepted {
                id,
                change: change.clone(),
                after: None,
            },
            Event::MemberRemoved { node: node.clone() },
            Event::ChangeDone { id },
        ],
        notes: vec![format!(
            "{node} was already drained: removed it without waiting for it to delete its retained replicas"
        )],
    }
}

/// Queues a change as a series of smaller ones, each with its own transition.
pub(super) fn by_steps(
    ring: &RingState,
    change: &Change,
    steps: u32,
    expected_layout_epoch: Option<Epoch>,
) -> Result<Decision, Rejection> {
    // If the whole change passes preflight, so does each smaller step.
    let whole = decide(ring, change, expected_layout_epoch)?;
    if !(2..=MAX_CHANGE_STEPS).contains(&steps) {
        return Err(Rejection::BadSteps {
            found: steps,
            limit: MAX_CHANGE_STEPS,
        });
    }
    let parts = split_into_steps(ring, change, steps)?;
    let waiting = fold::queued(ring).count();
    if waiting + parts.len() > MAX_QUEUE {
        return Err(Rejection::QueueFull { limit: MAX_QUEUE });
    }
    let mut notes = whole.notes;
    if parts.len() > 1 {
        notes.push(format!(
            "split into {} changes, one transition each; aborting one cancels the rest",
            parts.len()
        ));
    }
    let mut after = None;
    let mut events = Vec::new();
    for (id, change) in (ring.next_change.0..).map(ChangeId).zip(parts) {
        events.push(Event::ChangeAccepted { id, change, after });
        after = Some(id);
    }
    Ok(Decision { events, notes })
}

/// Splits a change into equal weight steps from the node's projected weight, ending with the change
/// itself.
fn split_into_steps(
    ring: &RingState,
    change: &Change,
    steps: u32,
) -> Result<Vec<Change>, Rejection> {
    let (node, to) = match change {
        Change::Drain { node } => (node, 0),
        Change::Weight { node, weight } => (node, weight.get()),
        other => {
            return Err(Rejection::NoSteps {
                kind: other.kind().to_owned(),
            });
        }
    };
    let expected = fold::after_queue(ring);
    let from = expected
        .members
        .get(node)
        .map_or(0, |member| member.1.get());
    let (from, to, steps) = (i64::from(from), i64::from(to), i64::from(steps));
    let mut parts = Vec::new();
    let mut last = from;
    for step in 1..steps {
        let value = from + (to - from) * step / steps;
        let weight = u32::try_from(value).ok().and_then(Weight::new);
        if let Some(weight) = weight.filter(|_| value != last && value != to) {
            parts.push(Change::Weight {
                node: node.clone(),
                weight,
            });
            last = value;
        }
    }
    parts.push(change.clone());
    Ok(parts)
}
