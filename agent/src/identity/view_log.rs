//! The last view on disk, from which a restored control plane can recover the ring, and from which the
//! node can resume without a leader.
//!
//! The file holds a full view followed by the views received since, most of them deltas. Each record
//! is `length, SHA-256, protobuf`. Reading stops at the first damaged record.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use annulus_proto::v1;
use annulus_util::{drop_unwritten, write_atomically};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use sha2::{Digest, Sha256};

/// The file is rewritten at this many records, which bounds the replay at startup.
const MAX_RECORDS: usize = 128;
/// It is also rewritten when the appended records exceed the first by this many bytes.
const SLACK: usize = 256 << 10;

/// The control stream stages views without blocking, and epoch adoption syncs them.
#[derive(Debug)]
pub(crate) struct ViewLog {
    path: PathBuf,
    staged: Mutex<Staged>,
    file: Mutex<Option<File>>,
}

#[derive(Debug, Default)]
struct Staged {
    /// What the file should contain.
    records: Vec<Bytes>,
    /// How many of `records` were already written to the file.
    written: usize,
    manifest: Bytes,
}

impl ViewLog {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            path: dir.join("view"),
            staged: Mutex::default(),
            file: Mutex::default(),
        }
    }

    /// The intact records on the disk, oldest first.
    pub(crate) fn read(&self) -> io::Result<Vec<v1::View>> {
        drop_unwritten(&self.path)?;
        let bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            other => other?,
        };
        let mut rest = &bytes[..];
        Ok(std::iter::from_fn(|| decode(&mut rest)).collect())
    }

    /// Makes the next staged view replace the file, so that it may repeat the last epoch.
    pub(crate) fn start_over(&self) {
        *self.staged.lock() = Staged::default();
    }

    /// Queues `received`, or its `full` form if the file is due for a rewrite.
    pub(crate) fn stage(
        &self,
        received: &v1::View,
        manifest: &Bytes,
        full: impl FnOnce() -> v1::View,
    ) {
        let mut staged = self.staged.lock();
        let appends = staged.records.split_first().is_some_and(|(first, rest)| {
            rest.len() + 1 < MAX_RECORDS
                && rest.iter().map(Bytes::len).sum::<usize>() < first.len() + SLACK
        });
        let mut view = if appends {
            received.clone()
        } else {
            *staged = Staged::default();
            full()
        };
        view.manifest = (*manifest != staged.manifest).then(|| manifest.clone());
        staged.manifest = manifest.clone();
        staged.records.push(encode(&view));
    }

    /// Makes every staged view durable. After a failure, the next call rewrites the file.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut open = self.file.lock();
        let mut staged = self.staged.lock();
        let from = if open.is_some() { staged.written } else { 0 };
        let bytes = staged.records[from..].concat();
        staged.written = staged.records.len();
        drop(staged);
        if bytes.is_empty() {
            return Ok(());
        }
        *open = Some(match open.take().filter(|_| from > 0) {
            Some(mut file) => {
                file.write_all(&bytes)?;
                file.sync_data()?;
                file
            }
            None => write_atomically(&self.path, &self.path.with_extension("tmp"), |file| {
                file.write_all(&bytes)
            })?,
        });
        Ok(())
    }
}

fn encode(view: &v1::View) -> Bytes {
    let body = view.encode_to_vec();
    [
        &(body.len() as u64).to_le_bytes()[..],
        &Sha256::digest(&body)[..],
        &body[..],
    ]
    .concat()
    .into()
}

fn decode(bytes: &mut &[u8]) -> Option<v1::View> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk::<32>()?;
    let (body, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
    *bytes = rest;
    (Sha256::digest(body)[..] == sum[..]).then(|| v1::View::decode(body).ok())?
}

#[cfg(test)]
mod tests {
    use annulus_test_support::thin_volume::ThinVolume;

    use super::*;

    fn stage(log: &ViewLog, number: u64) {
        let view = v1::View {
            reigns: vec![number],
            ..v1::View::default()
        };
        log.stage(&view, &Bytes::from_static(b"manifest"), || view.clone());
    }

    fn numbers(log: &ViewLog) -> Vec<u64> {
        log.read()
            .unwrap()
            .iter()
            .map(|view| view.reigns[0])
            .collect()
    }

    #[test]
    fn a_torn_or_damaged_append_leaves_the_earlier_views() {
        let dir = tempfile::tempdir().unwrap();
        let log = ViewLog::new(dir.path());
        let [before, after] = [1, 2].map(|number| {
            stage(&log, number);
            log.sync().unwrap();
            fs::read(&log.path).unwrap()
        });
        assert_eq!(numbers(&log), [1, 2]);
        for at in before.len()..after.len() {
            let mut damaged = after.clone();
            damaged[at] ^= 1;
            for bytes in [&after[..at], &damaged[..]] {
                fs::write(&log.path, bytes).unwrap();
                assert_eq!(numbers(&log), [1]);
            }
        }
    }

    #[test]
    fn a_full_view_log_is_replaced_by_a_file_with_only_the_new_views() {
        let dir = tempfile::tempdir().unwrap();
        let log = ViewLog::new(dir.path());
        let limit = MAX_RECORDS as u64;
        for range in [0..limit, limit..limit + 2] {
            range.clone().for_each(|number| stage(&log, number));
            log.sync().unwrap();
            assert_eq!(numbers(&log), Vec::from_iter(range));
            let views = log.read().unwrap();
            assert!(views[0].manifest.is_some() && views[1].manifest.is_none());
        }
    }

    #[test]
    fn a_failed_sync_loses_no_view() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let log = ViewLog::new(&missing);
        stage(&log, 1);
        log.sync().unwrap_err();
        fs::create_dir(missing).unwrap();
        stage(&log, 2);
        log.sync().unwrap();
        assert_eq!(numbers(&log), [1, 2]);
    }

    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_restart_does_not_resume_from_a_view_whose_sync_failed() {
        let dir = tempfile::tempdir().unwrap();
        let mut volume = ThinVolume::new(dir.path());
        let log = ViewLog::new(&volume.path(""));
        stage(&log, 1);
        log.sync().unwrap();
        volume.fill_pool();
        let large = v1::View {
            reigns: vec![2; 20_000],
            ..v1::View::default()
        };
        log.stage(&large, &Bytes::new(), || large.clone());
        log.sync().unwrap_err();
        let restarted = ViewLog::new(&volume.path(""));
        assert_eq!(numbers(&restarted), [1]);
        volume.free_pool();
        log.sync().unwrap();
        drop(log);
        volume.remount();
        assert_eq!(numbers(&restarted), [1, 2]);
    }
}
