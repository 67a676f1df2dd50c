//! The owner's lock of each tag that is in use.

use std::{
    collections::HashMap,
    sync::{Arc, Weak, atomic::AtomicBool},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::commit::Written;

type Table = Mutex<HashMap<Bytes, Weak<Entry>>>;

#[derive(Default)]
pub(crate) struct Locks(Arc<Table>);

/// Exists while a transaction holds or awaits the lock, or a head is on its way to the local disk or awaits its spill.
pub(super) struct Entry {
    pub tag: Bytes,
    latest: Arc<tokio::sync::Mutex<Option<Written>>>,
    /// Whether a task waits to spill the head's deletes.
    pub awaits_spill: AtomicBool,
    table: Arc<Table>,
}

/// A tag's lock.
pub(super) struct Locked {
    /// The last head that this node has written, which the store may not show yet.
    pub latest: OwnedMutexGuard<Option<Written>>,
    pub entry: Arc<Entry>,
}

impl Locks {
    /// Waits for the tag's lock, in the order of arrival.
    pub(super) async fn lock(&self, tag: &Bytes) -> Locked {
        self.entry(tag).lock().await
    }

    pub(super) fn is_in_use(&self, tag: &[u8]) -> bool {
        self.0.lock().contains_key(tag)
    }

    fn entry(&self, tag: &Bytes) -> Arc<Entry> {
        let mut table = self.0.lock();
        if let Some(entry) = table.get(tag).and_then(Weak::upgrade) {
            return entry;
        }
        let entry = Arc::new(Entry {
            // The tag may share the buffer of a large request.
            tag: Bytes::copy_from_slice(tag),
            latest: Arc::default(),
            awaits_spill: AtomicBool::new(false),
            table: self.0.clone(),
        });
        table.insert(entry.tag.clone(), Arc::downgrade(&entry));
        entry
    }
}

impl Entry {
    pub async fn lock(self: Arc<Self>) -> Locked {
        let latest = self.latest.clone().lock_owned().await;
        Locked {
            latest,
            entry: self,
        }
    }
}

impl Locked {
    /// Whether other transactions wait for the lock.
    pub fn is_wanted(&self) -> bool {
        // The entry and this guard have one reference each.
        Arc::strong_count(&self.entry.latest) > 2
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        // The tag may have a new entry already.
        if table
            .get(&self.tag)
            .is_some_and(|entry| entry.strong_count() == 0)
        {
            table.remove(&self.tag);
        }
    }
}
