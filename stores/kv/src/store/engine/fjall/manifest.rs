//! Recovers from an interrupted rewrite of the manifest, which is the list of a keyspace's tables.
//!
//! lsm-tree writes version N to the file `vN`, and then names it in `current`. If a sync fails after that,
//! the tree stays at N - 1, and its next change overwrites `vN` in place. That change cannot be prevented,
//! because a flush may already be waiting for the lock of the merge that fails, or the reverse.
//!
//! Until a change succeeds, the engine keeps the manifest, tables and journals of version N - 1. So an
//! opening that finds `vN` invalid returns to that version.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use tracing::warn;
use xxhash_rust::xxh3::xxh3_128;

use super::inspect::read;
use crate::engine::{EngineError, Result};

/// A switch to a new manifest that may not have finished.
pub(super) struct Switch {
    /// The manifest that `current` names.
    pub newest: PathBuf,
    /// The contents of the manifest before it.
    pub previous: Vec<u8>,
    previous_version: u64,
    pointer: PathBuf,
}

impl Switch {
    /// Finds one if `current` names the newest manifest, and the one before it is still there.
    pub fn find(keyspace: &Path) -> Result<Option<Self>> {
        let pointer = keyspace.join("current");
        let version = read(&pointer)?
            .first_chunk()
            .copied()
            .map(u64::from_le_bytes);
        let Some(version) = version.filter(|id| (1..u64::MAX).contains(id)) else {
            return Ok(None);
        };
        let [previous, newest, next] =
            [version - 1, version, version + 1].map(|id| keyspace.join(format!("v{id}")));
        if !newest.exists() || next.exists() {
            return Ok(None);
        }
        match read(&previous) {
            Ok(previous) => Ok(Some(Self {
                newest,
                previous,
                previous_version: version - 1,
                pointer,
            })),
            Err(EngineError::Damaged(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes the previous manifest the current one. lsm-tree then deletes the newest as an orphan.
    pub fn roll_back(self) -> Result<()> {
        let (version, checksum) = (self.previous_version, xxh3_128(&self.previous));
        let named = [&version.to_le_bytes()[..], &checksum.to_le_bytes()].concat();
        // A write within one sector is atomic, and works on a full disk.
        let file = File::options().write(true).open(&self.pointer)?;
        file.write_all_at(&named, 0)?;
        file.sync_data()?;
        warn!(path = %self.newest.display(), "the newest manifest is invalid, using the previous one; check the disk");
        Ok(())
    }
}
