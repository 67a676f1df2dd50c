//! Periodically reports the node's data size and free disk space, which the leader uses in plans.

use std::{sync::Arc, time::Duration};

use crate::{context::Shared, types::simulated};

/// The time between measurements.
const INTERVAL: Duration = Duration::from_secs(5);

/// Measures until the agent stops.
pub(crate) async fn report_usage(shared: Arc<Shared>) {
    loop {
        let store = shared.store.inner();
        let measured = simulated::blocking(move || (store.held(), store.free_bytes()));
        // An error means that the store panicked, which was already logged.
        if let Ok((held, free_bytes)) = measured.await {
            shared.board.set_usage(held, free_bytes);
        }
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}
