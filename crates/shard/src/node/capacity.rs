//! Bounds the closures that run or wait. A closure that has begun cannot be canceled, so the others wait here,
//! where a caller that leaves takes its closure along. A move's steps do not pass through here.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// Bounds the memory of waiting calls that have long deadlines.
const MAX_WAITING_CALLS: usize = 4_096;

/// The room for one kind of closure.
pub(super) struct Capacity {
    running: Arc<Semaphore>,
    waiting: Semaphore,
}

impl Capacity {
    pub(super) fn new(max_running: NonZeroUsize) -> Self {
        let max_running = max_running.get().min(Semaphore::MAX_PERMITS);
        Self {
            running: Arc::new(Semaphore::new(max_running)),
            waiting: Semaphore::new(MAX_WAITING_CALLS),
        }
    }

    /// Waits for `locks`, and then for room. With a `limit`, returns `None` after that time, or at once if too many
    /// wait.
    pub(super) async fn enter<T>(
        &self,
        locks: impl Future<Output = T>,
        limit: Option<Duration>,
    ) -> Option<(T, OwnedSemaphorePermit)> {
        let turn = async {
            let locks = locks.await;
            Some((locks, self.running.clone().acquire_owned().await.ok()?))
        };
        let Some(limit) = limit else {
            return turn.await;
        };
        let _waiting = self.waiting.try_acquire().ok()?;
        timeout(limit, turn).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures::{FutureExt as _, future::pending};

    use super::*;

    #[tokio::test]
    async fn a_call_is_refused_at_once_if_too_many_wait_but_a_job_is_not() {
        let (capacity, limit) = (Capacity::new(NonZeroUsize::MIN), Some(Duration::MAX));
        let mut waiting = Vec::new();
        for _ in 0..MAX_WAITING_CALLS {
            let mut call = Box::pin(capacity.enter(pending::<()>(), limit));
            assert!(call.as_mut().now_or_never().is_none());
            waiting.push(call);
        }
        assert!(capacity.enter(ready(()), limit).await.is_none());
        assert!(capacity.enter(ready(()), None).await.is_some());
        waiting.pop();
        assert!(capacity.enter(ready(()), limit).await.is_some());
    }
}
