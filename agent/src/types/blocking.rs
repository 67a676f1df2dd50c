//! Runs blocking calls on a bounded number of tokio's blocking threads.
//!
//! tokio starts a thread for every call that finds none idle, up to 512, and each thread keeps its own
//! heap. A stalled store would also occupy them all, and stop the process's other file and DNS calls.
//!
//! The threads take calls from a queue. A semaphore could deadlock instead, because it also grants
//! permits to futures that their task has stopped polling.

use std::{
    any::TypeId,
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::simulated;

/// The call returned no result.
#[derive(Debug, thiserror::Error)]
#[error("the call panicked, see standard error")]
pub struct Panicked;

/// One queue for each kind of call, which is the type of its closure. A call waits only for calls from the
/// same place in the code, so a scan or a stalled write never delays another kind.
pub struct Pool {
    threads_per_kind: usize,
    queues: Mutex<BTreeMap<TypeId, Arc<Queue>>>,
}

impl Pool {
    /// Creates a pool for use on one runtime. It holds no thread while it is idle.
    #[must_use]
    pub fn new(threads_per_kind: usize) -> Self {
        Self {
            threads_per_kind,
            queues: Mutex::default(),
        }
    }

    /// Runs `call`, which must not wait for a later call of its kind. Dropping the future cancels the call
    /// unless it has started.
    ///
    /// # Errors
    /// If `call` panics.
    pub async fn run<T, F>(&self, call: F) -> Result<T, Panicked>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        if simulated::is_simulated() {
            return simulated::blocking(call).await.map_err(|_| Panicked);
        }
        let (sender, result) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(call())));
        let _ticket = self.submit(TypeId::of::<F>(), job);
        result.await.map_err(|_| Panicked)
    }

    fn submit(&self, kind: TypeId, job: Job) -> Ticket {
        let queue = self.queues.lock().entry(kind).or_default().clone();
        let id = {
            let mut state = queue.lock();
            let id = state.next_id;
            state.next_id += 1;
            state.waiting.insert(id, job);
            id
        };
        add_worker(&queue, self.threads_per_kind);
        Ticket { queue, id }
    }
}

type Job = Box<dyn FnOnce() + Send>;
type Queue = Mutex<State>;

#[derive(Default)]
struct State {
    waiting: BTreeMap<u64, Job>,
    next_id: u64,
    workers: usize,
    /// Workers start one after another, so that a burst of short calls ends before many have started.
    is_worker_starting: bool,
}

/// Removes its job from the queue when dropped, so that retries do not pile up behind a stalled store.
struct Ticket {
    queue: Arc<Queue>,
    id: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // The job's destructor runs after the lock is released.
        let _job = self.queue.lock().waiting.remove(&self.id);
    }
}

/// Starts a worker if a job needs one and `limit` allows it.
fn add_worker(queue: &Arc<Queue>, limit: usize) {
    let mut state = queue.lock();
    if state.waiting.is_empty() || state.is_worker_starting || state.workers >= limit {
        return;
    }
    state.workers += 1;
    state.is_worker_starting = true;
    drop(state);
    let queue = queue.clone();
    tokio::task::spawn_blocking(move || work(&queue, limit));
}

fn work(queue: &Arc<Queue>, limit: usize) {
    let mut state = queue.lock();
    state.is_worker_starting = false;
    while let Some((_, job)) = state.waiting.pop_first() {
        drop(state);
        add_worker(queue, limit);
        // A panic closes the job's result channel, which informs its caller.
        drop(catch_unwind(AssertUnwindSafe(job)));
        state = queue.lock();
    }
    state.workers -= 1;
}

#[cfg(test)]
mod tests {
    use std::{sync::Barrier, time::Duration};

    use futures::{
        FutureExt as _,
        future::{BoxFuture, try_join_all},
    };

    use super::*;

    /// Submits `call`. All calls that pass through here are of one kind.
    fn start(
        pool: &Pool,
        call: impl FnOnce() + Send + 'static,
    ) -> BoxFuture<'_, Result<(), Panicked>> {
        let mut result = pool.run::<(), Job>(Box::new(call)).boxed();
        match (&mut result).now_or_never() {
            Some(done) => std::future::ready(done).boxed(),
            None => result,
        }
    }

    /// Submits a call that blocks until the sender is dropped.
    fn stall(pool: &Pool) -> (oneshot::Sender<()>, BoxFuture<'_, Result<(), Panicked>>) {
        let (resume, stalled) = oneshot::channel();
        let call = move || stalled.blocking_recv().unwrap_or_default();
        (resume, start(pool, call))
    }

    async fn finished<T>(call: impl Future<Output = T>) -> T {
        let limited = tokio::time::timeout(Duration::from_secs(60), call);
        limited.await.expect("the call got no thread")
    }

    #[test]
    fn stalled_calls_leave_threads_for_other_kinds_and_for_the_runtime() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(3).enable_time().build();
        runtime.unwrap().block_on(async {
            let pool = Pool::new(2);
            let (resume, calls): (Vec<_>, Vec<_>) = (0..100).map(|_| stall(&pool)).unzip();
            for round in 0..10 {
                assert_eq!(finished(pool.run(move || round)).await.unwrap(), round);
                finished(tokio::task::spawn_blocking(|| ())).await.unwrap();
            }
            drop(resume);
            finished(try_join_all(calls)).await.unwrap();
        });
    }

    #[tokio::test]
    async fn calls_of_one_kind_run_together_up_to_the_limit() {
        let (pool, barrier) = (Pool::new(4), Arc::new(Barrier::new(4)));
        let calls = std::iter::repeat_n(barrier, 12)
            .map(|barrier| pool.run(move || usize::from(barrier.wait().is_leader())));
        let groups = finished(try_join_all(calls)).await.unwrap();
        assert_eq!(groups.iter().sum::<usize>(), 3);
    }

    #[tokio::test]
    async fn a_call_that_is_no_longer_polled_does_not_block_later_ones() {
        let pool = Pool::new(1);
        let (resume, _running) = stall(&pool);
        let _unpolled = start(&pool, || ());
        drop(resume);
        finished(start(&pool, || ())).await.unwrap();
    }

    #[tokio::test]
    async fn a_canceled_call_is_freed_while_the_store_is_stalled() {
        let (pool, request) = (Pool::new(1), Arc::new(()));
        let _stalled = stall(&pool);
        let held = request.clone();
        let waiting = start(&pool, move || drop(held));
        assert_eq!(Arc::strong_count(&request), 2);
        drop(waiting);
        assert_eq!(Arc::strong_count(&request), 1);
    }

    #[tokio::test]
    async fn a_panic_fails_only_its_own_call() {
        let pool = Pool::new(1);
        assert!(finished(start(&pool, || panic!("a bug"))).await.is_err());
        finished(start(&pool, || ())).await.unwrap();
    }
}
