//! A small record on disk that can be replaced atomically with one data sync.
//!
//! ```text
//!   | version 7 | version 7 | version 8 | version 8 |     four regions; versions alternate pairs
//!     pair 1                  pair 0
//! ```
//!
//! Writing a new file, renaming it and syncing the directory costs two journal commits, about 5 to 10 ms,
//! and a handover waits for two or three such updates. Instead, each version overwrites the pair of
//! regions that does not hold the latest one. A crash can then tear only a version that was never
//! reported. Each version is stored twice, so that damage to one copy does not bring back an older
//! version and lose state that was already reported.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use annulus_util::{drop_unwritten, write_atomically};
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 8] = b"annulus2";
/// The header size: magic, version, record length, and a SHA-256 over version, length and record.
const HEADER: usize = 8 + 8 + 4 + 32;
const REGIONS: u64 = 4;
/// The initial size of a region in bytes. It doubles when a record does not fit.
const MIN_REGION_BYTES: u64 = 16 << 10;

/// The open file.
#[derive(Debug)]
pub(super) struct Disk {
    path: PathBuf,
    file: File,
    /// The size of a region. 0 if `path` names another file by now, so that the next record replaces it.
    region: u64,
    version: u64,
}

/// An opened file and its newest intact record.
#[derive(Debug)]
pub(super) struct Found {
    pub disk: Disk,
    pub record: Vec<u8>,
    /// One of the two copies of the newest version is damaged.
    pub one_copy_damaged: bool,
}

impl Disk {
    /// Creates the file with its first record, replacing any existing file.
    pub(super) fn create(path: &Path, record: &[u8]) -> io::Result<Self> {
        Self::write_new_file(path, 1, record)
    }

    /// Opens the file and reads its newest record. Returns `None` if no version is intact.
    pub(super) fn open(path: &Path) -> io::Result<Option<Found>> {
        drop_unwritten(path)?;
        let bytes = fs::read(path)?;
        let region = bytes.len() as u64 / REGIONS;
        if region < MIN_REGION_BYTES || !(bytes.len() as u64).is_multiple_of(REGIONS) {
            return Ok(None);
        }
        let size = usize::try_from(region).unwrap_or(usize::MAX);
        let versions = bytes.chunks_exact(size).filter_map(parse);
        let Some((version, record)) = versions.clone().max_by_key(|(version, _)| *version) else {
            return Ok(None);
        };
        let copies = versions.filter(|(other, _)| *other == version).count();
        let record = record.to_vec();
        let file = OpenOptions::new().write(true).open(path)?;
        let disk = Self {
            path: path.to_owned(),
            file,
            region,
            version,
        };
        Ok(Some(Found {
            disk,
            record,
            one_copy_damaged: copies < 2,
        }))
    }

    /// Replaces the record durably. After an error, the file holds either the old or the new record.
    pub(super) fn replace(&mut self, record: &[u8]) -> io::Result<()> {
        let version = self.version + 1;
        // If this write fails, skip a version, so that the retry uses the same pair and spares the other.
        self.version = version + 1;
        let frame = frame(version, record)?;
        if frame.len() as u64 > self.region {
            let written = Self::write_new_file(&self.path, version, record);
            // The directory's sync can fail after the rename.
            if written.is_err() && !self.is_at_path().unwrap_or(false) {
                self.region = 0;
            }
            *self = written?;
            return Ok(());
        }
        for offset in offsets(version, self.region) {
            self.file.write_all_at(&frame, offset)?;
        }
        // Simulations never lose unsynced writes to real files, and syncing would dominate their run
        // time.
        if !crate::types::simulated::is_simulated() {
            // The retry must not rely on what the kernel remembers about the failed blocks.
            let synced = self.file.sync_data();
            synced.inspect_err(|_| drop(drop_unwritten(&self.path)))?;
        }
        self.version = version;
        Ok(())
    }

    fn is_at_path(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.ino() == self.path.metadata()?.ino())
    }

    /// Atomically writes a new file whose regions are large enough for the record.
    fn write_new_file(path: &Path, version: u64, record: &[u8]) -> io::Result<Self> {
        let frame = frame(version, record)?;
        let mut region = MIN_REGION_BYTES;
        while region < frame.len() as u64 {
            region *= 2;
        }
        let mut bytes = vec![0; usize::try_from(region * REGIONS).map_err(io::Error::other)?];
        for offset in offsets(version, region) {
            let offset = usize::try_from(offset).map_err(io::Error::other)?;
            bytes[offset..offset + frame.len()].copy_from_slice(&frame);
        }
        let file = write_atomically(path, &temporary(path), |file| file.write_all(&bytes))?;
        Ok(Self {
            path: path.to_owned(),
            file,
            region,
            version,
        })
    }
}

/// The path at which a new file is written before it is renamed.
pub(super) fn temporary(path: &Path) -> PathBuf {
    path.with_extension("tmp")
}

/// The file offsets of a version's two copies.
fn offsets(version: u64, region: u64) -> [u64; 2] {
    let pair = version % 2;
    [pair * 2 * region, (pair * 2 + 1) * region]
}

fn frame(version: u64, record: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(record.len()).map_err(io::Error::other)?;
    let mut frame = Vec::with_capacity(HEADER + record.len());
    frame.extend(MAGIC);
    frame.extend(version.to_le_bytes());
    frame.extend(length.to_le_bytes());
    frame.extend(sum(version, record));
    frame.extend(record);
    Ok(frame)
}

fn sum(version: u64, record: &[u8]) -> [u8; 32] {
    let mut sum = Sha256::new();
    sum.update(version.to_le_bytes());
    sum.update((record.len() as u64).to_le_bytes());
    sum.update(record);
    sum.finalize().into()
}

/// Returns a region's version and record, if the checksum matches.
fn parse(region: &[u8]) -> Option<(u64, &[u8])> {
    let rest = region.strip_prefix(MAGIC)?;
    let (version, rest) = rest.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk::<32>()?;
    let version = u64::from_le_bytes(*version);
    let record = rest.get(..usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
    (sum(version, record) == *checksum).then_some((version, record))
}

#[cfg(test)]
mod tests {
    use annulus_test_support::thin_volume::ThinVolume;

    use super::*;

    struct Scratch(tempfile::TempDir);

    impl Scratch {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn path(&self) -> PathBuf {
            self.0.path().join("record")
        }

        fn bytes(&self) -> Vec<u8> {
            fs::read(self.path()).unwrap()
        }

        /// Opens a file with these contents. Returns its record, and whether one copy is damaged.
        fn with(&self, bytes: &[u8]) -> Option<(Vec<u8>, bool)> {
            let path = self.0.path().join("other");
            fs::write(&path, bytes).unwrap();
            let found = Disk::open(&path).unwrap();
            found.map(|found| (found.record, found.one_copy_damaged))
        }
    }

    #[test]
    fn reopening_the_file_returns_the_last_record() {
        let scratch = Scratch::new();
        let mut disk = Disk::create(&scratch.path(), b"0").unwrap();
        for n in 1..10 {
            disk.replace(n.to_string().as_bytes()).unwrap();
            let mut found = Disk::open(&scratch.path()).unwrap().unwrap();
            assert_eq!(
                (found.record, found.one_copy_damaged),
                (n.to_string().into(), false)
            );
            if n % 3 == 0 {
                // Simulate a restart: continue with a reopened file.
                found.disk.replace(b"between").unwrap();
                disk = Disk::open(&scratch.path()).unwrap().unwrap().disk;
            }
        }
    }

    #[test]
    fn a_record_that_does_not_fit_gets_a_larger_file() {
        let scratch = Scratch::new();
        let mut disk = Disk::create(&scratch.path(), b"small").unwrap();
        let small = scratch.bytes().len();
        let large = vec![7; 100_000];
        disk.replace(&large).unwrap();
        assert!(scratch.bytes().len() > small);
        assert_eq!(Disk::open(&scratch.path()).unwrap().unwrap().record, large);
        disk.replace(b"small again").unwrap();
        let found = Disk::open(&scratch.path()).unwrap().unwrap();
        assert_eq!(found.record, b"small again");
    }

    /// Tries every prefix and suffix of the bytes that a write changes.
    #[test]
    fn a_torn_write_leaves_the_old_record_or_the_new_one() {
        let scratch = Scratch::new();
        let mut disk = Disk::create(&scratch.path(), b"first").unwrap();
        disk.replace(b"old").unwrap();
        let before = scratch.bytes();
        disk.replace(b"the new one").unwrap();
        let after = scratch.bytes();
        let differing: Vec<usize> = (0..before.len())
            .filter(|at| before[*at] != after[*at])
            .collect();
        assert!(differing.len() > 40, "two copies with their sums");
        for reached in 0..=differing.len() {
            let (some, rest) = differing.split_at(reached);
            // A disk may persist the start or the end of a write first.
            for written in [some, rest] {
                let mut torn = before.clone();
                written.iter().for_each(|at| torn[*at] = after[*at]);
                let (record, _) = scratch.with(&torn).unwrap();
                assert!(record == b"old" || record == b"the new one", "{record:?}");
            }
        }
        assert_eq!(scratch.with(&after), Some((b"the new one".to_vec(), false)));
    }

    #[test]
    fn the_newest_record_survives_damage_to_one_of_its_two_copies() {
        let scratch = Scratch::new();
        let mut disk = Disk::create(&scratch.path(), b"first").unwrap();
        disk.replace(b"last").unwrap();
        let bytes = scratch.bytes();
        let newest = offsets(2, MIN_REGION_BYTES).map(|offset| usize::try_from(offset).unwrap());
        for at in 0..HEADER + 4 {
            for copy in newest {
                let mut damaged = bytes.clone();
                damaged[copy + at] ^= 1;
                assert_eq!(
                    scratch.with(&damaged),
                    Some((b"last".to_vec(), true)),
                    "{at}"
                );
            }
        }
        assert_eq!(scratch.with(&bytes[..100]), None, "no file of this kind");
        assert_eq!(scratch.with(&vec![0; bytes.len()]), None, "nothing whole");
    }

    /// A retry must not overwrite the pair of regions that holds the last intact record.
    #[test]
    fn retrying_a_failed_write_does_not_overwrite_the_last_record() {
        let scratch = Scratch::new();
        let mut disk = Disk::create(&scratch.path(), b"first").unwrap();
        disk.replace(b"last").unwrap();
        let last = offsets(2, MIN_REGION_BYTES).map(|offset| usize::try_from(offset).unwrap());
        let kept = scratch.bytes();
        let writable = std::mem::replace(&mut disk.file, File::open(scratch.path()).unwrap());
        for _ in 0..3 {
            assert!(
                disk.replace(b"lost").is_err(),
                "the file is open for reading"
            );
        }
        disk.file = writable;
        disk.replace(b"next").unwrap();
        let now = scratch.bytes();
        for at in last {
            assert_eq!(now[at..at + HEADER], kept[at..at + HEADER]);
        }
        assert_eq!(
            Disk::open(&scratch.path()).unwrap().unwrap().record,
            b"next"
        );
    }

    #[test]
    fn a_record_is_not_written_to_a_file_that_a_failed_write_has_replaced() {
        let scratch = Scratch::new();
        let (path, large) = (scratch.path(), vec![7; 100_000]);
        let mut disk = Disk::create(&path, b"first").unwrap();
        // Together, these act as a write that fails after its rename.
        Disk::create(&path, &large).unwrap();
        fs::create_dir(temporary(&path)).unwrap();
        disk.replace(&large).unwrap_err();
        fs::remove_dir(temporary(&path)).unwrap();
        disk.replace(b"small").unwrap();
        assert!(Disk::open(&path).unwrap().unwrap().record == b"small");
    }

    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_record_counts_only_once_its_sync_has_succeeded() {
        let dir = tempfile::tempdir().unwrap();
        let mut volume = ThinVolume::new(dir.path());
        let path = volume.path("record");
        let record = || Disk::open(&path).unwrap().unwrap().record;
        let mut disk = Disk::create(&path, b"first").unwrap();
        volume.discard_zeros("record");
        volume.fill_pool();
        // A process is killed before its sync, and the next one starts.
        disk.file
            .write_all_at(&frame(2, b"lost").unwrap(), 0)
            .unwrap();
        assert_eq!(record(), b"first");
        disk.replace(b"second").unwrap_err();
        volume.free_pool();
        disk.replace(b"second").unwrap();
        drop(disk);
        volume.remount();
        assert_eq!(record(), b"second");
    }
}
