//! Replaces a damaged table file with its readable rows. Otherwise every merge that includes it would fail.

use std::{
    ops::{Bound, Range},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use fjall::SeqNo;
use lsm_tree::{InternalValue, Table, UserKey, table::filter::standard_bloom::Builder};
use parking_lot::Mutex;

use super::{read_error, replacement::Draft};
use crate::engine::{EngineError, Result, successor};

/// One in this many keys is looked up, which reads every part of the table's filter.
const FILTER_SAMPLE: usize = 256;

/// Where a read last met damage. Both ends are included.
#[derive(Clone, Default)]
pub(super) struct Reports(Arc<Mutex<Option<Range<Bytes>>>>);

impl Reports {
    /// Passes on the result of a read of `keys`.
    pub fn note<T>(&self, keys: Range<&[u8]>, result: Result<T>) -> Result<T> {
        if let Err(EngineError::Damaged(_)) = result {
            *self.0.lock() = Some(keys.start.to_vec().into()..keys.end.to_vec().into());
        }
        result
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_none()
    }

    pub fn take(&self) -> Option<Range<Bytes>> {
        self.0.lock().take()
    }
}

/// A finished copy of a damaged table.
pub(super) struct Salvage {
    /// The keys that the copy may lack.
    pub lost: Range<Bytes>,
    pub file: PathBuf,
    pub draft: Draft,
}

impl Salvage {
    /// Copies the rows before the table's first damaged block, and those after its last.
    pub fn of(table: &Table, dir: &Path) -> Result<Self> {
        let keys = &table.metadata.key_range;
        let mut lost = Bytes::new()..Bytes::new();
        let draft = Draft::write(table, dir, |write| {
            let (mut last, mut rows) = (None, table.iter());
            loop {
                let Some(row) = rows.next() else {
                    return Ok(());
                };
                let Some(row) = readable(row)? else { break };
                last = Some(row.key.user_key.clone());
                write(row)?;
            }
            if last.is_none() {
                // A table cannot be empty. No row has this key.
                write(InternalValue::new_tombstone(
                    successor(keys.min()).to_vec(),
                    0,
                ))?;
            }
            let first = last.unwrap_or_else(|| keys.min().clone());
            // Newer versions of this key may be in the damaged block, so it is left out too.
            let resume = lowest_readable(table)?.max(first.clone());
            if resume < *keys.max() {
                for row in table.range((Bound::Excluded(resume.clone()), Bound::Unbounded)) {
                    write(row.map_err(read_error)?)?;
                }
            }
            lost = first.to_vec().into()..successor(&resume);
            Ok(())
        })?;
        let file = table.path.to_path_buf();
        Ok(Self { lost, file, draft })
    }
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
    match result.map_err(read_error) {
        Err(EngineError::Damaged(_)) => Ok(None),
        other => other.map(Some),
    }
}
