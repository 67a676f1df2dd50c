//! Raises the open-file limit, handles SIGHUP, and logs local problems that would otherwise look like failures of peers.

use std::time::Duration;

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);
/// Shorter delays are normal on a busy host.
const STALL: Duration = Duration::from_secs(2);

/// Starts the background tasks. Call it within the runtime, before the daemon opens its data.
pub fn watch() {
    annulus_daemon::descriptors::raise_limit();
    ignore_hangups();
    tokio::spawn(async {
        loop {
            let wake_at = Instant::now() + INTERVAL;
            tokio::time::sleep_until(wake_at).await;
            let delay = wake_at.elapsed();
            if delay >= STALL {
                tracing::warn!(
                    ?delay,
                    "this process was stalled, so healthy peers may have timed out; check the host's CPU and swap"
                );
            }
            if let Err(error) = std::fs::File::open("/dev/null")
                && matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
            {
                tracing::warn!(%error, "this process is out of file descriptors, so connections to healthy peers fail; raise the open-file limit");
            }
        }
    });
}

fn ignore_hangups() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::hangup()) {
        Ok(mut hangups) => {
            tokio::spawn(async move {
                while hangups.recv().await.is_some() {
                    tracing::info!("ignoring SIGHUP; restart to apply configuration changes");
                }
            });
        }
        Err(error) => tracing::warn!(%error, "cannot handle SIGHUP"),
    }
}
