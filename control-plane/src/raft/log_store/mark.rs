//! A write counter kept outside sled, to detect a store that opens cleanly but has lost recent writes.
//!
//! Each group of writes increments a counter inside the store. Once the group is durable, the counter is
//! written to this file, and only then are the writes acknowledged. The store's counter is therefore never
//! below the file's, unless the store was truncated, damaged or restored from an old copy.
//!
//! The file makes no write more durable, so appends do not wait for its sync, which a background thread
//! performs. The file has two slots, and only one of them ever has unsynced writes. A power failure can
//! therefore corrupt only that one.
//!
//! ```text
//!   slot   magic 8 | counter 8 | crc 4 | length 2 | summary, as JSON | crc 4
//! ```
//!
//! Versions before 0.3.0 read and write only the first three fields. The second CRC-32 covers the counter and the
//! [`Summary`], so a summary that they leave behind is ignored.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::contents::Summary;

const MAGIC: [u8; 8] = *b"annmark1";
/// The distance between the two slots, so that each has its own sector even on disks with 4 KiB sectors.
const SLOT: u64 = 4_096;
const LENGTH: usize = 8 + 8 + 4;
/// The time from a write to its background sync. It leaves the sync 20 ms to finish within 100 ms.
pub(super) const SYNC_DELAY: Duration = Duration::from_millis(80);

/// An open mark file that is not written yet.
pub(super) struct Stored {
    file: File,
    /// The slot that holds `counter`.
    slot: u64,
    /// The highest intact counter.
    pub(super) counter: u64,
    /// What the store held at `counter`, unless that is damaged or was never written.
    pub(super) summary: Option<Summary>,
}

/// Writes the mark file. Dropping it syncs the file.
pub(super) struct Mark {
    shared: Arc<Shared>,
    background: Option<JoinHandle<()>>,
}

struct Shared {
    file: File,
    state: Mutex<State>,
    /// Notified when the file becomes dirty or the mark is dropped.
    changed: Condvar,
    /// Held during a sync. Of two concurrent syncs, the kernel may report a failure to only one.
    syncing: Mutex<()>,
}

struct State {
    /// The slot that receives writes. The other one is durable.
    slot: u64,
    written: u64,
    synced: u64,
    /// The error of a failed sync. It is permanent, because the kernel may have dropped the dirty page.
    failure: Option<String>,
    closing: bool,
}

/// Creates and syncs the file. The caller must sync the directory.
pub(super) fn create(path: &Path) -> io::Result<()> {
    let file = File::create(path)?;
    file.set_len(2 * SLOT)?;
    write_slot(&file, 0, 0, &Summary::default())?;
    write_slot(&file, 1, 0, &Summary::default())?;
    file.sync_all()
}

/// Opens the file and reads its counter.
pub(super) fn open(path: &Path) -> io::Result<Stored> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let slots = [0, 1].map(|slot| read_slot(&file, slot).map(|counter| (counter, slot)));
    let (counter, slot) = slots.into_iter().flatten().max().ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "both copies of the write marker are corrupt",
        )
    })?;
    Ok(Stored {
        summary: read_summary(&file, slot, counter),
        file,
        slot,
        counter,
    })
}

impl Mark {
    /// Starts the thread that syncs the file `delay` after a write.
    pub(super) fn start(stored: Stored, delay: Duration) -> io::Result<Self> {
        // A killed server may have left its newest slot unsynced.
        stored.file.sync_data()?;
        let shared = Arc::new(Shared {
            file: stored.file,
            state: Mutex::new(State {
                slot: 1 - stored.slot,
                written: stored.counter,
                synced: stored.counter,
                failure: None,
                closing: false,
            }),
            changed: Condvar::new(),
            syncing: Mutex::new(()),
        });
        let syncer = Arc::clone(&shared);
        let background = thread::Builder::new()
            .name("annulus-mark".into())
            .spawn(move || {
                if let Err(error) = syncer.sync_until_closed(delay) {
                    tracing::error!(%error, "cannot sync the file `mark` in the data directory");
                }
            })?;
        Ok(Self {
            shared,
            background: Some(background),
        })
    }

    /// Writes a higher counter without waiting for a sync. Fails if an earlier sync has failed.
    pub(super) fn write(&self, counter: u64, summary: &Summary) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.check()?;
        write_slot(&self.shared.file, state.slot, counter, summary)?;
        if !state.is_dirty() {
            self.shared.changed.notify_one();
        }
        state.written = counter;
        Ok(())
    }

    /// Makes the last written counter durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.shared.sync(File::sync_data)
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        self.shared.state.lock().closing = true;
        self.shared.changed.notify_one();
        if let Some(background) = self.background.take() {
            // The thread logs its own errors.
            drop(background.join());
        }
    }
}

impl State {
    fn is_dirty(&self) -> bool {
        self.written != self.synced
    }

    fn check(&self) -> io::Result<()> {
        match &self.failure {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok(()),
        }
    }
}

impl Shared {
    fn sync_until_closed(&self, delay: Duration) -> io::Result<()> {
        loop {
            let is_idle = |state: &mut State| !state.is_dirty() && !state.closing;
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, is_idle);
            self.changed
                .wait_while_for(&mut state, |state| !state.closing, delay);
            let closing = state.closing;
            drop(state);
            self.sync(File::sync_data)?;
            if closing {
                return Ok(());
            }
        }
    }

    /// Runs `sync_file` if the file is dirty. Writes continue meanwhile.
    fn sync(&self, sync_file: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let _syncing = self.syncing.lock();
        let covered = {
            let state = self.state.lock();
            state.check()?;
            if !state.is_dirty() {
                return Ok(());
            }
            state.written
        };
        let result = sync_file(&self.file);
        let mut state = self.state.lock();
        match &result {
            Ok(()) => {
                state.synced = covered;
                // A write during the sync may not be durable, so its slot must stay in use.
                if !state.is_dirty() {
                    state.slot = 1 - state.slot;
                }
            }
            Err(error) => state.failure = Some(error.to_string()),
        }
        result
    }
}

fn encode_counter(counter: u64) -> [u8; LENGTH] {
    let mut bytes = [0; LENGTH];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..16].copy_from_slice(&counter.to_be_bytes());
    let crc = crc32fast::hash(&bytes[..16]);
    bytes[16..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn summary_crc(counter: u64, json: &[u8]) -> [u8; 4] {
    crc32fast::hash(&[&counter.to_be_bytes(), json].concat()).to_be_bytes()
}

fn write_slot(file: &File, slot: u64, counter: u64, summary: &Summary) -> io::Result<()> {
    let json = serde_json::to_vec(summary)?;
    let length = u16::try_from(json.len()).map_err(io::Error::other)?;
    let (head, crc) = (encode_counter(counter), summary_crc(counter, &json));
    let bytes = [&head[..], &length.to_be_bytes(), &json, &crc].concat();
    file.write_all_at(&bytes, slot * SLOT)
}

fn read_summary(file: &File, slot: u64, counter: u64) -> Option<Summary> {
    let mut bytes = [0; SLOT as usize];
    file.read_exact_at(&mut bytes, slot * SLOT).ok()?;
    let (length, rest) = bytes[LENGTH..].split_first_chunk()?;
    let (json, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
    let is_intact = rest.starts_with(&summary_crc(counter, json));
    serde_json::from_slice(json).ok().filter(|_| is_intact)
}

fn read_slot(file: &File, slot: u64) -> Option<u64> {
    let mut bytes = [0; LENGTH];
    file.read_exact_at(&mut bytes, slot * SLOT).ok()?;
    let whole = bytes[..8] == MAGIC && crc32fast::hash(&bytes[..16]).to_be_bytes() == bytes[16..];
    let number: [u8; 8] = bytes[8..16].try_into().ok()?;
    whole.then(|| u64::from_be_bytes(number))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tempfile::NamedTempFile;

    use super::*;

    const NEVER: Duration = Duration::from_secs(3_600);

    fn started(delay: Duration) -> (NamedTempFile, Mark) {
        let file = NamedTempFile::new().unwrap();
        create(file.path()).unwrap();
        let mark = Mark::start(open(file.path()).unwrap(), delay).unwrap();
        (file, mark)
    }

    fn slots(mark: &Mark) -> [u64; 2] {
        [0, 1].map(|slot| read_slot(&mark.shared.file, slot).unwrap())
    }

    fn tear(file: &NamedTempFile, slot: u64) {
        let file = file.as_file();
        file.write_all_at(&[0xff; 10], slot * SLOT).unwrap();
    }

    #[test]
    fn write_counter_is_read_from_the_newest_intact_copy() {
        let (file, mark) = started(NEVER);
        assert_eq!(open(file.path()).unwrap().counter, 0);
        mark.write(7, &Summary::default()).unwrap();
        mark.sync().unwrap();
        mark.write(8, &Summary::default()).unwrap();
        assert_eq!(open(file.path()).unwrap().counter, 8);
        tear(&file, 1);
        assert_eq!(open(file.path()).unwrap().counter, 7);
        tear(&file, 0);
        assert!(open(file.path()).is_err());
    }

    #[test]
    fn a_summary_is_ignored_once_an_older_release_has_replaced_its_counter() {
        let (file, mark) = started(NEVER);
        mark.write(1, &Summary::default()).unwrap();
        assert_eq!(open(file.path()).unwrap().summary, Some(Summary::default()));
        file.as_file().write_all_at(&encode_counter(2), 0).unwrap();
        let stored = open(file.path()).unwrap();
        assert_eq!((stored.counter, stored.summary), (2, None));
    }

    #[test]
    fn writes_go_to_one_slot_until_it_is_synced() {
        let (_file, mark) = started(NEVER);
        mark.write(1, &Summary::default()).unwrap();
        mark.write(2, &Summary::default()).unwrap();
        assert_eq!(slots(&mark), [2, 0]);
        mark.sync().unwrap();
        mark.sync().unwrap();
        mark.write(3, &Summary::default()).unwrap();
        mark.write(4, &Summary::default()).unwrap();
        assert_eq!(slots(&mark), [2, 4]);
    }

    #[test]
    fn a_write_during_a_sync_does_not_wait_and_keeps_its_slot_in_use() {
        let (_file, mark) = started(NEVER);
        mark.write(1, &Summary::default()).unwrap();
        mark.shared
            .sync(|_| mark.write(2, &Summary::default()))
            .unwrap();
        mark.write(3, &Summary::default()).unwrap();
        assert_eq!(slots(&mark), [3, 0]);
    }

    #[test]
    fn after_a_restart_the_only_intact_slot_is_not_overwritten() {
        for torn in [0, 1] {
            let file = NamedTempFile::new().unwrap();
            create(file.path()).unwrap();
            tear(&file, torn);
            let mark = Mark::start(open(file.path()).unwrap(), NEVER).unwrap();
            mark.write(1, &Summary::default()).unwrap();
            assert_eq!(read_slot(file.as_file(), torn), Some(1));
            assert_eq!(read_slot(file.as_file(), 1 - torn), Some(0));
        }
    }

    #[test]
    fn every_write_is_synced_in_the_background() {
        let (_file, mark) = started(Duration::from_millis(1));
        let deadline = Instant::now() + Duration::from_secs(60);
        for counter in 1..=3 {
            mark.write(counter, &Summary::default()).unwrap();
            while mark.shared.state.lock().synced != counter {
                assert!(Instant::now() < deadline, "{counter} was not synced");
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    #[test]
    fn closing_syncs_the_last_write_without_the_delay() {
        let (_file, mark) = started(NEVER);
        mark.write(1, &Summary::default()).unwrap();
        let shared = Arc::clone(&mark.shared);
        drop(mark);
        assert_eq!(shared.state.lock().synced, 1);
    }

    #[test]
    fn a_failed_sync_fails_every_later_write_and_sync() {
        let (_file, mark) = started(NEVER);
        mark.write(1, &Summary::default()).unwrap();
        let failed = mark.shared.sync(|_| Err(io::Error::other("disk failure")));
        failed.unwrap_err();
        mark.write(2, &Summary::default()).unwrap_err();
        mark.sync().unwrap_err();
    }
}
