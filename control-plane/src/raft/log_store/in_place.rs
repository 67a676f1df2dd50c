//! The log writer for in-memory storage. It uses no thread, and can simulate a slow disk.
//!
//! Writes that await their sync are lost when the server is dropped, as in a real crash.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};

use super::MemoryStorage;
use super::store::{Change, Store};
use super::writer::Done;

pub(in crate::raft) struct InPlace {
    storage: MemoryStorage,
    waiting: Mutex<Waiting>,
    /// The first error, after which the storage is not used again.
    failure: OnceLock<String>,
}

#[derive(Default)]
struct Waiting {
    operations: VecDeque<(Vec<Change>, Done)>,
    /// Whether a task is scheduled to write the queued operations.
    scheduled: bool,
}

impl InPlace {
    pub(super) fn on(storage: MemoryStorage) -> Self {
        Self {
            storage,
            waiting: Mutex::default(),
            failure: OnceLock::new(),
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    pub(super) fn send(self: &Arc<Self>, changes: Vec<Change>, done: Done) {
        let takes = self.storage.sync_takes();
        let mut waiting = self.waiting();
        waiting.operations.push_back((changes, done));
        if waiting.scheduled {
            return;
        }
        if takes.is_zero() {
            drop(waiting);
            self.write_queued();
            return;
        }
        waiting.scheduled = true;
        let writer = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(takes).await;
            if let Some(writer) = writer.upgrade() {
                writer.waiting().scheduled = false;
                writer.write_queued();
            }
        });
    }

    /// Writes all queued operations, as if they shared one sync.
    fn write_queued(&self) {
        let operations = std::mem::take(&mut self.waiting().operations);
        let mut storage = self.storage.clone();
        for (changes, done) in operations {
            if self.failure.get().is_none()
                && let Err(error) = storage.write(&changes).and_then(|()| storage.sync())
            {
                self.failure.get_or_init(|| error.to_string());
            }
            done.complete(self.failure.get().map(String::as_str).map_or(Ok(()), Err));
        }
    }
}
