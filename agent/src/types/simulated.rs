//! Support for deterministic simulation. On a simulated thread, randomness, blocking work and the clock
//! depend only on a seed and on tokio's timer, so the same seed gives the same run.
//!
//! Simulation starts only with [`seed_this_thread`], which no shipped program calls.

use std::{
    any::Any,
    cell::Cell,
    future::Future,
    time::{Duration, Instant},
};

use futures::FutureExt as _;
use tokio::{
    runtime::Handle,
    task::{JoinError, JoinHandle},
};

thread_local! {
    /// When this thread's simulation started, if it has.
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts a simulation on this thread: seeds its RNG, and runs blocking work as ordinary tasks.
pub fn seed_this_thread(seed: u64) {
    fastrand::seed(seed);
    SINCE.set(Some(Instant::now()));
}

/// Whether this thread runs a simulation.
#[must_use]
pub fn is_simulated() -> bool {
    SINCE.get().is_some()
}

/// Like [`tokio::task::spawn_blocking`], but an ordinary, deterministic task in a simulation.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if is_simulated() {
        tokio::spawn(async move { work() })
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// [`spawn_blocking`] with the types erased. tokio compiles its task machinery several times for
/// each closure type, and the agent has dozens of them.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let output = spawn_blocking(work).await?;
    Ok(*output.downcast().expect("the closure above boxed a T"))
}

/// Blocks on a future from within blocking work. A simulation has only one thread and cannot block, so
/// there it returns `None` if the future is not ready.
pub(crate) fn wait<T>(runtime: &Handle, what: impl Future<Output = T>) -> Option<T> {
    if is_simulated() {
        tokio::task::unconstrained(what).now_or_never()
    } else {
        Some(runtime.block_on(what))
    }
}

/// The capacity for a channel that blocking work sends to. It is unbounded in a simulation, where
/// [`wait`] cannot apply backpressure.
pub(crate) fn room(usual: usize) -> usize {
    if is_simulated() {
        tokio::sync::Semaphore::MAX_PERMITS
    } else {
        usual
    }
}

/// A random number that is practically unique.
pub(crate) fn unique() -> u128 {
    if is_simulated() {
        fastrand::u128(..)
    } else {
        rand::random()
    }
}

/// The simulated time, or `None` outside a simulation.
pub(crate) fn clock() -> Option<Duration> {
    let since = SINCE.get()?;
    // The runtime's clock may start before the thread was seeded. The offset prevents an underflow.
    let early = Duration::from_secs(3_600);
    Some(tokio::time::Instant::now().into_std() + early - since)
}
