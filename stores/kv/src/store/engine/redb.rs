//! The redb engine: one table in one file. It implements only the required methods.

use std::{ops::Range, path::Path};

use bytes::Bytes;
use redb::{
    Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition,
};

use super::{Change, Engine, EngineError, Result, Snapshot, Visitor};

const ROWS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("rows");

pub(super) fn open(dir: &Path, memory_bytes: u64) -> Result<Box<dyn Engine>> {
    let mut database = Database::builder()
        .set_cache_size(usize::try_from(memory_bytes).unwrap_or(usize::MAX))
        .create(dir.join("rows.redb"))
        .map_err(error)?;
    // Reads check no page, and damage in the tree would hide keys. If this undoes the last commit, the
    // store's commit counter notices.
    database.check_integrity().map_err(error)?;
    Ok(Box::new(Redb::new(database)?))
}

pub(crate) struct Redb(Database);

impl Redb {
    /// Opens or creates the engine on a simulated disk.
    pub fn on(disk: impl StorageBackend) -> Result<Self> {
        let opened = Database::builder().create_with_backend(disk);
        Self::new(opened.map_err(error)?)
    }

    fn new(database: Database) -> Result<Self> {
        let engine = Self(database);
        // Creates the table, which a read transaction cannot do.
        engine.commit(&[], true)?;
        Ok(engine)
    }

    fn rows(&self) -> Result<Rows> {
        let txn = self.0.begin_read().map_err(error)?;
        Ok(Rows(txn.open_table(ROWS).map_err(error)?))
    }
}

impl Engine for Redb {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.rows()?.get(key)
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.rows()?))
    }

    fn commit(&self, changes: &[Change], sync: bool) -> Result<()> {
        let mut txn = self.0.begin_write().map_err(error)?;
        if !sync {
            txn.set_durability(Durability::None).map_err(error)?;
        }
        let mut rows = txn.open_table(ROWS).map_err(error)?;
        for (key, value) in changes {
            let changed = match value {
                Some(value) => rows.insert(&key[..], &value[..]),
                None => rows.remove(&key[..]),
            };
            changed.map_err(error)?;
        }
        drop(rows);
        txn.commit().map_err(error)
    }
}

/// The table keeps its read transaction open.
struct Rows(ReadOnlyTable<&'static [u8], &'static [u8]>);

impl Snapshot for Rows {
    fn range(&self, range: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<()> {
        for row in self.0.range(range).map_err(error)? {
            let (key, value) = row.map_err(error)?;
            if visit(key.value(), value.value()).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.0.get(key).map_err(error)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }
}

fn error(error: impl Into<redb::Error>) -> EngineError {
    match error.into() {
        redb::Error::Io(error) => error.into(),
        redb::Error::Corrupted(reason) => EngineError::Damaged(reason),
        redb::Error::PreviousIo => EngineError::Stopped,
        other => EngineError::Other(other.into()),
    }
}
