//! The tokio runtime for openraft, with an RNG that can be seeded.
//!
//! openraft draws election timeouts from its runtime's RNG. The default one cannot be seeded, so
//! simulations could not be replayed. Everything else is delegated to [`TokioRuntime`].

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle};

thread_local! {
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// Seeds this thread's RNG, which makes a single-threaded simulation reproducible.
pub fn seed_this_thread(seed: u64) {
    SEEDED.with(|cell| *cell.borrow_mut() = Some(SmallRng::seed_from_u64(seed)));
}

/// A new RNG, derived from this thread's seed if it has one, and seeded by the system otherwise.
pub(crate) fn generator() -> SmallRng {
    SEEDED.with(|cell| match &mut *cell.borrow_mut() {
        Some(parent) => SmallRng::from_rng(parent),
        None => SmallRng::from_rng(&mut rand::rng()),
    })
}

/// Calls [`tokio::task::spawn_blocking`]. On a seeded thread it spawns an ordinary task instead, so that
/// a simulation stays deterministic.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if SEEDED.with(|cell| cell.borrow().is_some()) {
        tokio::spawn(async move { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// Runs `work` through [`spawn_blocking`] under a permit of `limit`, which it keeps even if the caller
/// gives up. A seeded thread takes none, because the simulations of one process must not affect each other.
pub(crate) async fn run_limited<T: Send + 'static>(
    limit: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let permit = match SEEDED.with(|cell| cell.borrow().is_some()) {
        true => None,
        false => limit.acquire().await.ok(),
    };
    let work = move || {
        let _permit = permit;
        work()
    };
    spawn_blocking(work).await
}

/// Messages above this size are decoded off the async threads, which must keep answering heartbeats. On a
/// slow machine, an entry that lists every slot takes as long to decode as an election timeout.
pub(super) const LARGE_MESSAGE_BYTES: usize = 64 << 10;

/// Runs `work` through [`spawn_blocking`] if `is_large`, and inline otherwise.
pub(super) async fn offload_if<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_large {
        spawn_blocking(work).await
    } else {
        Ok(work())
    }
}

/// openraft's async runtime: tokio with the seedable RNG.
#[derive(Debug)]
pub struct SeededTokio(TokioRuntime);

impl AsyncRuntime for SeededTokio {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        generator()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(f: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        TokioRuntime::spawn_blocking(f)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_work_counts_against_the_limit_until_it_ends() {
        static LIMIT: Semaphore = Semaphore::const_new(1);
        let (resume, stalled) = std::sync::mpsc::channel::<()>();
        assert!(
            run_limited(&LIMIT, move || stalled.recv())
                .now_or_never()
                .is_none()
        );
        assert_eq!(LIMIT.available_permits(), 0);
        drop(resume);
        assert_eq!(run_limited(&LIMIT, || 7).await.unwrap(), 7);
    }
}
