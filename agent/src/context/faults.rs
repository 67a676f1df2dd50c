//! Faults that keep a running node from serving: a stalled disk, and peers that it cannot call.

use std::{collections::BTreeSet, time::Duration};

use annulus_ring::NodeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::Shared;

/// A disk write that lasts this long is reported.
const STALL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Faults(Mutex<State>);

#[derive(Debug, Default)]
pub(crate) struct State {
    /// When the write of the marks file began, if one is in progress.
    pub writing_since: Option<Instant>,
    /// Peers whose last `Witness` call failed.
    pub unanswered: BTreeSet<NodeId>,
    /// Whether this process began to use a replica before every peer had said if its directory is old.
    pub lacked_a_witness: bool,
    /// Peers to which the store's last replication failed.
    pub unreplicated: BTreeSet<NodeId>,
}

impl Faults {
    pub(crate) fn get(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(crate) fn failing(&self) -> BTreeSet<NodeId> {
        let state = self.get();
        &state.unanswered | &state.unreplicated
    }
}

impl Shared {
    /// The age of the oldest unfinished disk write of the agent or the store, if it is a stall.
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        let own = self.faults.get().writing_since.map(|at| at.elapsed());
        let oldest = own.max(self.store.inner().stalled_for());
        oldest.filter(|age| *age >= STALL)
    }
}
