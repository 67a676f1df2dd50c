//! The requests and tasks that run in a slot, and how they are told to end.

use std::{collections::BTreeMap, time::Duration};

use tokio::{sync::watch, time::Instant};

/// How far a request has been told to end. It only rises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    Running,
    Leaving,
    Closed,
}

#[derive(Debug)]
struct Flight {
    stage: watch::Sender<Stage>,
    /// How long after its signal a release closes it. `None` if it is never closed.
    grace: Option<Duration>,
    signaled: Option<Instant>,
}

impl Flight {
    fn raise(&self, to: Stage) {
        (self.stage).send_if_modified(|stage| std::mem::replace(stage, to.max(*stage)) < to);
    }

    /// When it must be closed, if that is still to come.
    fn due(&self) -> Option<Instant> {
        let due = self.signaled?.checked_add(self.grace?)?;
        (*self.stage.borrow() < Stage::Closed).then_some(due)
    }
}

#[derive(Debug, Default)]
pub(super) struct Flights {
    running: BTreeMap<u64, Flight>,
    last_id: u64,
}

impl Flights {
    pub(super) fn begin(&mut self, grace: Option<Duration>) -> (u64, watch::Receiver<Stage>) {
        let (stage, receiver) = watch::channel(Stage::Running);
        let flight = Flight {
            stage,
            grace,
            signaled: None,
        };
        self.last_id += 1;
        self.running.insert(self.last_id, flight);
        (self.last_id, receiver)
    }

    pub(super) fn end(&mut self, id: u64) {
        self.running.remove(&id);
    }

    pub(super) fn has(&self, id: u64) -> bool {
        self.running.contains_key(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Tells each that its slot is leaving.
    pub(super) fn signal(&mut self) {
        for flight in self.running.values_mut() {
            flight.signaled.get_or_insert_with(Instant::now);
            flight.raise(Stage::Leaving);
        }
    }

    /// Signals each, and closes those that have a grace without waiting for it.
    pub(super) fn cut_off(&mut self) {
        self.signal();
        let closable = self.running.values().filter(|one| one.grace.is_some());
        closable.for_each(|flight| flight.raise(Stage::Closed));
    }

    /// Closes those whose grace has passed, and returns when the next one's does.
    pub(super) fn close_overdue(&self) -> Option<Instant> {
        let now = Instant::now();
        let is_overdue = |flight: &&Flight| flight.due().is_some_and(|due| due <= now);
        let overdue = self.running.values().filter(is_overdue);
        overdue.for_each(|flight| flight.raise(Stage::Closed));
        self.running.values().filter_map(Flight::due).min()
    }

    /// Whether one has ignored an earlier signal, and nothing more can be done to end it.
    pub(super) fn is_stuck(&self) -> bool {
        let mut flights = self.running.values();
        flights.any(|flight| flight.signaled.is_some() && flight.due().is_none())
    }
}

/// Resolves once the request has reached `stage`. Never does if it ends first.
pub(super) async fn reached(mut stages: watch::Receiver<Stage>, stage: Stage) {
    let has_ended = stages.wait_for(|now| *now >= stage).await.is_err();
    if has_ended {
        std::future::pending().await
    }
}
