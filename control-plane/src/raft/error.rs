//! The errors of the `raft` module, grouped by how a caller should react.

use std::path::{Path, PathBuf};

/// Why a proposal did not return an [`annulus_membership::Outcome`].
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum ProposeError {
    /// No leader was known within the deadline. Nothing was appended: try again.
    #[error("no leader within {waited_ms} ms; nothing was changed, try again")]
    NoLeader {
        /// How long the call waited, in ms.
        waited_ms: u64,
    },
    /// This server belongs to no cluster yet.
    #[error("the cluster is not initialized; run `annulus cluster init` once, against any server")]
    NotInitialised,
    /// The leader was unreachable. Nothing was appended, so a retry is safe.
    #[error("cannot reach the leader at {leader}: {reason}; nothing was changed, try again")]
    Unavailable {
        /// The leader's endpoint.
        leader: String,
        /// Why the call to the leader failed.
        reason: String,
    },
    /// The entry may have been appended. Retry with the same request ID.
    #[error("the outcome is unknown: {reason}; retry with the same request id")]
    Unknown {
        /// Why no outcome was received.
        reason: String,
    },
    /// The entry exceeds the size limit. Nothing was appended.
    #[error(
        "the entry has {bytes} bytes, the limit is {limit}; nothing was changed, split the request"
    )]
    TooLarge {
        /// The entry's size in bytes.
        bytes: u64,
        /// The value of [`super::MAX_ENTRY_BYTES`].
        limit: u64,
    },
    /// Raft has stopped on this server, and the process is about to exit.
    #[error("this server is shutting down: {reason}")]
    Fatal {
        /// Why Raft stopped.
        reason: String,
    },
}

/// A read that could not be made linearizable.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum ReadError {
    /// This server's state cannot be trusted.
    #[error("this server has diverged: {0}")]
    Diverged(super::Divergence),
    /// No leader confirmed the read within the deadline.
    #[error("no leader confirmed the read within {waited_ms} ms; try again, or read locally")]
    NoLeader {
        /// How long the call waited, in ms.
        waited_ms: u64,
    },
    /// This server belongs to no cluster yet.
    #[error("the cluster is not initialized; run `annulus cluster init` once, against any server")]
    NotInitialised,
    /// Raft has stopped on this server, and the process is about to exit.
    #[error("this server is shutting down: {reason}")]
    Fatal {
        /// Why Raft stopped.
        reason: String,
    },
}

/// Why a cluster could not be initialized.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum InitError {
    /// This server already belongs to a cluster.
    #[error("this server already belongs to a cluster; nothing was changed")]
    AlreadyInitialised,
    /// The server list is empty, repeats an ID or endpoint, contains ID 0, or omits this server.
    #[error("cannot create a cluster from these servers: {reason}")]
    BadServers {
        /// What is wrong with the list.
        reason: String,
    },
    /// A server did not record that it belongs to the new cluster.
    #[error(
        "server {server} at {endpoint} could not join ({reason}); no cluster was created; fix \
         that server, then send the request to this server again"
    )]
    NotEnlisted {
        /// The ID of the server that failed.
        server: u64,
        /// That server's endpoint.
        endpoint: String,
        /// Why the server could not join.
        reason: String,
    },
    /// The Raft group was created, but its first entry is not known to be committed. A retry is safe.
    #[error(
        "no leader was elected in time ({reason}); check that all servers are running, then \
         retry"
    )]
    Unknown {
        /// Why no outcome was received.
        reason: String,
    },
    /// Raft has stopped on this server, and the process is about to exit.
    #[error("this server is shutting down: {reason}")]
    Fatal {
        /// Why Raft stopped.
        reason: String,
    },
}

/// Why Raft did not start. The messages name the affected path and a remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another process holds the lock on the data directory.
    #[error("{dir} is locked by another process (waited {waited_ms} ms); stop that process or choose \
     another directory", dir = dir.display())]
    Locked {
        /// The data directory.
        dir: PathBuf,
        /// How long this server waited for the lock, in ms.
        waited_ms: u64,
    },
    /// The data directory belongs to another server.
    #[error("{dir} belongs to server {found}, but this is server {expected}; give each server its own \
     directory", dir = dir.display())]
    OtherServer {
        /// The data directory.
        dir: PathBuf,
        /// The server ID stored in the directory.
        found: u64,
        /// This server's ID.
        expected: u64,
    },
    /// The data was written by a newer version.
    #[error("{path} was written by a newer version of Annulus ({reason}); keep the directory and start the version that wrote it, or a later one", path = path.display())]
    Newer {
        /// The file or directory.
        path: PathBuf,
        /// What this version does not support.
        reason: String,
    },
    /// The cluster is at an old feature level, and another server still runs an old version.
    #[error("{reason}")]
    OldPeer {
        /// Which server, and what to do.
        reason: String,
    },
    /// Stored data is corrupt or missing.
    #[error("{path} is damaged: {reason}; keep the directory for inspection, and replace this server \
     with one that has a new id and an empty directory", path = path.display())]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with the data.
        reason: String,
    },
    /// A file system operation failed.
    #[error("{path}: {reason}; check that the directory exists, is writable and has free space", path = path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
    /// The `sync_file_range` override that makes sled's writes durable is not active in this binary.
    #[error(
        "log writes would not be durable in this binary: {reason}; see docs/decisions/0001-sled-made-durable.md"
    )]
    NotDurable {
        /// What the check of the override found.
        reason: String,
    },
    /// openraft rejected the stored state or the configuration.
    #[error("cannot start Raft: {reason}")]
    Raft {
        /// openraft's error message.
        reason: String,
    },
}

impl StartError {
    pub(super) fn io(path: &Path, reason: impl ToString) -> Self {
        let (path, reason) = (path.to_owned(), reason.to_string());
        Self::Io { path, reason }
    }

    pub(super) fn damaged(path: &Path, reason: impl ToString) -> Self {
        let (path, reason) = (path.to_owned(), reason.to_string());
        Self::Damaged { path, reason }
    }
}
