//! For whoever would rather fail than route by old knowledge.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{current::Current, status::Board};

/// Looks so many times within the longest age.
const LOOKS: u32 = 20;

/// Takes the table away from lookups while what is known is older than `longest`, and gives it back
/// when a server has said that it is the newest. Nothing is forgotten meanwhile.
pub(crate) async fn refuse(current: Arc<Current>, board: Arc<Board>, longest: Duration) {
    loop {
        let is_old = board.age().is_some_and(|age| age > longest);
        if is_old != current.is_withheld() {
            let epoch = current.held().map(|held| held.epoch.0);
            tracing::warn!(ring = %current.ring(), epoch, is_old, "snapshot staleness changed");
            current.withhold(is_old);
        }
        sleep((longest / LOOKS).max(Duration::from_millis(10))).await;
    }
}
