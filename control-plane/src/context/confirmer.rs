//! Connects control streams to the task that confirms this server's leadership.

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// A round in which a majority confirmed that this server is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Confirmed {
    /// The Raft term of the round.
    pub(crate) term: u64,
    /// When the round began. It confirms the heartbeats that arrived before this time.
    pub(crate) since: Instant,
}

/// Lets control streams request confirmation rounds and receive the results.
#[derive(Debug, Default)]
pub(crate) struct Confirmer {
    pub(crate) requested: Notify,
    pub(crate) last: watch::Sender<Option<Confirmed>>,
}

impl Confirmer {
    /// Requests a round that begins after this call.
    pub(crate) fn request_round(&self) {
        self.requested.notify_one();
    }

    /// A receiver that is notified after each successful round.
    pub(crate) fn rounds(&self) -> watch::Receiver<Option<Confirmed>> {
        self.last.subscribe()
    }
}
