//! Opens a journal whose last batches were torn by a power loss.
//!
//! fjall drops a batch whose end is missing, but refuses to open if a sector in its middle is. The store's
//! commit counter notices if a batch that was cut off here had been acknowledged.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use fjall::Database;
use tracing::warn;

use super::error;
use crate::engine::Result;

/// The last bytes of every batch.
const BATCH_END: &[u8] = b"FJL\x03";
/// How many batches may have been waiting for the same sync.
const MAX_TORN_BATCHES: usize = 8;

/// Calls `open`, and again with fewer batches while it rejects the journal. If that does not help, the
/// journal is left as it was.
pub(super) fn recover(dir: &Path, open: impl Fn() -> fjall::Result<Database>) -> Result<Database> {
    let is_rejected = |opened: &_| matches!(opened, Err(fjall::Error::JournalRecovery(_)));
    let mut opened = open();
    if is_rejected(&opened)
        && let Some(path) = newest(dir)?
    {
        let (whole, file) = (fs::read(&path)?, File::options().write(true).open(&path)?);
        let mut length = whole.len();
        for _ in 0..MAX_TORN_BATCHES {
            let mut windows = whole[..length].windows(BATCH_END.len());
            let Some(end) = windows.rposition(|bytes| bytes == BATCH_END) else {
                break;
            };
            length = end;
            file.set_len(length as u64)?;
            opened = open();
            if !is_rejected(&opened) {
                warn!(path = %path.display(), "dropped the torn end of the journal");
                return opened.map_err(error);
            }
        }
        file.write_all_at(&whole[length..], length as u64)?;
    }
    opened.map_err(error)
}

fn newest(dir: &Path) -> Result<Option<PathBuf>> {
    let mut newest = None;
    for entry in dir.read_dir()? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok());
        newest = newest.max(number.map(|number| (number, path)));
    }
    Ok(newest.map(|(_, path)| path))
}
