//! Backups of the replicated state, and new one-server clusters made from them.
//!
//! A [`Backup`] comes from a running server, a file or a stopped server's storage. All calls block.

mod file;
mod restore;
mod survivor;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;

use annulus_membership::State;
use annulus_proto::snapshot_store::SnapshotStore;
use annulus_ring::ClusterId;
use serde::{Deserialize, Serialize};

use super::{Node, StartError, codec::CodecError};

pub use restore::Target;

/// The replicated state at one log index. It contains none of the data that nodes store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backup {
    cluster_id: ClusterId,
    created_at_ms: u64,
    index: u64,
    /// The IDs of the Raft members, which `state` may not list.
    servers: BTreeSet<u64>,
    #[serde(deserialize_with = "super::codec::state_field")]
    state: State,
    #[serde(rename = "shelf")]
    snapshot_store: SnapshotStore,
}

/// Why a backup cannot be taken, read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The input does not start like a backup.
    #[error("not an Annulus backup: {0}")]
    NotABackup(&'static str),
    /// The input is shorter than its header says.
    #[error("the backup is truncated: found {found} of {expected} bytes after the header")]
    Truncated {
        /// Bytes present.
        found: u64,
        /// Bytes declared.
        expected: u64,
    },
    /// The input fails its checksum or is malformed.
    #[error("the data is damaged: {0}")]
    Damaged(String),
    /// The input needs a newer version.
    #[error("the data was written by a newer version of Annulus: {0}")]
    Newer(String),
    /// The source never belonged to a cluster.
    #[error("found no state of an initialized cluster")]
    NoCluster,
    /// The source's state is known to be wrong.
    #[error("the server's state diverged from the cluster's at log entry {0}")]
    Diverged(u64),
    /// The requested server ID was used before, and IDs are never reused.
    #[error("server ID {id} was already used in this cluster; the highest known ID is {highest}")]
    ServerIdUsed {
        /// The requested ID.
        id: u64,
        /// The highest ID in the backup.
        highest: u64,
    },
    /// The target directory is not empty, and a restore never overwrites data.
    #[error("{} is not empty", .0.display())]
    NotEmpty(PathBuf),
    /// A data directory cannot be opened.
    #[error(transparent)]
    Storage(#[from] StartError),
    /// Reading or writing failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl From<CodecError> for BackupError {
    fn from(error: CodecError) -> Self {
        match error {
            CodecError::Damaged(reason) => Self::Damaged(reason),
            CodecError::Newer(reason) => Self::Newer(reason),
        }
    }
}

impl Backup {
    /// Copies what `node` has applied, in O(state). Call [`Node::linearize`] first to include
    /// every committed entry.
    ///
    /// # Errors
    /// [`BackupError::NoCluster`] or [`BackupError::Diverged`].
    pub fn of(node: &Node) -> Result<Self, BackupError> {
        let inner = node.shared().copy();
        if let Some(index) = node.shared().wrong_at() {
            return Err(BackupError::Diverged(index));
        }
        Ok(Self {
            cluster_id: inner.state.cluster_id.ok_or(BackupError::NoCluster)?,
            created_at_ms: node.wall_ms(),
            index: inner.index,
            servers: node.standing().servers.into_keys().collect(),
            state: inner.state,
            snapshot_store: inner.snapshot_store,
        })
    }

    /// The ID of the cluster that was backed up.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// When the backup was taken, in Unix milliseconds. For a stopped server, the time of its last entry.
    #[must_use]
    pub fn created_at_ms(&self) -> u64 {
        self.created_at_ms
    }

    /// The latest time that the cluster's clocks are known to have shown, in Unix milliseconds. An earlier restore
    /// or recovery has left its time in the generations.
    #[must_use]
    pub fn latest_time_ms(&self) -> u64 {
        let generations = self.state.rings.values().map(|ring| ring.generation);
        let newest = generations.fold(self.state.generation_floor, Ord::max);
        self.created_at_ms.max(newest.0)
    }

    /// The index of the last log entry that the backup includes.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The replicated state at [`Self::index`].
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The IDs of current and former servers.
    #[must_use]
    pub fn used_server_ids(&self) -> BTreeSet<u64> {
        &self.servers | &self.state.retired_servers
    }
}
