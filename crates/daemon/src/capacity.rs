//! Bounds the closures that run or wait. A closure that has begun cannot be canceled, so the others wait here,
//! where a caller that leaves takes its closure along. A move's steps do not pass through here.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout, timeout_at},
};

/// Bounds the memory of waiting calls that have long deadlines.
const MAX_WAITING_CALLS: usize = 4_096;
/// How many closures run while the node makes way for a move, and for how long.
const NARROW_ROOM: usize = 2;
const NARROW_TIME: Duration = Duration::from_secs(3);

/// One running closure's share of the room.
pub struct Room {
    _running: OwnedSemaphorePermit,
    _narrow: Option<OwnedSemaphorePermit>,
}

/// The room for one kind of closure.
pub struct Capacity {
    running: Arc<Semaphore>,
    waiting: Semaphore,
    narrow: Arc<Semaphore>,
    narrow_until: Mutex<Instant>,
}

impl Capacity {
    /// Lets `max_running` closures run at once.
    #[must_use]
    pub fn new(max_running: NonZeroUsize) -> Self {
        let max_running = max_running.get().min(Semaphore::MAX_PERMITS);
        Self {
            running: Arc::new(Semaphore::new(max_running)),
            waiting: Semaphore::new(MAX_WAITING_CALLS),
            narrow: Arc::new(Semaphore::new(NARROW_ROOM)),
            narrow_until: Mutex::new(Instant::now()),
        }
    }

    /// Runs fewer closures for a while, if the room is full. In a storage with one lock, each read of a move waits
    /// for all running closures, and a few keep that storage just as busy.
    pub fn make_way(&self) {
        if self.running.available_permits() == 0 {
            *self.narrow_until.lock() = Instant::now() + NARROW_TIME;
        }
    }

    /// Waits for `locks`, and then for room. With a `limit`, returns `None` after that time, or at once if too many
    /// wait.
    pub async fn enter<T>(
        &self,
        locks: impl Future<Output = T>,
        limit: Option<Duration>,
    ) -> Option<(T, Room)> {
        let turn = async {
            let locks = locks.await;
            let _running = self.running.clone().acquire_owned().await.ok()?;
            let (until, narrow) = (*self.narrow_until.lock(), &self.narrow);
            let _narrow = match Instant::now() < until {
                true => timeout_at(until, narrow.clone().acquire_owned())
                    .await
                    .ok()
                    .and_then(Result::ok),
                false => None,
            };
            Some((locks, Room { _running, _narrow }))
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
