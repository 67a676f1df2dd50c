//! The replicated state as the rest of the server reads it.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_membership::State;
use annulus_proto::snapshot_store::SnapshotStore;
use annulus_ring::{Epoch, FeatureLevel, Generation, RingName, Snapshot};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::{Divergence, newest::Newest, state_hash::StateHashes};
use crate::ring_signals::RingSignals;

/// How far this server has applied the log, and the epochs published up to there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The index of the last applied entry, or 0 if there is none. Raft's first entry also has index 0,
    /// but is never a command.
    pub index: u64,
    /// Newest epoch of every ring that has one.
    pub epochs: Arc<BTreeMap<RingName, (Generation, Epoch)>>,
    /// The feature level at that entry.
    pub level: FeatureLevel,
}

/// The replicated state and the snapshot store. Only the state machine writes them.
#[derive(Debug)]
pub struct Shared {
    inner: RwLock<Inner>,
    applied: watch::Sender<Applied>,
    /// Signals a ring when an entry for it or for the whole cluster is applied, before [`Self::applied`] changes.
    pub(crate) entries: RingSignals,
    divergence: watch::Sender<Option<Divergence>>,
    pub(super) hashes: StateHashes,
}

/// The data behind the lock of [`Shared`].
#[derive(Clone, Debug, Default)]
pub(super) struct Inner {
    /// The log index that `state` is at.
    pub(super) index: u64,
    pub(super) state: State,
    pub(super) snapshot_store: SnapshotStore,
    /// Each ring's newest snapshot, which readers then need not decode, nor the next epoch encode again.
    pub(super) newest: BTreeMap<RingName, Arc<Newest>>,
}

impl Shared {
    pub(super) fn new() -> Self {
        Self {
            inner: RwLock::new(Inner::default()),
            applied: watch::Sender::default(),
            entries: RingSignals::default(),
            divergence: watch::Sender::default(),
            hashes: StateHashes::default(),
        }
    }

    /// Runs `reader` on the state and the snapshot store at one log index. No entry is applied meanwhile,
    /// so `reader` must be quick and do no I/O.
    pub fn read<T>(&self, reader: impl FnOnce(&State, &SnapshotStore) -> T) -> T {
        let inner = self.inner.read();
        reader(&inner.state, &inner.snapshot_store)
    }

    /// Reads the state together with its log index.
    pub(super) fn read_indexed<T>(&self, reader: impl FnOnce(u64, &State) -> T) -> T {
        let inner = self.inner.read();
        reader(inner.index, &inner.state)
    }

    /// Copies the state and the snapshot store at one log index.
    pub(super) fn copy(&self) -> Inner {
        let inner = self.inner.read();
        inner.clone()
    }

    /// The committed feature level. Does not wait for an entry that is being applied.
    pub fn level(&self) -> FeatureLevel {
        self.applied.borrow().level
    }

    /// The reason that this server's state must not be served, if it has diverged.
    pub fn divergence(&self) -> Option<Divergence> {
        self.divergence.borrow().clone()
    }

    /// The log index at which this server's state is known to be wrong, if any.
    pub(super) fn wrong_at(&self) -> Option<u64> {
        self.divergence()?.wrong_at()
    }

    /// Stops serving this state. If it is already known to be wrong, the earlier reason is kept.
    pub(super) fn diverge(&self, divergence: Divergence) {
        self.divergence.send_modify(|known| {
            if known
                .as_ref()
                .is_none_or(|known| known.wrong_at().is_none() && *known != divergence)
            {
                tracing::error!(reason = %divergence, "this server has diverged and stops serving");
                *known = Some(divergence);
            }
        });
    }

    /// Clears the divergence, so that the state is served again.
    pub(super) fn recover(&self) {
        self.divergence.send_replace(None);
        tracing::info!("this server agrees with the cluster again and resumes serving");
        // Wakes the publisher, which has held back new epochs.
        self.applied.send_modify(|_| {});
    }

    /// A ring's newest snapshot in decoded form. `None` after a restart, until the ring's next epoch.
    pub(crate) fn newest(&self, ring: &RingName) -> Option<Arc<Snapshot>> {
        let inner = self.inner.read();
        Some(Arc::clone(&inner.newest.get(ring)?.snapshot))
    }

    pub(super) fn write<T>(&self, writer: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = self.inner.write();
        writer(&mut inner)
    }

    /// Subscribes to the applied index. A slow receiver sees only the newest value.
    pub fn applied(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    pub(super) fn publish(&self, applied: Applied) {
        // Applying an entry clears `Divergence::Newer`, because the unreadable entry may have been
        // replaced. If it was not, the leader resends it and the divergence returns.
        self.divergence
            .send_if_modified(|known| known.take_if(|known| known.wrong_at().is_none()).is_some());
        self.applied.send_replace(applied);
    }
}
