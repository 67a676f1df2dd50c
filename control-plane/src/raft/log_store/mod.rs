//! Implements openraft's log storage on top of the small [`Store`] trait.
//!
//! ```text
//!   openraft core --> LogStore --(ops, in order)--> writer thread --> Store (sled | memory)
//!   readers     <---  cache (a BTreeMap of every entry that is not purged)
//! ```
//!
//! Reads are served from memory, so an entry is readable before `append` returns. It is acknowledged only
//! after the store has synced it. One thread owns the store and writes all queued operations together,
//! which keeps their order and gives group commit. See `docs/decisions/0001-sled-made-durable.md`.

mod contents;
mod durable;
mod identity;
mod in_place;
mod mark;
mod memory;
mod padding;
mod record;
mod sled_store;
mod store;
mod sync_guard;
#[cfg(test)]
mod tests;
mod watchdog;
mod writer;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use annulus_membership::Command;
use annulus_proto::convert;
use annulus_ring::{ClusterId, FeatureLevel};
use bytes::Bytes;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};

pub(super) use identity::{Identity, write_durably};
pub use memory::MemoryStorage;
pub(super) use sled_store::open as open_directory;
pub(super) use store::{Change, Loaded, Store};
pub(super) use writer::Writer;

use super::codec;
use super::divergence::Attestation;
use super::types::{LogId, Payload, RaftEntry, TypeConfig, Vote};

/// Most bytes of entries in one Raft message, unless the message holds a single entry.
const MAX_APPEND_BYTES: usize = 1 << 20;

/// openraft's log, vote and committed index. Clones are cheap and share their state.
#[derive(Clone)]
pub struct LogStore {
    cache: Arc<Mutex<Cache>>,
    writer: Arc<Writer>,
    cluster: ClusterIdentity,
}

/// The ID of the cluster that the store belongs to, and the number of its last restore from a backup, once
/// known. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterIdentity(Arc<Mutex<Lineage>>);

#[derive(Debug, Default)]
struct Lineage {
    cluster_id: Option<ClusterId>,
    history: Option<u64>,
}

impl ClusterIdentity {
    fn lock(&self) -> MutexGuard<'_, Lineage> {
        self.0.lock()
    }

    pub(super) fn get(&self) -> Option<ClusterId> {
        self.lock().cluster_id
    }

    /// The cluster ID as protobuf messages carry it.
    pub(super) fn id_bytes(&self) -> Option<Bytes> {
        self.get().map(|id| convert::id128_bytes(id.0))
    }

    /// Distinguishes a cluster's Raft logs before and after a restore: 0 at first, and a new number after
    /// each restore. The cluster's initial servers store no value, which counts as 0.
    pub(super) fn history(&self) -> Option<u64> {
        self.lock().history
    }
}

#[derive(Default)]
struct Cache {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// Entries by index, each with the size of its encoded payload in bytes.
    entries: BTreeMap<u64, (RaftEntry, usize)>,
    /// The sum of those sizes.
    bytes: usize,
}

fn total_bytes<'a>(entries: impl Iterator<Item = &'a (RaftEntry, usize)>) -> usize {
    entries.map(|(_, size)| size).sum()
}

impl Cache {
    /// The entries that follow `after`, up to and including `last`.
    fn between(
        &self,
        after: Option<LogId>,
        last: Option<LogId>,
    ) -> impl Iterator<Item = &(RaftEntry, usize)> {
        let [start, end] = [after, last].map(|id| id.map_or(0, |id| id.index + 1));
        let entries = self.entries.range(start..end.max(start));
        entries.map(|(_, entry)| entry)
    }
}

/// Whether the entry revokes or restores an identity.
fn changes_access(entry: &RaftEntry) -> bool {
    let Payload::Normal(logged) = &entry.payload else {
        return false;
    };
    matches!(
        logged.entry().command.inner(),
        Command::RevokeIdentity { .. } | Command::RestoreIdentity { .. }
    )
}

impl LogStore {
    pub(super) fn new(loaded: Loaded, writer: Writer) -> Self {
        let cache = Cache {
            vote: loaded.vote,
            committed: loaded.committed,
            purged: loaded.purged,
            bytes: total_bytes(loaded.entries.values()),
            entries: loaded.entries,
        };
        Self {
            cache: Arc::new(Mutex::new(cache)),
            writer: Arc::new(writer),
            cluster: ClusterIdentity(Arc::new(Mutex::new(Lineage {
                cluster_id: loaded.cluster_id,
                history: loaded.history,
            }))),
        }
    }

    /// The cluster that this log belongs to.
    pub(super) fn cluster(&self) -> &ClusterIdentity {
        &self.cluster
    }

    /// Whether this store has never held a vote or an entry. The server is then either new or has lost
    /// its directory. Only a new server has a cluster ID stored.
    pub(super) fn is_pristine(&self) -> bool {
        let cache = self.cache.lock();
        cache.vote.is_none() && cache.entries.is_empty() && cache.purged.is_none()
    }

    /// Whether an entry that is not purged has such a command. O(entries).
    pub(super) fn has_command(
        &self,
        is_wanted: impl Fn(&annulus_membership::Command) -> bool,
    ) -> bool {
        self.cache.lock().entries.values().any(|(entry, _)| {
            matches!(&entry.payload, Payload::Normal(logged) if is_wanted(&logged.entry().command))
        })
    }

    /// The ID of the last entry, even if it was purged.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        let cache = self.cache.lock();
        let last = cache.entries.values().next_back();
        last.map(|(entry, _)| entry.log_id).or(cache.purged)
    }

    /// The encoded size of all entries.
    pub(super) fn bytes(&self) -> usize {
        self.cache.lock().bytes
    }

    /// The encoded size of the entries that follow `after`, up to and including `last`.
    pub(super) fn bytes_between(&self, after: Option<LogId>, last: Option<LogId>) -> usize {
        total_bytes(self.cache.lock().between(after, last))
    }

    /// The index up to which the log must be purged to leave at most `bytes`, if it is larger.
    pub(super) fn purge_point(&self, bytes: usize) -> Option<u64> {
        let mut kept = 0;
        let cache = self.cache.lock();
        cache.entries.iter().rev().find_map(|(index, (_, size))| {
            kept += size;
            (kept > bytes).then_some(*index)
        })
    }

    /// Durably stores the cluster's ID and restore number (see [`ClusterIdentity::history`]) beside the
    /// log.
    pub(super) async fn set_cluster(&self, id: ClusterId, history: Option<u64>) -> io::Result<()> {
        let mut changes: Vec<_> = history.map(Change::History).into_iter().collect();
        changes.push(Change::Cluster(id));
        self.writer.durable(changes).await?;
        let mut lineage = self.cluster.lock();
        lineage.cluster_id = Some(id);
        lineage.history = history.or(lineage.history);
        Ok(())
    }

    /// Durably marks the store so that binaries below feature level `level` refuse to open it.
    pub(super) async fn require_level(&self, level: FeatureLevel) -> io::Result<()> {
        self.writer.durable(vec![Change::Level(level)]).await
    }

    /// Stores a summary of the state, against which the next startup checks its replay of the log. Does not
    /// sync, so after a crash a slightly older summary may be used.
    pub(super) async fn attest(&self, attestation: Attestation) {
        // This fails only once the writer has stopped, and the writer reports its own errors.
        let _ = self.writer.lazy(vec![Change::Attest(attestation)]).await;
    }

    /// Writes all queued operations, then stops the writer and closes the store.
    pub(super) async fn close(&self) {
        self.writer.close().await;
    }

    /// The first, last and last purged index of the log, for tests and status.
    #[must_use]
    pub fn range(&self) -> (Option<u64>, Option<u64>, Option<u64>) {
        let cache = self.cache.lock();
        (
            cache.entries.keys().next().copied(),
            cache.entries.keys().next_back().copied(),
            cache.purged.map(|id| id.index),
        )
    }
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogStore")
            .field("range", &self.range())
            .finish()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<RaftEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        if is_empty(&range) {
            return Ok(Vec::new());
        }
        let cache = self.cache.lock();
        let entries = cache.entries.range(range);
        Ok(entries.map(|(_, (entry, _))| entry.clone()).collect())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<RaftEntry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        let cache = self.cache.lock();
        let mut bytes = 0;
        let fitting = cache
            .entries
            .range(start..end)
            .take_while(|(_, (_, size))| {
                let first = bytes == 0;
                bytes += size.max(&1);
                first || bytes <= MAX_APPEND_BYTES
            });
        Ok(fitting.map(|(_, (entry, _))| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.cache.lock().vote)
    }
}

/// Whether `range` is empty. `BTreeMap::range` panics on some empty ranges.
fn is_empty(range: &impl RangeBounds<u64>) -> bool {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(&u64::MAX) => return true,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    match range.end_bound() {
        Bound::Included(end) => start > *end,
        Bound::Excluded(end) => start >= *end,
        Bound::Unbounded => false,
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.cache.lock().purged;
        Ok(LogState {
            last_purged_log_id,
            last_log_id: self.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.writer.durable(vec![Change::Vote(*vote)]).await?;
        self.cache.lock().vote = Some(*vote);
        Ok(())
    }

    /// Does not sync, because openraft waits for this at every commit. If the value is lost, a few
    /// entries are applied after the next leader's first heartbeat instead of at startup.
    ///
    /// A change of access is the exception: a server that restarts without a quorum must still enforce it.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let needs_sync = {
            let mut cache = self.cache.lock();
            let previous = std::mem::replace(&mut cache.committed, committed);
            let mut entries = cache.between(previous, committed);
            entries.any(|(entry, _)| changes_access(entry))
        };
        let changes = vec![Change::Committed(committed)];
        if needs_sync {
            self.writer.durable(changes).await
        } else {
            self.writer.lazy(changes).await
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.cache.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut changes = Vec::new();
        {
            let mut cache = self.cache.lock();
            for mut entry in entries {
                let payload = codec::encode_payload(&entry.payload)?;
                let log_id = entry.log_id;
                if let Payload::Normal(logged) = &mut entry.payload {
                    // A small entry would otherwise keep a whole receive buffer in memory.
                    logged.move_json_to(payload.slice(payload.len() - logged.json().len()..));
                    changes.push(Change::Level(logged.entry().command.level()));
                }
                let replaced = cache.entries.insert(log_id.index, (entry, payload.len()));
                cache.bytes = cache.bytes + payload.len() - total_bytes(replaced.iter());
                changes.push(Change::Put { log_id, payload });
            }
        }
        self.writer.flushed(changes, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let committed = self.cache.lock().committed;
        if committed > last {
            // Some server lost entries that it had acknowledged. Truncating would fork the committed
            // history.
            return Err(io::Error::other(format!(
                "the leader's log lacks entry {}, which was committed here: a server has lost \
                 its history; stop all servers, keep this directory, and check which server \
                 lost data",
                committed.map_or(0, |id| id.index)
            )));
        }
        let from = last.map_or(0, |id| id.index + 1);
        {
            let mut cache = self.cache.lock();
            let removed = cache.entries.split_off(&from);
            cache.bytes -= total_bytes(removed.values());
        }
        self.writer.durable(vec![Change::TruncateFrom(from)]).await
    }

    /// Only queues the purge. Purged entries may reappear after a crash, which is harmless. Later appends
    /// are queued after the purge, so the log never has a gap.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        {
            let mut cache = self.cache.lock();
            cache.entries = cache.entries.split_off(&(upto.index + 1));
            cache.bytes = total_bytes(cache.entries.values());
            cache.purged = cache.purged.max(Some(upto));
        }
        self.writer.lazy(vec![Change::Purged(upto)]).await
    }
}
