//! Returns the memory and threads of a burst of work to the operating system.

use std::time::Duration;

/// How long an idle blocking thread lives. tokio wakes those threads in turn, so with its default of 10 s a few
/// periodic calls keep dozens of them alive, each with its own heap.
pub const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Short enough that consecutive handovers do not add up in a node's peak memory.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Releases freed memory until the runtime ends. Without this, mimalloc keeps much of it, and a node grows with
/// each round of handovers.
pub async fn release_periodically() {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        mimalloc::collect(true);
    }
}
