//! Returns disk space by rewriting the file under traffic.
//!
//! redb reuses free pages but shrinks its file only from the end, and its own compaction excludes
//! all readers and writers. So a thread copies the rows to a new file, piece by piece, and copies
//! again those that change meanwhile. Writes wait only for the last changes and the rename.
//!
//! The rename is the commit point. A crash before it leaves a partial file that the next start deletes.

use std::{
    fs, io,
    ops::Bound,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    TableDefinition, WriteTransaction,
};
use tracing::{info, warn};

use super::{
    FILE, OpenFile, Shared, StoreFault,
    backend::{Backend, LiveOn},
    builder,
    changes::{Changes, Keys},
    tables::{AREAS, META, RECORDS, VERSIONS},
};

#[cfg(test)]
mod tests;

pub(super) const PARTIAL_FILE: &str = "kv.redb.compacting";

/// The tables that are copied incrementally, in the same order as in [`Changes`].
const TABLES: [TableDefinition<&[u8], &[u8]>; 2] = [RECORDS, VERSIONS];
const CHECK_EVERY: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// A file is rewritten when it takes this many times the space that it needs, plus [`SLACK_BYTES`].
/// A B-tree that is written in random order needs up to twice the space of a packed one.
const MAX_GROWTH: f64 = 2.5;
const SLACK_BYTES: u64 = 4 << 20;
/// The overhead in bytes of one record and of one replica in a compacted file, beyond keys and values.
const RECORD_OVERHEAD: u64 = 80;
const AREA_OVERHEAD: u64 = 110;
/// The number of bytes copied per transaction.
const PIECE_BYTES: usize = 4 << 20;
/// Compaction pauses writes for its final step once a pass has copied at most this many changed rows.
const LAST_CHANGES: usize = 2_000;
const MAX_PASSES: usize = 50;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Engine(redb::Error),
    #[error("writes change rows faster than they can be copied")]
    Outrun,
    #[error("the store is closing or has failed")]
    Stopped,
}

impl<E: Into<redb::Error>> From<E> for Error {
    fn from(error: E) -> Self {
        Self::Engine(error.into())
    }
}

/// The compaction thread, which ends when this is dropped.
pub(super) struct Compactor(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Compactor {
    pub fn start(shared: Arc<Shared>, dir: PathBuf) -> io::Result<Self> {
        let (running, stop) = mpsc::channel();
        let thread = std::thread::Builder::new().name("kv-compactor".to_owned());
        let thread = thread.spawn(move || run(&shared, &dir, &stop))?;
        Ok(Self(Some((running, thread))))
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            drop(thread.join());
        }
    }
}

/// The blocks that the file occupies, in bytes. Its length may include a hole at the end.
pub(super) fn disk_bytes(dir: &Path) -> u64 {
    fs::metadata(dir.join(FILE)).map_or(0, |file| file.blocks() * 512)
}

/// Sleeps for `time`. Returns false if the store closed first.
fn sleep(stop: &Receiver<()>, time: Duration) -> bool {
    stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
}

fn run(shared: &Shared, dir: &Path, stop: &Receiver<()>) {
    // The factor by which the last compacted file exceeded its estimated size. It corrects later
    // estimates, so that a low one cannot cause endless compactions.
    let mut correction = 1.0_f64;
    // Old files are closed on this thread, because freeing their blocks would stall the last reader.
    let mut replaced: Vec<Arc<OpenFile>> = Vec::new();
    let (mut pause, mut was_receiving) = (CHECK_EVERY, false);
    while sleep(stop, std::mem::replace(&mut pause, CHECK_EVERY)) {
        replaced.retain(|file| Arc::strong_count(file) > 1 || Arc::strong_count(&file.readers) > 1);
        // A rewrite would compete with a transfer and with the switch or cutover that ends it.
        let is_receiving = shared.catalog().has_staging();
        if std::mem::replace(&mut was_receiving, is_receiving) || is_receiving {
            continue;
        }
        let (used, Some(packed)) = (disk_bytes(dir), packed_bytes(shared)) else {
            continue;
        };
        let needed = packed as f64 * correction;
        if used.saturating_sub(SLACK_BYTES) as f64 <= needed * MAX_GROWTH {
            continue;
        }
        if (shared.space()).is_some_and(|space| (space.free_bytes as f64) < 2.0 * needed) {
            warn!(
                used,
                needed = needed as u64,
                "too little free disk space to compact the data file"
            );
            pause = RETRY_AFTER;
            continue;
        }
        // After each chunk, sleep as long as copying it took. That leaves half of the disk's time to
        // requests.
        match compact(shared, dir, &mut |took| sleep(stop, took)) {
            Ok((old, paused)) => {
                replaced.push(old);
                let now = disk_bytes(dir);
                let packed = packed_bytes(shared).unwrap_or(packed);
                correction = (now as f64 / (packed + SLACK_BYTES) as f64).max(1.0);
                info!(
                    before = used,
                    after = now,
                    ?paused,
                    "compacted the data file"
                );
            }
            Err(Error::Stopped) => return,
            Err(error) => {
                warn!(%error, "cannot compact the data file, retrying later");
                pause = RETRY_AFTER;
            }
        }
    }
}

/// An estimate of the file's size after a rewrite. `None` while replicas are being deleted.
fn packed_bytes(shared: &Shared) -> Option<u64> {
    let (payload, areas) = shared.catalog().footprint()?;
    let txn = shared.file().database.begin_read().ok()?;
    let records = txn.open_table(RECORDS).ok()?.len().ok()?;
    Some(payload + records * RECORD_OVERHEAD + areas * AREA_OVERHEAD)
}

/// Replaces the file with a compacted copy. After each chunk, `rest` is called with the time that the
/// chunk took, and returns whether to continue. Returns the old file, and how long writes were paused.
pub(super) fn compact(
    shared: &Shared,
    dir: &Path,
    rest: &mut dyn FnMut(Duration) -> bool,
) -> Result<(Arc<OpenFile>, Duration), Error> {
    *shared.lock_writes() = Some(Changes::default());
    let partial = dir.join(PARTIAL_FILE);
    let disk = LiveOn::default();
    let new = rewrite(shared, &partial, &disk, rest);
    let result = new.and_then(|new| replace(shared, dir, new, &disk));
    *shared.lock_writes() = None;
    if result.is_err() {
        drop(fs::remove_file(partial));
    }
    result
}

/// Takes the keys changed so far, with a read transaction that includes those changes.
fn take_changes(shared: &Shared) -> Result<(Changes, ReadTransaction), Error> {
    let changes = shared.lock_writes().replace(Changes::default());
    Ok((
        changes.unwrap_or_default(),
        shared.file().database.begin_read()?,
    ))
}

fn rewrite(
    shared: &Shared,
    path: &Path,
    disk: &LiveOn,
    rest: &mut dyn FnMut(Duration) -> bool,
) -> Result<Database, Error> {
    let mut file = fs::File::options();
    let file = file
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    let new = builder().create_with_backend(Backend::new(file, disk.clone())?)?;
    for (at, table) in TABLES.into_iter().enumerate() {
        let mut copied = None;
        loop {
            let started = Instant::now();
            let (mut changes, from) = take_changes(shared)?;
            // Rows that are yet to be copied will be read from a later snapshot.
            changes[at].retain(|key| Some(key) <= copied.as_ref());
            changes[at + 1..].fill(Keys::new());
            let to = new.begin_write()?;
            copy_changes(&from, &to, &changes)?;
            copied = copy_piece(&from, &to, table, copied.as_deref())?;
            drop(from);
            to.commit()?;
            if !rest(started.elapsed()) {
                return Err(Error::Stopped);
            }
            if copied.is_none() {
                break;
            }
        }
    }
    for _ in 0..MAX_PASSES {
        let (changes, from) = take_changes(shared)?;
        let to = new.begin_write()?;
        copy_changes(&from, &to, &changes)?;
        to.commit()?;
        if changes.iter().map(Keys::len).sum::<usize>() <= LAST_CHANGES {
            return Ok(new);
        }
    }
    Err(Error::Outrun)
}

/// Copies the rows that follow `after`. Returns the last key copied, or `None` at the table's end.
fn copy_piece(
    from: &ReadTransaction,
    to: &WriteTransaction,
    table: TableDefinition<&[u8], &[u8]>,
    after: Option<&[u8]>,
) -> Result<Option<Vec<u8>>, Error> {
    let (from, mut to) = (from.open_table(table)?, to.open_table(table)?);
    let mut bytes = 0;
    for row in from.range::<&[u8]>((
        after.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    ))? {
        let (key, value) = row?;
        to.insert(key.value(), value.value())?;
        bytes += key.value().len() + value.value().len();
        if bytes >= PIECE_BYTES {
            return Ok(Some(key.value().to_vec()));
        }
    }
    Ok(None)
}

fn copy_changes(
    from: &ReadTransaction,
    to: &WriteTransaction,
    changes: &Changes,
) -> Result<(), Error> {
    for (table, keys) in TABLES.into_iter().zip(changes) {
        let (from, mut to) = (from.open_table(table)?, to.open_table(table)?);
        for key in keys {
            match from.get(key.as_slice())? {
                Some(value) => to.insert(key.as_slice(), value.value())?,
                None => to.remove(key.as_slice())?,
            };
        }
    }
    Ok(())
}

fn copy_table<K: redb::Key + 'static, V: redb::Value + 'static>(
    from: &ReadTransaction,
    to: &WriteTransaction,
    table: TableDefinition<K, V>,
) -> Result<(), Error> {
    let mut to = to.open_table(table)?;
    for row in from.open_table(table)?.iter()? {
        let (key, value) = row?;
        to.insert(key.value(), value.value())?;
    }
    Ok(())
}

/// Stops writes, completes `new` and puts it in the old file's place.
fn replace(
    shared: &Shared,
    dir: &Path,
    new: Database,
    new_disk: &LiveOn,
) -> Result<(Arc<OpenFile>, Duration), Error> {
    let mut writes = shared.lock_writes();
    let started = Instant::now();
    if shared.broken.get().is_some() {
        return Err(Error::Stopped);
    }
    let (from, to) = (shared.file().database.begin_read()?, new.begin_write()?);
    copy_changes(&from, &to, &writes.take().unwrap_or_default())?;
    copy_table(&from, &to, AREAS)?;
    copy_table(&from, &to, META)?;
    to.commit()?;
    fs::rename(dir.join(PARTIAL_FILE), dir.join(FILE))?;
    if let Some(disk) = shared.disk.get() {
        new_disk.get_or_init(|| disk.clone());
    }
    let old = shared.replace_file(new);
    // If the rename is not durable, a crash could lose later writes to the new file, so fail the store.
    if let Err(error) = annulus_util::sync_directory(dir) {
        shared.fail_with(StoreFault::engine("replace the data file", &error));
    }
    shared.compactions.inc();
    Ok((old, started.elapsed()))
}
