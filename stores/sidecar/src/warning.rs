//! Warnings that the process around a sidecar adds to its node's problem.

use std::sync::Arc;

use crate::shared::Shared;

/// A warning that `annulus check` shows until this value is dropped. See [`crate::Sidecar::show_warning`].
#[must_use]
pub struct ShownWarning {
    shared: Arc<Shared>,
    message: String,
}

impl ShownWarning {
    pub(crate) fn new(shared: Arc<Shared>, message: &str) -> Self {
        let message = message.to_owned();
        (shared.warnings).send_modify(|all| all.push(message.clone()));
        Self { shared, message }
    }
}

impl std::fmt::Debug for ShownWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ShownWarning").field(&self.message).finish()
    }
}

impl Drop for ShownWarning {
    fn drop(&mut self) {
        self.shared.warnings.send_modify(|all| {
            if let Some(index) = all.iter().position(|message| *message == self.message) {
                all.remove(index);
            }
        });
    }
}
