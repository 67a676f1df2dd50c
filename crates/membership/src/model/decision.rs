//! What `decide` passes to `evolve`.

use annulus_ring::Epoch;

use crate::model::{Applied, Event};

/// The events of an accepted command, and notes for its caller.
#[derive(Debug, Default)]
pub(crate) struct Decision {
    /// The events to apply, in order.
    pub events: Vec<Event>,
    /// Sentences for the operator.
    pub notes: Vec<String>,
}

impl From<Vec<Event>> for Decision {
    fn from(events: Vec<Event>) -> Self {
        Self {
            events,
            notes: Vec::new(),
        }
    }
}

/// Builds the caller's response from the decision's events.
pub(crate) fn applied(decision: &Decision, epoch: Epoch) -> Applied {
    let mut applied = Applied {
        epoch,
        notes: decision.notes.clone(),
        ..Applied::default()
    };
    for event in &decision.events {
        match event {
            Event::ChangeAccepted { id, .. } => applied.change = Some(*id),
            Event::PlanStored { id, .. } => applied.plan = Some(*id),
            Event::PlanCommitted { id, changes } => {
                applied.plan = Some(*id);
                // The first change represents them all, because they run and end together.
                applied.change = changes.first().copied();
                applied.changes.clone_from(changes);
            }
            Event::BatchStarted { batch } => applied.batch = Some(batch.id),
            Event::Registered { registered, .. } => {
                applied.incarnation = Some(registered.incarnation);
            }
            _ => {}
        }
    }
    applied
}
