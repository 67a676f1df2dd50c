//! Opens a journal whose last batches were torn by a power loss.
//!
//! fjall drops a batch whose end is missing, but refuses to open if a sector in its middle is. The store's
//! commit counter notices if a batch that was cut off here had been acknowledged.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use fjall::Database;
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::error;
use crate::engine::Result;

/// The tag that begins a batch, and the length of that marker.
const START: (u8, usize) = (1, 13);
/// The tag of an item, and the length of its header.
const ITEM: (u8, usize) = (2, 21);
const END: u8 = 3;
/// The last bytes of a batch, after the checksum of its items.
const TRAILER: &[u8] = b"FJL\x03";

/// Calls `open`. If it rejects the journal, moves everything from the first invalid batch on to a file of
/// its own, and calls it again.
pub(super) fn recover(dir: &Path, open: impl Fn() -> fjall::Result<Database>) -> Result<Database> {
    let opened = open();
    let (Err(fjall::Error::JournalRecovery(_)), Some(path)) = (&opened, newest(dir)?) else {
        return opened.map_err(error);
    };
    let whole = fs::read(&path)?;
    let mut rest = &whole[..];
    while let Some(next) = skip_batch(rest) {
        rest = next;
    }
    if let Some(last) = rest.iter().rposition(|byte| *byte != 0) {
        let (saved, valid) = (path.with_extension("cut"), whole.len() - rest.len());
        fs::write(&saved, &rest[..=last])?;
        File::options()
            .write(true)
            .open(&path)?
            .set_len(valid as u64)?;
        warn!(saved = %saved.display(), bytes = last + 1, "cut off the invalid end of the journal");
    }
    drop(whole);
    open().map_err(error)
}

/// The bytes after the first batch, if that is valid.
fn skip_batch(bytes: &[u8]) -> Option<&[u8]> {
    let items = bytes.get(START.1..).filter(|_| bytes[0] == START.0)?;
    let count = u32::from_le_bytes(*bytes[1..].first_chunk()?);
    let mut length = 0;
    for _ in 0..count {
        let header = items.get(length..length + ITEM.1)?;
        let key = u16::from_le_bytes(*header[11..].first_chunk()?);
        let value = u32::from_le_bytes(*header[17..].first_chunk()?);
        length += (header[0] == ITEM.0).then_some(ITEM.1 + usize::from(key) + value as usize)?;
    }
    let (items, end) = items.split_at_checked(length)?;
    let end = end.strip_prefix(&[END])?;
    end.strip_prefix(&xxh3_64(items).to_le_bytes())?
        .strip_prefix(TRAILER)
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
