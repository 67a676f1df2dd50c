//! The interface between the Raft log and its storage backends.

use std::collections::BTreeMap;
use std::path::PathBuf;

use annulus_ring::{ClusterId, FeatureLevel};
use bytes::Bytes;

use crate::raft::divergence::Attestation;
use crate::raft::types::{LogId, RaftEntry, Vote};

/// One change to a store. Changes are applied in order.
#[derive(Clone, Debug)]
pub(in crate::raft) enum Change {
    /// Appends an entry, possibly at an index that an earlier truncation freed.
    Put {
        /// The entry's term and index.
        log_id: LogId,
        /// The encoded payload.
        payload: Bytes,
    },
    /// This server's vote.
    Vote(Vote),
    /// The last entry that is known to be committed.
    Committed(Option<LogId>),
    /// Removes every entry at this index or later.
    TruncateFrom(u64),
    /// Entries up to here are no longer needed; [`Store::delete_purged`] deletes them later.
    Purged(LogId),
    /// The ID of the cluster that the store belongs to.
    Cluster(ClusterId),
    /// The number of the cluster's last restore from a backup; see [`super::ClusterIdentity::history`].
    History(u64),
    /// Data of this feature level follows, so binaries below that level must refuse to open the store.
    Level(FeatureLevel),
    /// A summary of the state, against which the next startup checks its replay of the log.
    Attest(Attestation),
}

/// The validated contents of a store at the time it was opened.
#[derive(Debug, Default)]
pub(in crate::raft) struct Loaded {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    /// The entries that follow `purged`, without gaps, each with the size of its encoded payload in
    /// bytes.
    pub entries: BTreeMap<u64, (RaftEntry, usize)>,
    pub cluster_id: Option<ClusterId>,
    pub history: Option<u64>,
    pub attestation: Option<Attestation>,
}

/// A storage failure. The store is not used again afterward.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {reason}", path = path.display())]
pub(in crate::raft) struct StoreError {
    pub path: PathBuf,
    pub reason: String,
}

/// A storage backend for the Raft log. One thread owns it, and its calls block.
pub(in crate::raft) trait Store: Send + 'static {
    /// Applies the changes in order, each one atomically. They need not be durable yet.
    fn write(&mut self, changes: &[Change]) -> Result<(), StoreError>;

    /// Makes every change so far durable against a power failure.
    fn sync(&mut self) -> Result<(), StoreError>;

    /// Deletes about `most` keys of purged entries, and returns whether more remain. The `Purged` change
    /// must already be durable.
    fn delete_purged(&mut self, most: usize) -> Result<bool, StoreError>;

    /// Returns a function that another thread runs when a call is slow. If the store has failed, the function
    /// makes that call return.
    fn unblocker(&self) -> Box<dyn Fn() + Send> {
        Box::new(|| {})
    }
}
