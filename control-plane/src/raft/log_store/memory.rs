//! An in-memory log store for simulations and tests. Its data lives as long as any clone of the handle.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_ring::ClusterId;
use bytes::Bytes;
use parking_lot::Mutex;

use super::store::{Change, Loaded, Store, StoreError};
use crate::raft::codec;
use crate::raft::divergence::Attestation;
use crate::raft::types::{LogId, Vote};

/// One server's simulated disk. Clones share the data, so keep a clone to restart a server from it.
#[derive(Clone, Debug, Default)]
pub struct MemoryStorage(Arc<Mutex<Held>>);

#[derive(Debug, Default)]
struct Held {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, (LogId, Bytes)>,
    cluster_id: Option<ClusterId>,
    history: Option<u64>,
    attestation: Option<Attestation>,
    /// The newest log snapshot, encoded as in a file.
    snapshot: Option<Bytes>,
    snapshot_reads: usize,
    sync_takes: Duration,
    fails: bool,
    fails_next_sync: bool,
}

impl MemoryStorage {
    /// Sets how long each sync takes; default 0. Writes that await a sync are lost if the server stops.
    pub fn set_sync(&self, takes: Duration) {
        self.0.lock().sync_takes = takes;
    }

    pub(super) fn sync_takes(&self) -> Duration {
        self.0.lock().sync_takes
    }

    /// Makes all later writes fail, or succeed again. Cancels [`Self::fail_next_sync`].
    pub fn set_failing(&self, fails: bool) {
        let mut held = self.0.lock();
        held.fails = fails;
        held.fails_next_sync = false;
    }

    /// Makes one sync fail although its write reached the disk, where a restarted server finds it.
    /// [`Self::set_failing`] simulates the other outcome, in which the write is lost.
    pub fn fail_next_sync(&self) {
        self.0.lock().fails_next_sync = true;
    }

    /// Whether any entry has been purged.
    #[must_use]
    pub fn has_purged(&self) -> bool {
        self.0.lock().purged.is_some()
    }

    /// How often the log snapshot has been read.
    #[must_use]
    pub fn snapshot_reads(&self) -> usize {
        self.0.lock().snapshot_reads
    }

    pub(in crate::raft) fn snapshot(&self) -> Option<Bytes> {
        let mut held = self.0.lock();
        held.snapshot_reads += 1;
        held.snapshot.clone()
    }

    pub(in crate::raft) fn keep_snapshot(&self, bytes: Bytes) {
        self.0.lock().snapshot = Some(bytes);
    }

    pub(in crate::raft) fn load(&self) -> Result<Loaded, StoreError> {
        let held = self.0.lock();
        let decoded = held.entries.iter().map(|(index, (log_id, payload))| {
            let size = payload.len();
            let payload = codec::decode_payload(payload).map_err(|error| StoreError {
                path: PathBuf::from("memory"),
                reason: format!("entry {index}: {error}"),
            })?;
            let log_id = *log_id;
            Ok((*index, (openraft::Entry { log_id, payload }, size)))
        });
        Ok(Loaded {
            vote: held.vote,
            committed: held.committed,
            purged: held.purged,
            entries: decoded.collect::<Result<_, _>>()?,
            cluster_id: held.cluster_id,
            history: held.history,
            attestation: held.attestation.clone(),
        })
    }
}

fn injected_failure() -> StoreError {
    StoreError {
        path: PathBuf::from("memory"),
        reason: "injected disk failure".to_owned(),
    }
}

impl Store for MemoryStorage {
    fn write(&mut self, changes: &[Change]) -> Result<(), StoreError> {
        let mut held = self.0.lock();
        if held.fails {
            return Err(injected_failure());
        }
        for change in changes {
            match change {
                Change::Put { log_id, payload } => {
                    held.entries
                        .insert(log_id.index, (*log_id, payload.clone()));
                }
                Change::Vote(vote) => held.vote = Some(*vote),
                Change::Committed(committed) => held.committed = *committed,
                Change::TruncateFrom(from) => {
                    held.entries.split_off(from);
                }
                Change::Purged(upto) => {
                    held.purged = held.purged.max(Some(*upto));
                    held.entries = held.entries.split_off(&(upto.index + 1));
                }
                Change::Cluster(id) => held.cluster_id = Some(*id),
                Change::History(history) => held.history = Some(*history),
                Change::Attest(attestation) => held.attestation = Some(attestation.clone()),
                // The level only keeps older binaries out, and no other binary opens an in-memory store.
                Change::Level(_) => {}
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        if std::mem::take(&mut self.0.lock().fails_next_sync) {
            return Err(injected_failure());
        }
        Ok(())
    }

    fn delete_purged(&mut self, _most: usize) -> Result<bool, StoreError> {
        Ok(false)
    }
}
