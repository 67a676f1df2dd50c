//! A follower's record of the leader's messages, from which `early_election` decides.

use std::time::Duration;

use tokio::time::Instant;

use super::Timing;
use super::types::Vote;

/// How long after a delay a silent leader is assumed to be slow and not frozen.
const UNSTEADY_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Contact {
    last_message: Option<Instant>,
    last_delay: Option<Instant>,
    /// The vote of a leader that has failed a probe and sent nothing since.
    suspected: Option<Vote>,
}

impl Contact {
    /// The time since the last message from a leader.
    pub(super) fn silence(&self) -> Option<Duration> {
        self.last_message.map(|at| at.elapsed())
    }

    pub(super) fn record_message(&mut self, timing: Timing) {
        if self.silence() > Some(timing.heartbeat_late()) {
            self.record_delay();
        }
        self.last_message = Some(Instant::now());
        self.suspected = None;
    }

    /// Records a sign of overload, such as a late message or timer.
    pub(super) fn record_delay(&mut self) {
        self.last_delay = Some(Instant::now());
    }

    /// Whether messages and timers have been on time recently.
    pub(super) fn is_steady(&self) -> bool {
        self.last_delay
            .is_none_or(|at| at.elapsed() > UNSTEADY_PERIOD)
    }

    /// Suspects the leader with this vote, unless a message has arrived since the probe began.
    pub(super) fn suspect(&mut self, leader: Vote, probe_began: Instant) -> bool {
        let is_silent = self.last_message.is_none_or(|at| at < probe_began);
        self.suspected = is_silent.then_some(leader);
        is_silent
    }

    pub(super) fn suspects(&self, leader: Vote) -> bool {
        self.suspected == Some(leader)
    }
}
