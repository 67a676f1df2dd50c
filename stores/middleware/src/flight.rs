//! The requests and tasks that run in a slot, and how they are told to end.

use std::{collections::BTreeMap, time::Duration};

use tokio::{sync::watch, time::Instant};

use super::stop::{ABANDON_NOTICE, Stop};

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
    /// `None` if it is long-lived.
    started: Option<Instant>,
}

impl Flight {
    fn raise(&self, to: Stage) {
        (self.stage).send_if_modified(|stage| std::mem::replace(stage, to.max(*stage)) < to);
    }

    /// The time until it must be closed, if that is still to come.
    fn time_left(&self, stop: Option<Stop>, now: Instant) -> Option<Duration> {
        let (grace, since_signal) = (self.grace?, now - self.signaled?);
        let age = self.started.map(|at| now - at);
        let limit = stop.map_or(grace, |stop| stop.time_left(grace, since_signal, age));
        let left = grace.saturating_sub(since_signal).min(limit);
        (*self.stage.borrow() < Stage::Closed).then_some(left)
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
            started: Some(Instant::now()),
        };
        self.last_id += 1;
        self.running.insert(self.last_id, flight);
        (self.last_id, receiver)
    }

    pub(super) fn mark_long_lived(&mut self, id: u64) {
        if let Some(flight) = self.running.get_mut(&id) {
            flight.started = None;
        }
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
        let closable = self
            .running
            .values()
            .filter(|request| request.grace.is_some());
        closable.for_each(|flight| flight.raise(Stage::Closed));
    }

    /// Closes those whose grace has passed, and returns the time until the next one's does.
    pub(super) fn close_overdue(&self, stop: Option<Stop>) -> Option<Duration> {
        let now = Instant::now();
        let is_overdue = |flight: &&Flight| flight.time_left(stop, now) == Some(Duration::ZERO);
        let overdue = self.running.values().filter(is_overdue);
        overdue.for_each(|flight| flight.raise(Stage::Closed));
        self.running
            .values()
            .filter_map(|request| request.time_left(stop, now))
            .min()
    }

    /// Closes and forgets those that have ignored their signal, and returns how many. They can no longer respond.
    pub(super) fn abandon(&mut self) -> usize {
        let before = self.running.len();
        self.running.retain(|_, flight| {
            let is_overdue = flight
                .signaled
                .is_some_and(|at| at.elapsed() >= ABANDON_NOTICE);
            if is_overdue {
                flight.raise(Stage::Closed);
            }
            !is_overdue
        });
        before - self.running.len()
    }

    /// Whether one has ignored an earlier signal, and nothing more can be done to end it.
    pub(super) fn is_stuck(&self) -> bool {
        let mut flights = self.running.values();
        flights.any(|flight| {
            flight
                .signaled
                .is_some_and(|at| flight.time_left(None, at).is_none())
        })
    }
}

/// Resolves once the request has reached `stage`. Never does if it ends first.
pub(super) async fn reached(mut stages: watch::Receiver<Stage>, stage: Stage) {
    let has_ended = stages.wait_for(|now| *now >= stage).await.is_err();
    if has_ended {
        std::future::pending().await
    }
}
