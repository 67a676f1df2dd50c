//! Support for deterministic simulation. On a simulated thread, randomness, blocking work and the clock
//! depend only on a seed and on tokio's timer, so the same seed gives the same run.
//!
//! Simulation starts only with [`seed_this_thread`], which no shipped program calls.

use std::{any::Any, cell::Cell, future::Future, time::Duration};

use annulus_util::clock;
use futures::FutureExt as _;
use tokio::{
    runtime::Handle,
    task::{JoinError, JoinHandle},
};

thread_local! {
    /// The number of records that fill a page or chunk, if the simulation has lowered it.
    static PAGE_RECORDS: Cell<Option<usize>> = const { Cell::new(None) };
    static PAGED_COPIES: Cell<PagedCopies> = Cell::default();
    static ACK_DELAY: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// How long a small page takes to read. Without it, a copy would end before a fault could interrupt it.
const SMALL_PAGE_DELAY: Duration = Duration::from_millis(30);

/// How often the copies of a simulation went beyond one page.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct PagedCopies {
    /// Pages that were read from a cursor.
    pub later_pages: usize,
    /// Requests that continued an interrupted copy from its cursor.
    pub resumed: usize,
}

/// Starts a simulation on this thread: seeds its RNG, and runs blocking work as ordinary tasks.
pub fn seed_this_thread(seed: u64) {
    fastrand::seed(seed);
    clock::simulate_on_this_thread(|| tokio::time::Instant::now().into_std());
}

/// Whether this thread runs a simulation.
#[must_use]
pub fn is_simulated() -> bool {
    clock::is_simulated()
}

/// Limits pages and chunks on this thread to `records`, so that even a tiny slot takes several.
#[doc(hidden)]
pub fn shrink_pages(records: usize) {
    PAGE_RECORDS.set(Some(records));
}

/// The number of records that fill a page or chunk: `usual`, except after [`shrink_pages`].
#[doc(hidden)]
#[must_use]
pub fn page_records(usual: usize) -> usize {
    PAGE_RECORDS.get().unwrap_or(usual)
}

/// The counts for this thread since [`shrink_pages`].
#[doc(hidden)]
#[must_use]
pub fn paged_copies() -> PagedCopies {
    PAGED_COPIES.get()
}

/// After [`shrink_pages`], counts a request for a copy that has a valid cursor.
pub(crate) fn before_copy(has_cursor: bool) {
    if has_cursor && PAGE_RECORDS.get().is_some() {
        let mut counts = PAGED_COPIES.get();
        counts.resumed += 1;
        PAGED_COPIES.set(counts);
    }
}

/// After [`shrink_pages`], counts and delays a page that is read from a cursor.
pub(crate) async fn before_page(has_cursor: bool) {
    if has_cursor && PAGE_RECORDS.get().is_some() {
        let mut counts = PAGED_COPIES.get();
        counts.later_pages += 1;
        PAGED_COPIES.set(counts);
        tokio::time::sleep(SMALL_PAGE_DELAY).await;
    }
}

/// Makes the agents on this thread take `delay` to acknowledge an epoch, as they do on a large ring.
#[doc(hidden)]
pub fn delay_acks(delay: Duration) {
    ACK_DELAY.set(Some(delay));
}

/// Waits after [`delay_acks`].
pub(crate) async fn before_ack() {
    if let Some(delay) = ACK_DELAY.get() {
        tokio::time::sleep(delay).await;
    }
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
