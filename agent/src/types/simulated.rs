//! One thread in the hands of a simulation: chance, blocking work and the clock of this thread
//! follow from a seed and from tokio's timer, so that the same seed gives the same run.
//!
//! Nothing here does anything before [`seed_this_thread`] was called, which no shipped program
//! does.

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
    /// Since when this thread is simulated.
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes this thread's draws follow from `seed` and has blocking work done in its place among the
/// thread's other tasks: for simulations, which run on one thread.
pub fn seed_this_thread(seed: u64) {
    fastrand::seed(seed);
    SINCE.set(Some(Instant::now()));
}

/// Whether a simulation has this thread.
#[must_use]
pub fn is_simulated() -> bool {
    SINCE.get().is_some()
}

/// [`tokio::task::spawn_blocking`]; under simulation a task like others, whose place in the order
/// does not depend on the machine.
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

/// Waits within blocking work. None: under simulation, where the thread that would have to bring
/// it is this one, it is not there yet.
pub(crate) fn wait<T>(runtime: &Handle, what: impl Future<Output = T>) -> Option<T> {
    if is_simulated() {
        tokio::task::unconstrained(what).now_or_never()
    } else {
        Some(runtime.block_on(what))
    }
}

/// Messages that blocking work may be ahead of whoever takes them: it cannot be held back where
/// [`wait`] does not wait.
pub(crate) fn room(usual: usize) -> usize {
    if is_simulated() {
        tokio::sync::Semaphore::MAX_PERMITS
    } else {
        usual
    }
}

/// A number that nobody else draws.
pub(crate) fn unique() -> u128 {
    if is_simulated() {
        fastrand::u128(..)
    } else {
        rand::random()
    }
}

/// The simulated time, if a simulation has this thread.
pub(crate) fn clock() -> Option<Duration> {
    let since = SINCE.get()?;
    // A runtime's clock may begin before the thread was seeded; never by an hour.
    let early = Duration::from_secs(3_600);
    Some(tokio::time::Instant::now().into_std() + early - since)
}
