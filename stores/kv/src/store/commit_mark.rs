//! The `commits` file, which detects an engine that has lost its last commits. An engine cannot tell a
//! damaged journal from one that a power loss has cut short.
//!
//! The number is written after each synced commit, and is never synced itself. So it may be behind the
//! engine, but never ahead.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use super::rows::{seal, unseal};

pub(super) const FILE: &str = "commits";

pub(super) struct CommitMark(File);

impl CommitMark {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        options.open(dir.join(FILE)).map(Self)
    }

    /// 0 if the file is empty or damaged.
    pub fn read(&self) -> u64 {
        let mut row = [0; 12];
        let body = self.0.read_exact_at(&mut row, 0).ok();
        let body = body.and_then(|()| unseal(&[], &row)?.try_into().ok());
        body.map_or(0, u64::from_be_bytes)
    }

    /// A failure only leaves the number behind.
    pub fn write(&self, commits: u64) {
        drop(
            self.0
                .write_all_at(&seal(&[], &[&commits.to_be_bytes()]), 0),
        );
    }
}
