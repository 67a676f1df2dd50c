//! What the running copies last said about themselves.

use std::collections::BTreeMap;

use annulus_mover::{Task, Token};
use parking_lot::{Mutex, MutexGuard};

#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<BTreeMap<Token, String>>);

/// Forgets a task's progress when it is dropped.
pub(super) struct Running<'a>(&'a Progress, Token);

impl Progress {
    pub fn start(&self, task: &Task) -> Running<'_> {
        Running(self, task.token)
    }

    pub fn set(&self, task: &Task, text: String) {
        self.texts().insert(task.token, text);
    }

    pub fn get(&self, task: &Task) -> Option<String> {
        self.texts().get(&task.token).cloned()
    }

    fn texts(&self) -> MutexGuard<'_, BTreeMap<Token, String>> {
        self.0.lock()
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.texts().remove(&self.1);
    }
}
