//! An engine in memory, whose rows can be copied for free.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::engine::{Change, Engine, EngineError, Result, Snapshot, Visitor};

pub type Rows = Arc<BTreeMap<Bytes, Bytes>>;

#[derive(Default)]
pub struct Disk {
    pub rows: Mutex<Rows>,
    /// The rows after the last sync.
    pub synced: Mutex<Rows>,
    /// Makes the reads of a commit fail, which refuses its job.
    pub fails_reads: AtomicBool,
}

impl Engine for Arc<Disk> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        if self.fails_reads.load(Relaxed) {
            return Err(EngineError::NoDescriptors);
        }
        Ok(BTreeMap::get(&self.rows.lock(), key).cloned())
    }

    fn snapshot(&self) -> Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.rows.lock().clone()))
    }

    fn commit(&self, changes: &[Change], sync: bool) -> Result<()> {
        let mut rows = self.rows.lock();
        let changed = Arc::make_mut(&mut rows);
        for (key, value) in changes {
            match value {
                Some(value) => changed.insert(key.clone(), value.clone()),
                None => changed.remove(key),
            };
        }
        if sync {
            *self.synced.lock() = rows.clone();
        }
        Ok(())
    }
}

impl Snapshot for Rows {
    fn range(&self, range: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<()> {
        let bounds = (Bound::Included(range.start), Bound::Excluded(range.end));
        let mut rows = BTreeMap::range::<[u8], _>(self, bounds);
        let _ = rows.try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }
}
