//! Staging replicas that failed a shadow read.

use std::collections::BTreeSet;

use annulus_ring::{SessionId, Slot};
use tokio::sync::watch;

/// Slots of the running session whose hidden copies are not what they should be.
#[derive(Debug, Default)]
pub(crate) struct Doubts(watch::Sender<BTreeSet<(SessionId, Slot)>>);

impl Doubts {
    pub(crate) fn add(&self, session: SessionId, slot: Slot) {
        self.0.send_modify(|doubts| {
            doubts.retain(|(of, _)| *of == session);
            doubts.insert((session, slot));
        });
    }

    /// Whether there was one about this copy; there is none any more.
    pub(crate) fn take(&self, session: SessionId, slot: Slot) -> bool {
        let mut taken = false;
        self.0.send_if_modified(|doubts| {
            taken = doubts.remove(&(session, slot));
            false
        });
        taken
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeSet<(SessionId, Slot)>> {
        self.0.subscribe()
    }
}
