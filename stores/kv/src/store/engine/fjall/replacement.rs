//! Copies of tables that take the tables' places when the engine next opens. lsm-tree cannot replace one
//! chosen table while it is open.

use std::{
    fs,
    path::{Path, PathBuf},
};

use annulus_util::sync_directory;
use lsm_tree::{InternalValue, Table, TableId, table::Writer};

use super::{BLOCK_BYTES, TABLES, error};
use crate::engine::Result;

/// The prefix of a copy that must not be used yet. The table's ID follows.
const DRAFT: &str = "salvaging";
/// The prefix of an accepted copy. The table's path follows, with dots for slashes.
pub(super) const ACCEPTED: &str = "salvaged.";

/// A copy of some of a table's rows. Its file is deleted unless it is accepted.
pub(super) struct Draft {
    pub table: TableId,
    dir: PathBuf,
}

impl Draft {
    /// `fill` must write at least one row, in the table's order.
    pub fn write(
        table: &Table,
        dir: &Path,
        fill: impl FnOnce(&mut dyn FnMut(InternalValue) -> Result<()>) -> Result<()>,
    ) -> Result<Self> {
        let draft = Self {
            table: table.id(),
            dir: dir.to_owned(),
        };
        let mut writer = Writer::new(draft.path(), table.id(), 0)
            .map_err(error)?
            .use_partitioned_filter()
            .use_partitioned_index()
            .use_data_block_size(BLOCK_BYTES);
        fill(&mut |row| writer.write(row).map_err(error))?;
        writer.finish().map_err(error)?;
        Ok(draft)
    }

    fn path(&self) -> PathBuf {
        self.dir.join(format!("{DRAFT}.{}", self.table))
    }

    /// Makes the next [`install`] use the copy.
    pub fn accept(self) -> Result<()> {
        Ok(fs::rename(self.path(), accepted(&self.dir, self.table))?)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        drop(fs::remove_file(self.path()));
    }
}

/// Where the accepted copy of a table is, if there is one.
pub(super) fn accepted(dir: &Path, table: TableId) -> PathBuf {
    dir.join(format!("{ACCEPTED}{}.{table}", TABLES.replace('/', ".")))
}

/// The table that the accepted copy at `path` replaces.
pub(super) fn replaced_by(path: &Path) -> Option<TableId> {
    let table = path.extension()?.to_str()?.parse().ok()?;
    (accepted(path.parent()?, table) == path).then_some(table)
}

/// Moves accepted copies into place, and deletes the others. The engine must be closed.
pub(super) fn install(dir: &Path) -> Result<()> {
    let mut has_moved = false;
    for entry in dir.read_dir()? {
        let entry = entry?;
        if let Some(table) = replaced_by(&entry.path()) {
            // If the table was dropped meanwhile, fjall deletes the file as an orphan.
            fs::rename(entry.path(), dir.join(TABLES).join(table.to_string()))?;
            has_moved = true;
        } else if entry.path().file_stem().is_some_and(|stem| stem == DRAFT) {
            drop(fs::remove_file(entry.path()));
        }
    }
    if has_moved {
        sync_directory(&dir.join(TABLES))?;
        sync_directory(dir)?;
    }
    Ok(())
}
