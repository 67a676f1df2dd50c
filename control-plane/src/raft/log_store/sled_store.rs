//! The sled implementation of [`Store`], and the layout of the data directory. Only this file uses sled.
//!
//! ```text
//!   DIR/identity   the ID of the owning server; written last when the directory is created
//!   DIR/lock       locked while the store is open
//!   DIR/mark       a copy of the store's write counter, and a summary of its contents (`mark`)
//!   DIR/store/     sled: tree `log` (`record`), tree `meta` (checksummed JSON by name)
//!   DIR/snapshots/ log snapshots (`raft::log_snapshot`)
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_ring::FeatureLevel;
use annulus_util::{close_to_others, create_private_dir, drop_unwritten, sync_directory};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::contents::Contents;
use super::durable;
use super::identity::{DirectoryLock, Identity};
use super::mark::{self, Mark};
use super::padding::Padding;
use super::record::{self, Assembler};
use super::store::{Change, Loaded, Store, StoreError};
use super::sync_guard::SyncGuard;
use super::writer::panic_text;
use crate::raft::codec::{self, CodecError};
use crate::raft::types::LogId;
use crate::raft::{StartError, stored};

const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
const CLUSTER: &str = "cluster";
const HISTORY: &str = "history";
/// Version 0.1.0 ignores this key.
const ATTESTATION: &str = "attestation";
const IDENTITY: &str = "identity";
/// The key of the write counter, which the `mark` file duplicates.
const SEQUENCE: &str = "sequence";

/// Keys removed per batch. Truncation works backward from the end of the log, so a crash between two
/// batches leaves no gap.
const BATCH: usize = 1_000;

/// Ordered writes to one tree. A value of `None` removes the key.
type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

pub(in crate::raft) struct SledStore {
    db: Arc<sled::Db>,
    log: sled::Tree,
    meta: sled::Tree,
    identity: Identity,
    mark: Mark,
    contents: Contents,
    padding: Padding,
    /// Whether a change since the last sync must not be acknowledged before the mark is durable.
    needs_durable_mark: bool,
    sequence: u64,
    dir: PathBuf,
    /// The part count of every entry in the tree, including purged entries that are not deleted yet.
    parts: BTreeMap<u64, u16>,
    purged: Option<u64>,
    _sync_guard: Arc<SyncGuard>,
    /// Declared last, so that the lock is released after the database is closed.
    _lock: DirectoryLock,
}

/// Opens or creates the data directory. May block for a few seconds.
pub(in crate::raft) fn open(dir: &Path, server_id: u64) -> Result<(SledStore, Loaded), StartError> {
    let dir = dir.to_owned();
    // sled may panic on corrupt data. Opening it on a separate thread turns that panic into an error.
    let name = "annulus-log-open".to_owned();
    let opening = {
        let dir = dir.clone();
        std::thread::Builder::new()
            .name(name)
            .spawn(move || open_here(&dir, server_id))
    };
    let opening = opening.map_err(|error| StartError::io(&dir, error))?;
    opening.join().unwrap_or_else(|panic| {
        let reason = format!("sled panicked: {}", panic_text(&*panic));
        Err(StartError::damaged(&dir.join("store"), reason))
    })
}

fn open_here(dir: &Path, server_id: u64) -> Result<(SledStore, Loaded), StartError> {
    // If another process creates it first, the lock below reports that.
    if !dir.exists() {
        // A missing parent is an error, because nothing here would make its name durable.
        let parent = dir.parent().unwrap_or(dir).join(".");
        fs::metadata(parent)
            .and_then(|_| create_private_dir(dir))
            .map_err(|error| StartError::io(dir, error))?;
    }
    let lock = DirectoryLock::take(dir)?;
    durable::verify(&dir.join("lock"))?;

    let identity_path = dir.join("identity");
    let identity = Identity::read(&identity_path)?;
    let store = dir.join("store");
    let mark_path = dir.join("mark");
    match identity {
        Some(identity) => {
            identity.check(dir, server_id)?;
            for path in [&store.join("db"), &store.join("conf"), &mark_path] {
                if !path.exists() {
                    return Err(StartError::damaged(path, "it is missing"));
                }
            }
        }
        None => make(dir, &store, &mark_path, server_id)?,
    }
    close_to_others(dir, &["store", "snapshots"]);

    // Only these files are written in place. The others get their names after a successful sync, and this
    // also makes those names durable.
    let db_path = store.join("db");
    for path in [&db_path, &mark_path] {
        drop_unwritten(path).map_err(|error| StartError::io(path, error))?;
    }
    let found = mark::open(&mark_path).map_err(|error| StartError::damaged(&mark_path, error))?;
    let marked = found.counter;
    remove_partial_snapshots(&store)?;
    let sync_guard = SyncGuard::open(&db_path).map_err(|error| StartError::io(&db_path, error))?;
    let db = open_sled(&store)?;
    // sled has just renamed one of its own snapshot files, and does not sync the directory.
    sync_directory(&store).map_err(|error| StartError::io(&store, error))?;
    let damaged = |reason: String| StartError::damaged(&store, reason);
    let tree = |name: &str| {
        db.open_tree(name)
            .map_err(|error| damaged(error.to_string()))
    };
    let (log, meta) = (tree("log")?, tree("meta")?);
    let unreadable = |error: CodecError| error.at(&store);
    let inside: Identity = read_meta(&meta, IDENTITY)
        .map_err(unreadable)?
        .ok_or_else(|| {
            damaged("the store has no identity record, so it has lost data".to_owned())
        })?;
    inside.check(dir, server_id)?;
    let sequence = read_meta(&meta, SEQUENCE).map_err(unreadable)?.unwrap_or(0);
    if sequence < marked {
        return Err(damaged(format!(
            "the store ends at write {sequence}, but write {marked} was durable, so it is \
             truncated or an old copy"
        )));
    }
    let (loaded, parts) = load(&log, &meta).map_err(unreadable)?;
    let contents = Contents::of(&loaded);
    if let Some(summary) = &found.summary {
        contents.check(summary).map_err(damaged)?;
    }
    if identity.is_none() {
        // The store is new, or the server crashed before it wrote the identity file. Either way the store
        // must be empty.
        if loaded.vote.is_some() || !loaded.entries.is_empty() || loaded.purged.is_some() {
            let reason = "the file is missing, but the store contains data";
            return Err(StartError::damaged(&identity_path, reason));
        }
        let made = Identity::new(server_id).write(&identity_path);
        made.map_err(|error| StartError::io(&identity_path, error))?;
    }
    let mark =
        Mark::start(found, mark::SYNC_DELAY).map_err(|error| StartError::io(&mark_path, error))?;
    let padding = Padding::open(&db_path).map_err(|error| StartError::io(&store, error))?;
    let purged = loaded.purged.map(|id| id.index);
    let dir = dir.to_owned();
    let store = SledStore {
        db: Arc::new(db),
        log,
        meta,
        identity: identity.unwrap_or(inside),
        mark,
        contents,
        padding,
        needs_durable_mark: false,
        sequence,
        dir,
        parts,
        purged,
        _sync_guard: sync_guard,
        _lock: lock,
    };
    Ok((store, loaded))
}

/// Removes any `snap.<lsn>.generating` file that a power failure left behind.
///
/// sled writes this file at each start and renames it when it is complete. A partial one makes sled
/// reject the whole store, although the file only speeds up recovery from sled's intact log
/// (<https://github.com/spacejam/sled/issues/1527>).
fn remove_partial_snapshots(store: &Path) -> Result<(), StartError> {
    let files = fs::read_dir(store).map_err(|error| StartError::io(store, error))?;
    for file in files {
        let file = file.map_err(|error| StartError::io(store, error))?.path();
        if file.extension().is_some_and(|found| found == "generating") {
            fs::remove_file(&file).map_err(|error| StartError::io(&file, error))?;
        }
    }
    Ok(())
}

fn config(path: &Path) -> sled::Config {
    sled::Config::default()
        .path(path)
        .mode(sled::Mode::HighThroughput)
        .cache_capacity(64 << 20)
        // sled's timer thread ignores a failed sync. The writer thread syncs instead, and sled reclaims
        // segments as it writes.
        .flush_every_ms(None)
        .use_compression(false)
}

/// Opens sled, retrying while its file is locked. A closed sled releases that lock slightly late, and the
/// directory lock guarantees that no other server holds it.
fn open_sled(path: &Path) -> Result<sled::Db, StartError> {
    let began = std::time::Instant::now();
    loop {
        match config(path).open() {
            Ok(db) => return Ok(db),
            Err(sled::Error::Io(error))
                if error.to_string().contains("could not acquire lock")
                    && began.elapsed() < std::time::Duration::from_secs(5) =>
            {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            Err(sled::Error::Io(error)) if error.kind() != std::io::ErrorKind::UnexpectedEof => {
                return Err(StartError::io(path, error));
            }
            Err(error) => {
                let reason = format!("sled cannot open the store: {error}");
                return Err(StartError::damaged(path, reason));
            }
        }
    }
}

/// Creates a store under a temporary name, syncs it and then renames it. A partial store left by a power
/// failure is discarded, because it never acknowledged a write.
fn make(dir: &Path, store: &Path, mark_path: &Path, server_id: u64) -> Result<(), StartError> {
    if store.exists() {
        return Ok(());
    }
    sync_parent(dir)?;
    let unfinished = dir.join("store.new");
    if unfinished.exists() {
        fs::remove_dir_all(&unfinished).map_err(|error| StartError::io(&unfinished, error))?;
    }
    let db = open_sled(&unfinished)?;
    let failed = |error: sled::Error| StartError::io(&unfinished, error);
    let meta = db.open_tree("meta").map_err(failed)?;
    db.open_tree("log").map_err(failed)?;
    let identity = meta_value(&Identity::new(server_id));
    let identity = identity.map_err(|reason| StartError::io(&unfinished, reason))?;
    meta.insert(IDENTITY, identity).map_err(failed)?;
    db.flush().map_err(failed)?;
    drop((meta, db));

    let make = || -> std::io::Result<()> {
        for file in ["conf", "db"] {
            File::open(unfinished.join(file))?.sync_all()?;
        }
        sync_directory(&unfinished.join("blobs"))?;
        sync_directory(&unfinished)?;
        mark::create(mark_path)?;
        fs::rename(&unfinished, store)?;
        sync_directory(dir)
    };
    make().map_err(|error| StartError::io(dir, error))
}

/// Makes the name of the data directory durable, even if an earlier start created it and then failed.
fn sync_parent(dir: &Path) -> Result<(), StartError> {
    use std::io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};

    let parent = dir.parent().unwrap_or(Path::new("."));
    sync_directory(parent).or_else(|error| match error.kind() {
        // The directory may be a mount point in a parent that this process cannot sync.
        InvalidInput | PermissionDenied | ReadOnlyFilesystem => Ok(()),
        _ => Err(StartError::io(parent, error)),
    })
}

type Parts = BTreeMap<u64, u16>;

fn load(log: &sled::Tree, meta: &sled::Tree) -> Result<(Loaded, Parts), CodecError> {
    let purged = read_meta::<stored::LogId>(meta, PURGED)?.map(LogId::from);
    let mut loaded = Loaded {
        vote: read_meta::<stored::Vote>(meta, VOTE)?.map(Into::into),
        committed: read_meta::<Option<stored::LogId>>(meta, COMMITTED)?
            .flatten()
            .map(Into::into),
        purged,
        entries: BTreeMap::new(),
        cluster_id: read_meta(meta, CLUSTER)?,
        history: read_meta(meta, HISTORY)?,
        attestation: read_meta(meta, ATTESTATION)?,
    };
    let mut parts = Parts::new();
    let mut assembler = Assembler::default();
    let kept = purged.map_or(0, |id| id.index + 1);
    for record in log.iter() {
        let (key, value) = record.map_err(|error| error.to_string())?;
        let key: record::Key = key
            .as_ref()
            .try_into()
            .map_err(|_| format!("invalid log key {key:02x?}"))?;
        let (index, part) = record::split(key);
        let count = parts.entry(index).or_default();
        *count = (*count).max(part.saturating_add(1));
        // Entries below `kept` are purged but not yet deleted, and may lack some parts.
        if index >= kept {
            assembler.take(&key, &value)?;
        }
    }
    for (index, (log_id, payload)) in assembler.finish(purged)? {
        let size = payload.len();
        let payload = codec::decode_payload(&payload)
            .map_err(|error| error.within(format_args!("entry {index}")))?;
        loaded
            .entries
            .insert(index, (openraft::Entry { log_id, payload }, size));
    }
    let last_term = loaded
        .entries
        .values()
        .next_back()
        .map(|(entry, _)| entry.log_id.leader_id.term);
    let voted_in = loaded.vote.map(|vote| vote.leader_id.term);
    if last_term > voted_in {
        return Err(format!(
            "the last entry has term {}, but the stored vote has term {}: the vote has been \
             lost",
            last_term.unwrap_or(0),
            voted_in.map_or_else(|| "none".to_owned(), |term| term.to_string())
        )
        .into());
    }
    Ok((loaded, parts))
}

/// Encodes a metadata value as the CRC-32 of its JSON, followed by the JSON.
fn meta_value(value: &impl Serialize) -> Result<Vec<u8>, String> {
    let json = serde_json::to_vec(value).map_err(|error| error.to_string())?;
    let mut bytes = crc32fast::hash(&json).to_be_bytes().to_vec();
    bytes.extend(json);
    Ok(bytes)
}

fn read_meta<T: DeserializeOwned>(meta: &sled::Tree, name: &str) -> Result<Option<T>, CodecError> {
    let Some(bytes) = meta.get(name).map_err(|error| error.to_string())? else {
        return Ok(None);
    };
    let whole = bytes.split_first_chunk::<4>();
    let whole = whole.filter(|(crc, json)| crc32fast::hash(json).to_be_bytes() == **crc);
    let Some((_, json)) = whole else {
        return Err(format!("its {name} does not match its checksum").into());
    };
    codec::from_json(json)
        .map(Some)
        .map_err(|error| error.within(format_args!("its {name}")))
}

impl SledStore {
    fn failed(&self, reason: impl ToString) -> StoreError {
        StoreError {
            path: self.dir.join("store"),
            reason: reason.to_string(),
        }
    }

    /// Durably raises the directory's format before the first record of `level` is written, so that an
    /// older binary never reads such a record.
    fn raise_format(&mut self, level: FeatureLevel) -> Result<(), StoreError> {
        if level <= self.identity.format {
            return Ok(());
        }
        self.identity.format = level;
        let path = self.dir.join("identity");
        self.identity.write(&path).map_err(|error| StoreError {
            path,
            reason: error.to_string(),
        })
    }

    fn put_meta(
        &self,
        writes: &mut Writes,
        name: &str,
        value: &impl Serialize,
    ) -> Result<(), StoreError> {
        let value = meta_value(value).map_err(|reason| self.failed(reason))?;
        writes.push((name.into(), Some(value)));
        Ok(())
    }

    /// Applies the writes one at a time. A crash before the next sync keeps a prefix of them.
    fn apply_in_order(&self, tree: &sled::Tree, writes: Writes) -> Result<(), StoreError> {
        for (key, value) in writes {
            let done = match value {
                Some(value) => tree.insert(key, value),
                None => tree.remove(key),
            };
            done.map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    /// Applies the writes atomically. A single write skips sled's batch, which costs two extra disk syncs
    /// and would delay every commit.
    fn apply(&self, tree: &sled::Tree, writes: Writes) -> Result<(), StoreError> {
        if writes.len() < 2 {
            return self.apply_in_order(tree, writes);
        }
        let mut batch = sled::Batch::default();
        for (key, value) in writes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        tree.apply_batch(batch).map_err(|error| self.failed(error))
    }

    /// Appends log records. Any prefix of unacknowledged entries is a valid log, so only entries with
    /// several parts need an atomic batch.
    fn append(&self, records: Writes) -> Result<(), StoreError> {
        let is_first_part = |key: &[u8]| key.try_into().is_ok_and(|key| record::split(key).1 == 0);
        if records.iter().all(|(key, _)| is_first_part(key)) {
            self.apply_in_order(&self.log, records)
        } else {
            self.apply(&self.log, records)
        }
    }

    /// Removes the entries at index `from` and later, last entry first.
    fn truncate(&mut self, from: u64) -> Result<(), StoreError> {
        for removals in truncation_batches(self.parts.split_off(&from)) {
            self.apply(&self.log, removals)?;
        }
        Ok(())
    }
}

fn removals_of(index: u64, parts: u16) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> {
    (0..parts).map(move |part| (record::key(index, part).to_vec(), None))
}

/// Groups the removals of `entries`, last entry first. A group ends only between entries, because an entry
/// that lacks some parts after a crash counts as damage.
fn truncation_batches(entries: Parts) -> Vec<Writes> {
    let (mut batches, mut removals) = (Vec::new(), Writes::new());
    for (index, parts) in entries.into_iter().rev() {
        removals.extend(removals_of(index, parts));
        if removals.len() >= BATCH {
            batches.push(std::mem::take(&mut removals));
        }
    }
    batches.push(removals);
    batches
}

/// Whether the loss of `change` must be detected even if the power fails right after its acknowledgment. A
/// server that forgot a vote could vote twice. These changes are rare, so the second sync costs little.
fn needs_durable_mark(change: &Change) -> bool {
    match change {
        Change::Vote(_) | Change::TruncateFrom(_) | Change::Cluster(_) | Change::History(_) => true,
        Change::Put { .. }
        | Change::Committed(_)
        | Change::Purged(_)
        | Change::Level(_)
        | Change::Attest(_) => false,
    }
}

impl Store for SledStore {
    fn write(&mut self, changes: &[Change]) -> Result<(), StoreError> {
        let (mut log, mut meta) = (Writes::new(), Writes::new());
        for change in changes {
            self.contents.apply(change);
            match change {
                Change::Put { log_id, payload } => {
                    if payload.len() > record::MAX_PAYLOAD_BYTES {
                        return Err(self.failed(format!("entry {log_id} exceeds the size limit")));
                    }
                    let parts = record::encode(*log_id, payload);
                    log.extend(parts.map(|(key, value)| (key.to_vec(), Some(value))));
                    self.parts
                        .insert(log_id.index, record::parts(payload.len()));
                }
                Change::TruncateFrom(from) => {
                    // Write this group's earlier changes before truncating.
                    self.append(std::mem::take(&mut log))?;
                    self.apply_in_order(&self.meta, std::mem::take(&mut meta))?;
                    // The mark must give up the entries first, or a crash would make them look lost.
                    self.needs_durable_mark = true;
                    self.sync()?;
                    self.truncate(*from)?;
                }
                // A vote must be stored before the entries that follow it. So must a purge, because those
                // entries may start after a gap. The two trees are not written atomically, so write them
                // in order.
                Change::Vote(vote) => {
                    self.append(std::mem::take(&mut log))?;
                    self.put_meta(&mut meta, VOTE, &stored::Vote::from(*vote))?;
                    self.apply_in_order(&self.meta, std::mem::take(&mut meta))?;
                }
                Change::Purged(upto) => {
                    self.append(std::mem::take(&mut log))?;
                    self.purged = self.purged.max(Some(upto.index));
                    self.put_meta(&mut meta, PURGED, &stored::LogId::from(*upto))?;
                    self.apply_in_order(&self.meta, std::mem::take(&mut meta))?;
                }
                Change::Committed(committed) => {
                    self.put_meta(&mut meta, COMMITTED, &committed.map(stored::LogId::from))?
                }
                Change::Cluster(id) => self.put_meta(&mut meta, CLUSTER, id)?,
                Change::History(history) => self.put_meta(&mut meta, HISTORY, history)?,
                Change::Attest(attestation) => {
                    self.put_meta(&mut meta, ATTESTATION, attestation)?
                }
                Change::Level(level) => self.raise_format(*level)?,
            }
        }
        self.needs_durable_mark |= changes.iter().any(needs_durable_mark);
        self.append(log)?;
        self.apply_in_order(&self.meta, meta)
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        // The counter is written last, so a store that has this value also has every earlier write.
        self.sequence += 1;
        let mut meta = Writes::new();
        self.put_meta(&mut meta, SEQUENCE, &self.sequence)?;
        self.apply_in_order(&self.meta, meta)?;
        self.db.flush().map_err(|error| self.failed(error))?;
        // The kernel may write the mark to disk at any time, so the store must be durable first.
        let mut marked = self.mark.write(self.sequence, &self.contents.summary());
        if std::mem::take(&mut self.needs_durable_mark) {
            marked = marked.and_then(|()| self.mark.sync());
        }
        // Padding only saves time. If the disk is full, the log may still fit.
        let position = self.db.context.pagecache.log.stable_offset();
        if let Err(error) = self.padding.extend(position.unsigned_abs()) {
            tracing::debug!(%error, "cannot pad the log file");
        }
        marked.map_err(|error| StoreError {
            path: self.dir.join("mark"),
            reason: error.to_string(),
        })
    }

    fn delete_purged(&mut self, most: usize) -> Result<bool, StoreError> {
        let Some(purged) = self.purged else {
            return Ok(false);
        };
        let mut removals = Writes::new();
        while removals.len() < most {
            let first = self.parts.first_entry();
            let Some(first) = first.filter(|first| *first.key() <= purged) else {
                break;
            };
            let (index, parts) = first.remove_entry();
            removals.extend(removals_of(index, parts));
        }
        self.apply(&self.log, removals)?;
        Ok(self.parts.range(..=purged).next().is_some())
    }

    /// If the first write of a batch fails, sled records the error but wakes no waiting thread. Another flush
    /// wakes them.
    fn unblocker(&self) -> Box<dyn Fn() + Send> {
        let db = Arc::downgrade(&self.db);
        Box::new(move || {
            if let Some(db) = db.upgrade().filter(|db| db.context.global_error().is_err()) {
                drop(db.flush());
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Payload, Vote, log_id};

    #[test]
    fn a_long_truncation_is_cut_only_between_entries() {
        let batches = truncation_batches((0..500).map(|index| (index, 3)).collect());
        assert_eq!(
            batches.iter().map(Vec::len).collect::<Vec<_>>(),
            [1_002, 498]
        );
        assert_eq!(batches[0][0].0, record::key(499, 0));
    }

    fn append_durably(store: &mut SledStore, index: u64) {
        let put = Change::Put {
            log_id: log_id(1, index),
            payload: codec::encode_payload(&Payload::Blank).unwrap(),
        };
        store.write(&[Change::Vote(Vote::new(1, 1)), put]).unwrap();
        store.sync().unwrap();
    }

    /// Reopens a log of three entries after `change`, which reaches the disk without a new mark.
    fn reopen_after(change: impl FnOnce(&mut SledStore)) -> Result<Loaded, StartError> {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path(), 1).unwrap();
        (0..3).for_each(|index| append_durably(&mut store, index));
        change(&mut store);
        store.db.flush().unwrap();
        drop(store);
        open(dir.path(), 1).map(|(_, loaded)| loaded)
    }

    #[test]
    fn a_store_that_lost_entries_but_kept_its_counter_is_refused() {
        let error = reopen_after(|store| store.truncate(1).unwrap()).unwrap_err();
        assert!(error.to_string().contains("entries 1 to 2"), "{error}");
    }

    #[test]
    fn a_crash_during_a_truncation_is_not_taken_for_a_loss() {
        let loaded = reopen_after(|store| store.write(&[Change::TruncateFrom(1)]).unwrap());
        assert_eq!(loaded.unwrap().entries.len(), 1);
    }

    #[test]
    fn a_small_append_does_not_grow_the_log_file() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path(), 1).unwrap();
        let lengths = (0..3).map(|index| {
            append_durably(&mut store, index);
            fs::metadata(dir.path().join("store/db")).unwrap().len()
        });
        let lengths: Vec<_> = lengths.collect();
        assert_eq!(lengths, [lengths[0]; 3]);
    }
}
