//! A service's request to be drained, and the answer to it.

use std::{sync::Arc, time::Duration};

use annulus_agent::EpochGuard;
use tokio::time::timeout;

use crate::{protocol::Drained, shared::Shared};

/// A service that has not fetched its answer by then has stopped.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// What the lease hook and [`StopRequests`] tell each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stop {
    /// Why every request is refused. The default is to wait, since a request may precede its handler.
    refusal: Option<&'static str>,
    /// The instance of the service that is stopping.
    pub instance: Option<String>,
    answer: Option<Result<(), String>>,
    is_delivered: bool,
}

impl Stop {
    pub(crate) fn answer(&self) -> Option<Drained> {
        let error = match self.refusal {
            Some(reason) => Some(reason.to_owned()),
            None => self.answer.clone()?.err(),
        };
        let instance = self.instance.clone()?;
        Some(Drained { instance, error })
    }

    /// Takes the response to a lease call that carried `answered`. Returns whether anything changed.
    pub(crate) fn note(&mut self, stopping: Option<String>, answered: bool) -> bool {
        let before = self.clone();
        self.is_delivered |= answered;
        if self.instance != stopping {
            (self.instance, self.answer, self.is_delivered) = (stopping, None, false);
        }
        *self != before
    }
}

/// The requests that a service on an exclusive ring makes with its middleware's shutdown call.
#[derive(Debug)]
pub struct StopRequests(Arc<Shared>);

impl StopRequests {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self(shared)
    }

    /// Tells every stopping service that the node will not be drained, so that it need not wait.
    pub fn refuse(self, reason: &'static str) {
        self.0.stop.send_modify(|stop| stop.refusal = Some(reason));
    }

    /// Whether the ring is exclusive, so that the service can make requests. False until the first view arrives.
    #[must_use]
    pub fn are_possible(&self) -> bool {
        self.0.guard.get().is_some_and(EpochGuard::is_exclusive)
    }

    /// Whether the service's last process has made a request, answered or not.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.stop.borrow().instance.is_some()
    }

    /// Waits for a request that has no answer yet. Drain the node, and then call [`Self::answer`].
    pub async fn asked(&self) {
        self.until(|stop| stop.instance.is_some() && stop.answer.is_none())
            .await;
    }

    /// Tells a stopping service that the node has left the ring, or why it cannot. Waits up to 1 s for it to
    /// fetch that.
    pub async fn answer(&self, drained: Result<(), String>) {
        (self.0.stop).send_modify(|stop| stop.answer = Some(drained));
        let delivered = self.until(|stop| stop.is_delivered || stop.instance.is_none());
        drop(timeout(DELIVERY_TIMEOUT, delivered).await);
    }

    /// Waits until a process that is not stopping has replaced the service.
    pub async fn withdrawn(&self) {
        self.until(|stop| stop.instance.is_none()).await;
    }

    async fn until(&self, holds: impl FnMut(&Stop) -> bool) {
        drop(self.0.stop.subscribe().wait_for(holds).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_precedes_its_handler_is_not_refused() {
        let shared = Arc::new(Shared::default());
        (shared.stop).send_if_modified(|stop| stop.note(Some("a".to_owned()), false));
        assert!(shared.stop.borrow().answer().is_none());
        StopRequests::new(shared.clone()).refuse("no");
        let answer = shared.stop.borrow().answer();
        assert_eq!(
            answer.and_then(|answer| answer.error).as_deref(),
            Some("no")
        );
    }
}
