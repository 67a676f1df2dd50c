//! tokio, with a generator that can be seeded.
//!
//! openraft draws election timeouts from its runtime's generator; with tokio's that is the
//! thread's, which nobody can seed, and a simulation could never be replayed. Apart from that and
//! [`TIMEOUT_FLOOR`], everything is passed to [`TokioRuntime`] unchanged.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::{JoinError, JoinHandle};

/// openraft cancels a heartbeat after one heartbeat interval and a vote after the shortest election
/// timeout, and has no setting for either. A longer round trip would then fail every call. Raising
/// its timeouts to this floor lets the deadlines in `network` decide. Election timers and leases
/// compare instants and are not affected.
pub(super) const TIMEOUT_FLOOR: Duration = Duration::from_secs(1);

thread_local! {
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// Makes this thread's draws follow from `seed`: for simulations, which run on one thread.
pub fn seed_this_thread(seed: u64) {
    SEEDED.with(|cell| *cell.borrow_mut() = Some(SmallRng::seed_from_u64(seed)));
}

/// A generator for this thread: forked from the seeded one, or seeded by the system.
pub(crate) fn generator() -> SmallRng {
    SEEDED.with(|cell| match &mut *cell.borrow_mut() {
        Some(parent) => SmallRng::from_rng(parent),
        None => SmallRng::from_rng(&mut rand::rng()),
    })
}

/// [`tokio::task::spawn_blocking`]; on a seeded thread a task like others, whose place in the order
/// does not depend on the machine.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if SEEDED.with(|cell| cell.borrow().is_some()) {
        tokio::spawn(async move { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// More than this is read and judged apart from the threads that answer heartbeats: an entry that names every
/// range of a ring takes as long as an election on a slow machine.
pub(super) const LARGE: usize = 64 << 10;

/// What is small is done at once, what is large by [`spawn_blocking`].
pub(super) async fn apart<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_large {
        spawn_blocking(work).await
    } else {
        Ok(work())
    }
}

/// The runtime of the type configuration.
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
        TokioRuntime::timeout(duration.max(TIMEOUT_FLOOR), future)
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
