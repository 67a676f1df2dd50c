//! Staging replicas that failed a shadow read or are damaged.

use std::collections::BTreeSet;

use annulus_ring::{SessionId, Slot};
use tokio::sync::watch;

/// The running session's slots whose staging replica must be copied again.
#[derive(Debug, Default)]
pub(crate) struct SuspectReplicas(watch::Sender<BTreeSet<(SessionId, Slot)>>);

impl SuspectReplicas {
    pub(crate) fn add(&self, session: SessionId, slot: Slot) {
        self.0.send_modify(|suspects| {
            suspects.retain(|(of, _)| *of == session);
            suspects.insert((session, slot));
        });
    }

    /// Returns whether this replica must be copied again, and clears that flag.
    pub(crate) fn take(&self, session: SessionId, slot: Slot) -> bool {
        let mut taken = false;
        self.0.send_if_modified(|suspects| {
            taken = suspects.remove(&(session, slot));
            false
        });
        taken
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeSet<(SessionId, Slot)>> {
        self.0.subscribe()
    }
}
