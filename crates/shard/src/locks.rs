//! Fair locks by key, which exist only while they are held or awaited.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Each key's lock, and how many [`Locked`] hold or await it.
type Table<K> = Arc<Mutex<HashMap<K, (Arc<tokio::sync::Mutex<()>>, usize)>>>;

pub(crate) struct Locks<K>(Table<K>);

/// Holds its keys until it is dropped, on any thread.
pub(crate) struct Locked<K: Eq + Hash> {
    table: Table<K>,
    keys: Vec<K>,
    guards: Vec<OwnedMutexGuard<()>>,
}

impl<K> Default for Locks<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + Ord + Hash> Locks<K> {
    /// `keys` must be distinct and ascending, which rules out a deadlock.
    pub(crate) async fn lock(&self, keys: &[K]) -> Locked<K> {
        debug_assert!(keys.is_sorted_by(|left, right| left < right));
        let mut locked = Locked {
            table: Arc::clone(&self.0),
            keys: Vec::with_capacity(keys.len()),
            guards: Vec::with_capacity(keys.len()),
        };
        for key in keys {
            let mutex = {
                let mut table = self.0.lock();
                let (mutex, users) = table.entry(key.clone()).or_default();
                *users += 1;
                Arc::clone(mutex)
            };
            locked.keys.push(key.clone());
            locked.guards.push(mutex.lock_owned().await);
        }
        locked
    }
}

impl<K: Eq + Hash> Drop for Locked<K> {
    fn drop(&mut self) {
        self.guards.clear();
        let mut table = self.table.lock();
        for key in &self.keys {
            if let Some((_, users)) = table.get_mut(key) {
                *users -= 1;
                if *users == 0 {
                    table.remove(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_canceled_wait_releases_its_keys_and_leaves_no_entry() {
        let locks = Locks::default();
        let second = locks.lock(&[2]).await;
        assert!(locks.lock(&[1, 2]).now_or_never().is_none());
        assert!(locks.lock(&[1]).now_or_never().is_some());
        drop(second);
        assert!(locks.0.lock().is_empty());
    }
}
