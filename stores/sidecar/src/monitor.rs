//! Periodic health checks.

use std::{sync::Arc, time::Duration};

use annulus_ring::Availability;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::{Service, shared::Shared};

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(service: Arc<impl Service>, shared: Arc<Shared>) {
    let mut state = State::Failed;
    loop {
        let result = timeout(TIMEOUT, service.check()).await;
        let timed_out = result.is_err();
        let result = result
            .unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into()))
            .map_err(|error| format!("the health check failed: {error}"));
        let previous_error = shared.check_error.send_replace(result.clone().err());
        if let (Err(error), None) = (&result, previous_error) {
            warn!("{error}");
        }
        let usage = result.as_ref().map(|_| service.usage());
        shared.usage.send_replace(usage.unwrap_or_default());
        let next = match result {
            Ok(instance) => State::Healthy(instance),
            Err(_) if timed_out && !is_marked_down(&shared) => state.after_timeout(),
            Err(_) => State::Failed,
        };
        if next != state {
            let healthy = matches!(next, State::Healthy(_));
            if healthy {
                info!("the service is healthy");
            }
            shared.input.send_modify(|input| {
                input.healthy = healthy;
                input.restarts += u64::from(next.is_restart_after(&state));
            });
            state = next;
        }
        sleep(INTERVAL).await;
    }
}

fn is_marked_down(shared: &Shared) -> bool {
    let input = shared.input.borrow();
    let view = input.view.as_ref();
    view.and_then(|view| view.lookup.as_ref()?.member(view.own?))
        .is_some_and(|member| member.availability == Availability::Down)
}

/// What the checks so far say about the service.
#[derive(Debug, PartialEq, Eq)]
enum State {
    /// With the ID of its instance, if it has one.
    Healthy(Option<String>),
    /// Checks of this instance time out, as when they wait behind a slow hook.
    Slow(String),
    Failed,
}

impl State {
    fn after_timeout(&self) -> Self {
        match self {
            Self::Healthy(Some(id)) | Self::Slow(id) => Self::Slow(id.clone()),
            Self::Healthy(None) | Self::Failed => Self::Failed,
        }
    }

    /// Whether the service is healthy but may have lost its state.
    fn is_restart_after(&self, earlier: &Self) -> bool {
        match (earlier, self) {
            (Self::Slow(known), Self::Healthy(Some(id))) => known != id,
            (_, Self::Healthy(_)) => earlier != self,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_a_restart_unless_the_same_instance_responds_afterward() {
        let healthy = |id: Option<&str>| State::Healthy(id.map(str::to_owned));
        for (before, after, is_restart) in [
            (Some("a"), Some("a"), false),
            (Some("a"), Some("b"), true),
            (Some("a"), None, true),
            (None, None, true),
        ] {
            let silent = healthy(before).after_timeout().after_timeout();
            assert!(!silent.is_restart_after(&healthy(before)));
            assert_eq!(healthy(after).is_restart_after(&silent), is_restart);
        }
        assert!(healthy(Some("a")).is_restart_after(&State::Failed.after_timeout()));
    }
}
