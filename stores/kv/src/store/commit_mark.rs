//! The `commits` file, which detects an engine that has lost its last commits. An engine cannot tell a
//! damaged journal from one that a power loss has cut short.
//!
//! The number is written after each synced commit, and is never synced itself. So it may be behind the
//! engine, but never ahead.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use super::rows::{self, SUMMARY_KEY, Summary, seal, unseal};
use crate::engine::{EngineError, Inspection, Result};

pub(super) const FILE: &str = "commits";

/// The number in `dir`, or 0 if the file is missing or damaged.
pub(super) fn read(dir: &Path) -> u64 {
    let mut row = [0; 12];
    let body = File::open(dir.join(FILE)).and_then(|file| file.read_exact_at(&mut row, 0));
    let body = body.ok().and_then(|()| unseal(&[], &row)?.try_into().ok());
    body.map_or(0, u64::from_be_bytes)
}

/// Fails if the engine, whose last commits are in `file`, has fewer than are `marked`.
pub(super) fn check_count(marked: u64, commits: u64, file: &Path) -> Result<()> {
    match marked.saturating_sub(commits) {
        0 => Ok(()),
        lost => Err(damaged(
            file,
            &format!(
                "its last {lost} commits are missing or invalid (deleting the file `{FILE}` gives them up)"
            ),
        )),
    }
}

/// Checks that a closed engine has every commit up to the `marked` one, in order, and a valid catalog.
pub(super) fn check_history(marked: u64, found: &Inspection) -> Result<()> {
    let mut last = None;
    for (at, (file, row)) in found.first_row.iter().enumerate() {
        let summary = Summary::parse(row).ok_or_else(|| damaged(file, "a commit is invalid"))?;
        let commits = summary.commits;
        // The tables have any number of commits. A commit is repeated after a failed write.
        let before = last.unwrap_or(if at == 0 && file.is_dir() { commits } else { 0 });
        if commits != before && commits != before + 1 {
            let reason = format!(
                "commit {commits} follows commit {before}, so it or an earlier journal is damaged or missing"
            );
            return Err(damaged(file, &reason));
        }
        last = Some(commits);
    }
    let mut areas = found.rows.iter().filter(|(key, _)| *key != SUMMARY_KEY);
    if !areas.all(|(key, row)| rows::parse_area(key, row).is_some()) {
        return Err(EngineError::Damaged(
            "the catalog of replicas is invalid".into(),
        ));
    }
    let commits = last.ok_or_else(|| damaged(&found.journal, "all its commits are missing"))?;
    check_count(marked, commits, &found.journal)
}

fn damaged(file: &Path, reason: &str) -> EngineError {
    EngineError::Damaged(format!("{}: {reason}", file.display()))
}

pub(super) struct CommitMark(File);

impl CommitMark {
    pub fn open(dir: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(false);
        options.open(dir.join(FILE)).map(Self)
    }

    /// A failure only leaves the number behind.
    pub fn write(&self, commits: u64) {
        drop(
            self.0
                .write_all_at(&seal(&[], &[&commits.to_be_bytes()]), 0),
        );
    }
}
