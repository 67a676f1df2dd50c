//! The signal on which a node finishes its open calls and exits.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that resolves at the next SIGTERM.
pub fn on_sigterm() -> io::Result<impl Future<Output = ()>> {
    let mut signals = signal(SignalKind::terminate())?;
    Ok(async move {
        signals.recv().await;
    })
}
