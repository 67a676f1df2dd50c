//! Enforces `max_age`, for callers that prefer an error to routing by a stale snapshot.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{current::Current, status::StatusCell};

/// How many times the age is checked per `max_age` period.
const CHECKS_PER_MAX_AGE: u32 = 20;

/// Hides the table from lookups while its age exceeds `longest`, and restores it once a server confirms
/// it. The snapshot itself is kept.
pub(crate) async fn refuse(current: Arc<Current>, status_cell: Arc<StatusCell>, longest: Duration) {
    loop {
        let is_old = status_cell.age().is_some_and(|age| age > longest);
        if is_old != current.is_withheld() {
            let epoch = current.held().map(|held| held.epoch.0);
            tracing::warn!(ring = %current.ring(), epoch, is_old, "snapshot staleness changed");
            current.withhold(is_old);
        }
        sleep((longest / CHECKS_PER_MAX_AGE).max(Duration::from_millis(10))).await;
    }
}
