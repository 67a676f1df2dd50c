//! A timer that may be unset.

use tokio::time::{Instant, sleep_until};

/// Sleeps until `deadline`, or forever if there is none.
pub(crate) async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
