//! Tracks which rows change while a compaction copies the file.

use std::{collections::BTreeSet, ops::Deref};

use redb::{StorageError, Table};

pub(super) type Keys = BTreeSet<Vec<u8>>;

/// The changed keys of the records and of the version index.
pub(super) type Changes = [Keys; 2];

type Rows<'txn> = Table<'txn, &'static [u8], &'static [u8]>;

/// A table wrapper that records each written key while a compaction runs.
pub(super) struct Tracked<'txn> {
    table: Rows<'txn>,
    changed: Option<&'txn mut Keys>,
}

impl<'txn> Tracked<'txn> {
    pub fn new(table: Rows<'txn>, changed: Option<&'txn mut Keys>) -> Self {
        Self { table, changed }
    }

    fn note(&mut self, key: &[u8]) {
        if let Some(changed) = &mut self.changed {
            changed.insert(key.to_vec());
        }
    }

    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.note(key);
        self.table.insert(key, value).map(drop)
    }

    pub fn remove(&mut self, key: &[u8]) -> Result<(), StorageError> {
        self.note(key);
        self.table.remove(key).map(drop)
    }
}

impl<'txn> Deref for Tracked<'txn> {
    type Target = Rows<'txn>;

    fn deref(&self) -> &Rows<'txn> {
        &self.table
    }
}
