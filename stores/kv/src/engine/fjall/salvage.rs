//! Replaces a damaged table file with its readable rows. Otherwise every compaction that includes it would
//! fail.
//!
//! The copy is written beside the live files, and takes the table's place when the engine next opens.

use std::{
    fs,
    ops::{Bound, Range},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use annulus_util::sync_directory;
use bytes::Bytes;
use fjall::SeqNo;
use lsm_tree::{
    InternalValue, Table, UserKey, ValueType,
    table::{Writer, filter::standard_bloom::Builder},
};

use super::{BLOCK_BYTES, error};
use crate::{
    engine::{EngineError, Result, successor},
    lock,
};

/// A copy whose loss the store has not recorded yet.
const DRAFT: &str = "salvaging";
/// The prefix of an accepted copy. The table's path follows, with dots for slashes.
const ACCEPTED: &str = "salvaged.";
/// One in this many keys is looked up, which reads every part of the table's filter.
const FILTER_SAMPLE: usize = 256;

/// Where a read last met damage. Both ends are included.
#[derive(Clone, Default)]
pub(super) struct Reports(Arc<Mutex<Option<Range<Bytes>>>>);

impl Reports {
    /// Passes on the result of a read of `keys`.
    pub fn note<T>(&self, keys: Range<&[u8]>, result: Result<T>) -> Result<T> {
        if let Err(EngineError::Damaged(_)) = result {
            *lock(&self.0) = Some(keys.start.to_vec().into()..keys.end.to_vec().into());
        }
        result
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_none()
    }

    pub fn take(&self) -> Option<Range<Bytes>> {
        lock(&self.0).take()
    }
}

/// A finished copy of a damaged table.
pub(super) struct Salvage {
    /// The keys that the copy may lack.
    pub lost: Range<Bytes>,
    table: PathBuf,
}

impl Salvage {
    /// Copies the rows before the table's first damaged block, and those after its last.
    pub fn of(table: &Table, dir: &Path) -> Result<Self> {
        let draft = dir.join(DRAFT);
        drop(fs::remove_file(&draft));
        let mut writer = Writer::new(draft, table.id(), 0)
            .map_err(error)?
            .use_partitioned_filter()
            .use_partitioned_index()
            .use_data_block_size(BLOCK_BYTES);
        let keys = &table.metadata.key_range;
        let (mut last, mut is_whole) = (None, true);
        for row in table.iter() {
            let Some(row) = readable(row)? else {
                is_whole = false;
                break;
            };
            last = Some(row.key.user_key.clone());
            writer.write(row).map_err(error)?;
        }
        let mut lost = Bytes::new()..Bytes::new();
        if !is_whole {
            if last.is_none() {
                // A table cannot be empty. No row has this key.
                let (key, kind) = (successor(keys.min()).to_vec(), ValueType::Tombstone);
                let placeholder = InternalValue::from_components(key, [], 0, kind);
                writer.write(placeholder).map_err(error)?;
            }
            let first = last.unwrap_or_else(|| keys.min().clone());
            // Newer versions of this key may be in the damaged block, so it is left out too.
            let resume = lowest_readable(table)?.max(first.clone());
            if resume < *keys.max() {
                for row in table.range((Bound::Excluded(resume.clone()), Bound::Unbounded)) {
                    writer.write(row.map_err(error)?).map_err(error)?;
                }
            }
            lost = first.to_vec().into()..successor(&resume);
        }
        writer.finish().map_err(error)?;
        let table = table.path.to_path_buf();
        Ok(Self { lost, table })
    }

    /// Makes the next [`install`] use the copy.
    pub fn accept(self, dir: &Path) -> Result<()> {
        // The path ends in `keyspaces/N/tables/N`.
        let parts = Vec::from_iter(self.table.iter().map(|part| part.to_string_lossy()));
        let name = parts[parts.len().saturating_sub(4)..].join(".");
        fs::rename(dir.join(DRAFT), dir.join(format!("{ACCEPTED}{name}")))?;
        Ok(sync_directory(dir)?)
    }
}

/// Moves accepted copies into place. The engine must be closed.
pub(super) fn install(dir: &Path) -> Result<()> {
    drop(fs::remove_file(dir.join(DRAFT)));
    for entry in dir.read_dir()? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_string_lossy().strip_prefix(ACCEPTED) {
            // If the table was dropped meanwhile, fjall deletes the file as an orphan.
            let table = dir.join(name.replace('.', "/"));
            fs::rename(entry.path(), &table)?;
            sync_directory(table.parent().unwrap_or(dir))?;
            sync_directory(dir)?;
        }
    }
    Ok(())
}

/// Reads the table's blocks, its index and its filter.
pub(super) fn is_damaged(table: &Table) -> Result<bool> {
    // This scan bypasses the cache, like a compaction.
    let Some(rows) = readable(table.scan())? else {
        return Ok(true);
    };
    for row in rows {
        if readable(row)?.is_none() {
            return Ok(true);
        }
    }
    for (number, row) in table.iter().enumerate() {
        let Some(row) = readable(row)? else {
            return Ok(true);
        };
        let key = &row.key.user_key;
        if (number % FILTER_SAMPLE == 0 || key == table.metadata.key_range.max())
            && readable(table.get(key, SeqNo::MAX, Builder::get_hash(key)))?.is_none()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The key at which a scan from the end meets damage.
fn lowest_readable(table: &Table) -> Result<UserKey> {
    let mut lowest = table.metadata.key_range.max().clone();
    for row in table.iter().rev() {
        match readable(row)? {
            Some(row) => lowest = row.key.user_key,
            None => break,
        }
    }
    Ok(lowest)
}

/// `None` for damage. Other errors must not make rows count as lost.
fn readable<T>(result: lsm_tree::Result<T>) -> Result<Option<T>> {
    match result.map_err(error) {
        Err(EngineError::Damaged(_)) => Ok(None),
        other => other.map(Some),
    }
}
