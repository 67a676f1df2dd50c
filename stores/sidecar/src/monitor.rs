//! Periodic health checks.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::{Service, shared::Shared};

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(service: Arc<impl Service>, shared: Arc<Shared>) {
    // `None` while the service is unhealthy.
    let mut instance = None;
    loop {
        let result = timeout(TIMEOUT, service.check())
            .await
            .unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into()))
            .map_err(|error| format!("the health check failed: {error}"));
        let previous_error = shared.check_error.send_replace(result.clone().err());
        if let (Err(error), None) = (&result, previous_error) {
            warn!("{error}");
        }
        let found = result.ok();
        let usage = found.as_ref().map(|_| service.usage());
        shared.usage.send_replace(usage.unwrap_or_default());
        if found != instance {
            instance = found;
            let healthy = instance.is_some();
            if healthy {
                info!("the service is healthy");
            }
            shared.input.send_modify(|input| {
                input.healthy = healthy;
                input.restarts += u64::from(healthy);
            });
        }
        sleep(INTERVAL).await;
    }
}
