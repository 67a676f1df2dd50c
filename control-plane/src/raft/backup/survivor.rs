//! Rebuilds the state from a stopped server's log snapshot and log.

use std::collections::BTreeSet;

use super::{Backup, BackupError};
use crate::raft::divergence::Attestation;
use crate::raft::log_snapshot::{self, LogSnapshots};
use crate::raft::log_store::{Identity, Loaded, open_directory};
use crate::raft::shared::Inner;
use crate::raft::types::Payload;
use crate::raft::{Storage, machine};

impl Backup {
    /// Reads a stopped server's storage, which stays usable.
    ///
    /// Applies the whole log: the lost servers may have committed entries that this one had
    /// only stored.
    ///
    /// # Errors
    /// The storage is empty, in use, damaged, diverged or from a newer version.
    pub fn from_storage(storage: &Storage) -> Result<Self, BackupError> {
        match storage {
            Storage::Memory(memory) => {
                let loaded = memory.load().map_err(std::io::Error::other)?;
                replay(&loaded, &LogSnapshots::Memory(memory.clone()))
            }
            Storage::Directory(dir) => {
                // Reports a mistyped path as missing rather than as empty.
                dir.read_dir()?;
                let identity = Identity::read(&dir.join("identity"))?;
                let server_id = identity.ok_or(BackupError::NoCluster)?.server_id;
                let (_locked, loaded) = open_directory(dir, server_id)?;
                replay(&loaded, &LogSnapshots::Directory(dir.join("snapshots")))
            }
        }
    }
}

fn replay(loaded: &Loaded, snapshots: &LogSnapshots) -> Result<Backup, BackupError> {
    let published = match &loaded.attestation {
        Some(Attestation::Diverged { index }) => return Err(BackupError::Diverged(*index)),
        Some(Attestation::Published(published)) => Some(published),
        None => None,
    };
    let mut inner = Inner::default();
    let mut servers = BTreeSet::new();
    let mut covered = None;
    if let Some(bytes) = snapshots.newest()? {
        let content = log_snapshot::decode(&bytes)?;
        covered = content.meta.last_log_id;
        let membership = content.meta.last_membership.membership();
        servers.extend(membership.nodes().map(|(id, _)| *id));
        inner.index = covered.map_or(0, |id| id.index);
        inner.state = content.state;
        inner.snapshot_store = content.snapshot_store;
    }
    if loaded.purged > covered {
        let reason = "no log snapshot covers the start of the log";
        return Err(BackupError::Damaged(reason.to_owned()));
    }
    // Log IDs compare by term first, so this also skips stale entries that the log snapshot superseded.
    let entries = loaded.entries.values().map(|(entry, _)| entry);
    for entry in entries.filter(|entry| Some(entry.log_id) > covered) {
        inner.index = entry.log_id.index;
        match &entry.payload {
            Payload::Blank => {}
            Payload::Normal(logged) => drop(machine::apply(&mut inner, logged.entry())),
            Payload::Membership(members) => servers.extend(members.nodes().map(|(id, _)| *id)),
        }
        if let Some(published) = published
            && published.index == inner.index
            && published.check(&inner.state).is_err()
        {
            return Err(BackupError::Diverged(inner.index));
        }
    }
    Ok(Backup {
        cluster_id: inner.state.cluster_id.ok_or(BackupError::NoCluster)?,
        created_at_ms: inner.state.wall_ms,
        index: inner.index,
        servers,
        state: inner.state,
        snapshot_store: inner.snapshot_store,
    })
}
