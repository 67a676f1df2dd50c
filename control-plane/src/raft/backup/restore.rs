//! Writes a backup as the storage of a new one-server cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use openraft::{BasicNode, Membership};

use super::{Backup, BackupError};
use crate::raft::Storage;
use crate::raft::log_snapshot::{self, LogSnapshots};
use crate::raft::log_store::{Change, Store, open_directory};
use crate::raft::types::{SnapshotMeta, StoredMembership, Vote, log_id};

/// Raft terms restart at 1, which is safe because servers from before a restore never exchange Raft
/// messages with the restored ones.
const TERM: u64 = 1;

/// The server that a restore creates.
#[derive(Clone, Debug)]
pub struct Target {
    /// The new server's storage, which must be empty. A missing directory is created with its parents.
    pub storage: Storage,
    /// An ID that the cluster has never used.
    pub server_id: u64,
    /// The `host:port` at which others will reach the server.
    pub advertise: String,
    /// The current Unix time in milliseconds, from which the new generation is derived.
    pub now_ms: u64,
}

impl Backup {
    /// Creates a one-server cluster with the backup's cluster ID and every ring in recovery. Servers from
    /// before the restore cannot join it.
    ///
    /// # Errors
    /// [`BackupError::ServerIdUsed`] and [`BackupError::NotEmpty`] come before any write. After
    /// another error, empty the storage before trying again.
    pub fn restore(&self, target: &Target) -> Result<(), BackupError> {
        let id = target.server_id;
        let used = self.used_server_ids();
        if used.contains(&id) {
            let highest = used.last().copied().unwrap_or(id);
            return Err(BackupError::ServerIdUsed { id, highest });
        }
        let mut state = self.state.clone().restored(target.now_ms);
        state.retired_servers = used;

        let last = log_id(TERM, self.index + 1);
        let nodes = BTreeMap::from([(id, BasicNode::new(&target.advertise))]);
        let membership = Membership::new(vec![BTreeSet::from([id])], nodes)
            .expect("the only voter has an address");
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        let snapshot = log_snapshot::encode(&meta, &state, &self.snapshot_store)?;

        // A purged log without its snapshot does not open. The purge is therefore written first
        // and the snapshot last, so that no server starts from half a restore.
        let (mut store, snapshots) = open_empty(target)?;
        let changes = [
            Change::Level(state.feature_level),
            Change::Purged(last),
            Change::Vote(Vote::new(TERM, id)),
            Change::Committed(Some(last)),
            Change::History(state.generation_floor.0),
            Change::Cluster(self.cluster_id),
        ];
        store.write(&changes).map_err(io::Error::other)?;
        store.sync().map_err(io::Error::other)?;
        Ok(snapshots.keep(&meta, snapshot)?)
    }
}

fn open_empty(target: &Target) -> Result<(Box<dyn Store>, LogSnapshots), BackupError> {
    match &target.storage {
        Storage::Memory(memory) => {
            let snapshots = LogSnapshots::Memory(memory.clone());
            let loaded = memory.load().map_err(io::Error::other)?;
            if loaded.cluster_id.is_some() || loaded.vote.is_some() {
                return Err(BackupError::NotEmpty(snapshots.path()));
            }
            Ok((Box::new(memory.clone()), snapshots))
        }
        Storage::Directory(dir) => {
            if let Some(parent) = dir.parent().filter(|_| !dir.exists()) {
                create_durably(parent)?;
                annulus_util::create_private_dir(dir)?;
                annulus_util::sync_directory(parent)?;
            }
            for entry in dir.read_dir()? {
                // The directory may be the root of a new file system.
                if entry?.file_name() != "lost+found" {
                    return Err(BackupError::NotEmpty(dir.clone()));
                }
            }
            let (store, _) = open_directory(dir, target.server_id)?;
            let snapshots = LogSnapshots::directory(dir.join("snapshots"))?;
            Ok((Box::new(store), snapshots))
        }
    }
}

fn create_durably(dir: &Path) -> io::Result<()> {
    if let Some(parent) = dir.parent().filter(|_| !dir.exists()) {
        create_durably(parent)?;
        std::fs::create_dir_all(dir)?;
        annulus_util::sync_directory(parent)?;
    }
    Ok(())
}
