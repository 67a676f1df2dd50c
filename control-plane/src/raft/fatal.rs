//! A one-shot signal that this server has failed permanently and must exit.

use tokio::sync::watch;

/// Raised by a component that has failed permanently, and awaited by [`super::Node::fatal`].
#[derive(Clone, Debug)]
pub(super) struct FatalBell(watch::Sender<Option<String>>);

impl FatalBell {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    /// Raises the signal. Only the first reason is kept, because later failures are usually its
    /// consequences.
    pub(super) fn ring(&self, reason: String) {
        self.0.send_if_modified(|rung| {
            let first = rung.is_none();
            if first {
                tracing::error!(reason, "this server is shutting down");
                *rung = Some(reason);
            }
            first
        });
    }

    pub(super) fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    pub(super) async fn heard(&self) -> String {
        let mut bell = self.0.subscribe();
        // `self` owns the sender, so the channel cannot close during this wait.
        let rung = bell.wait_for(Option::is_some).await;
        rung.ok()
            .and_then(|reason| reason.clone())
            .unwrap_or_default()
    }
}
