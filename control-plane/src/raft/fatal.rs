//! A one-shot signal that this server has failed permanently and must exit.

use tokio::sync::watch;

/// Raised by a component that has failed permanently, and awaited by [`super::Node::fatal`].
#[derive(Clone, Debug)]
pub(super) struct FatalSignal(watch::Sender<Option<String>>);

impl FatalSignal {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    /// Raises the signal. Only the first reason is kept, because later failures are usually its
    /// consequences.
    pub(super) fn raise(&self, reason: String) {
        self.0.send_if_modified(|raised| {
            let first = raised.is_none();
            if first {
                tracing::error!(reason, "this server is shutting down");
                *raised = Some(reason);
            }
            first
        });
    }

    pub(super) fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    pub(super) async fn wait(&self) -> String {
        let mut receiver = self.0.subscribe();
        // `self` owns the sender, so the channel cannot close during this wait.
        let raised = receiver.wait_for(Option::is_some).await;
        raised
            .ok()
            .and_then(|reason| reason.clone())
            .unwrap_or_default()
    }
}
