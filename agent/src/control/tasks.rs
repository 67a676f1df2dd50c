//! Runs the agent's background tasks and records the first one that panics or fails.

use std::panic::AssertUnwindSafe;

use futures::{FutureExt, future::BoxFuture};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

#[derive(Debug, Default)]
pub(crate) struct Tasks {
    tracker: TaskTracker,
    failure: watch::Sender<Option<String>>,
}

impl Tasks {
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(name, task.boxed());
    }

    /// As [`Self::spawn`], for a task that fails the agent by returning a reason.
    pub(crate) fn spawn_fallible(
        &self,
        name: &'static str,
        task: impl Future<Output = Option<String>> + Send + 'static,
    ) {
        let failure = self.failure.clone();
        self.spawn(name, async move {
            if let Some(reason) = task.await {
                tracing::error!("{reason}");
                failure.send_modify(|first| _ = first.get_or_insert(reason));
            }
        });
    }

    /// Not generic, so that tokio's task machinery is compiled once instead of once per task.
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let failure = self.failure.clone();
        self.tracker.spawn(async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err() {
                // Recorded before logging, which may be what panicked.
                failure.send_modify(|first| {
                    first.get_or_insert_with(|| format!("the agent's {name} task panicked"));
                });
                tracing::error!(task = name, "agent task panicked; restart this node");
            }
        });
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    pub(crate) fn failed(&self) -> impl Future<Output = String> + Send + use<> {
        let mut failure = self.failure.subscribe();
        async move {
            let first = failure
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|first| first.clone());
            match first {
                Some(reason) => reason,
                None => std::future::pending().await,
            }
        }
    }

    pub(crate) async fn wait(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_panic_is_reported_as_a_failure_and_a_clean_exit_is_not() {
        let tasks = Tasks::default();
        tasks.spawn("throttle", async {});
        tasks.wait().await;
        assert_eq!(tasks.failure(), None);
        tasks.spawn("repair", async { panic!("on purpose") });
        assert_eq!(tasks.failed().await, "the agent's repair task panicked");
    }
}
