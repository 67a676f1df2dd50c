//! Periodic health checks.

use std::{sync::Arc, time::Duration};

use annulus_agent::exclusive::now;
use annulus_ring::Availability;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::{
    Service,
    restarts::Restarts,
    shared::{Calls, Shared},
};

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(service: Arc<impl Service>, shared: Arc<Shared>) {
    let mut state = State::Failed;
    let mut responded = Instant::now();
    let mut busy_since: Option<Instant> = None;
    let mut restarts = Restarts::default();
    loop {
        let started = Instant::now();
        let result = timeout(TIMEOUT, service.check()).await;
        let timed_out = result.is_err();
        let calls = *shared.calls.borrow();
        let is_busy = timed_out
            && matches!(state, State::Healthy(_))
            && waited_for_hook(calls, started, responded, service.max_busy_time());
        shared.busy.send_replace(is_busy);
        if is_busy {
            busy_since = busy_since.or(Some(started));
            sleep(INTERVAL).await;
            continue;
        }
        responded = Instant::now();
        // Without an instance ID, a broken call is the only sign of a restart behind the timeouts.
        if busy_since
            .take()
            .is_some_and(|since| calls.failed >= Some(since))
            && state == State::Healthy(None)
            && matches!(result, Ok(Ok(_)))
        {
            state = State::Failed;
        }
        let result = result
            .unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}").into()))
            .map_err(|error| format!("the health check failed: {error}"));
        let previous_error = shared.check_error.send_replace(result.clone().err());
        if let (Err(error), None) = (&result, previous_error) {
            warn!("{error}");
        }
        let usage = result.as_ref().map(|_| service.usage());
        shared.usage.send_replace(usage.unwrap_or_default());
        let rates = result.as_ref().ok().and_then(|_| service.slot_rates());
        let meter = &shared.check_load;
        meter.add_rates(rates.as_ref(), shared.slot_count(), now());
        if let Ok(Some(instance)) = &result {
            restarts.observe(&shared, instance).await;
        }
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

/// Whether a hook explains the timeout of the check that began at `started`. Hooks are retried without
/// end, so `limit` counts from the service's last response to a check or a hook.
fn waited_for_hook(calls: Calls, started: Instant, responded: Instant, limit: Duration) -> bool {
    let responded = calls.succeeded.map_or(responded, |at| at.max(responded));
    // A hook may begin up to one check later than that response.
    let limit = limit.saturating_add(INTERVAL + TIMEOUT);
    (calls.running || calls.ended >= Some(started)) && responded.elapsed() < limit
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
    /// Checks of this instance time out, and no hook explains it.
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
    use annulus_agent::{Health, cache::CacheStore};
    use annulus_ring::Endpoint;
    use tokio::sync::watch;

    use super::*;
    use crate::Error;

    /// Responds to checks with its instance ID, unless it is blocked.
    struct SingleThreaded(watch::Sender<(bool, Option<&'static str>)>);

    impl Service for SingleThreaded {
        fn address(&self) -> Endpoint {
            Endpoint::new("127.0.0.1:1").unwrap()
        }

        async fn check(&self) -> Result<Option<String>, Error> {
            let mut states = self.0.subscribe();
            let (_, id) = *states.wait_for(|(blocked, _)| !blocked).await?;
            Ok(id.map(str::to_owned))
        }
    }

    #[test]
    fn a_service_has_state_to_copy_unless_it_says_otherwise() {
        assert!(SingleThreaded(watch::Sender::default()).copies_state());
    }

    /// A service that was healthy, and has just stopped responding.
    async fn blocked(
        id: Option<&'static str>,
        in_hook: bool,
    ) -> (Arc<SingleThreaded>, Arc<Shared>) {
        let service = Arc::new(SingleThreaded(watch::Sender::new((false, id))));
        let shared = Arc::new(Shared::default());
        tokio::spawn(run(service.clone(), shared.clone()));
        let mut inputs = shared.input.subscribe();
        drop(inputs.wait_for(|input| input.healthy).await);
        service.0.send_replace((true, id));
        shared.calls.send_modify(|calls| calls.running = in_hook);
        (service, shared)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_hook_is_no_failure_and_causes_a_replay_only_after_a_restart() {
        for (before, after, hook_fails, replays) in [
            (Some("a"), Some("a"), false, 0),
            (Some("a"), Some("a"), true, 0),
            (Some("a"), Some("b"), false, 1),
            (None, None, false, 0),
            (None, None, true, 1),
        ] {
            let (service, shared) = blocked(before, true).await;
            sleep(Duration::from_secs(59)).await;
            assert!(matches!(shared.health(), Health::Warning(_)));
            assert!(shared.input.borrow().healthy);
            shared.calls.send_modify(|calls| {
                (calls.running, calls.ended) = (false, Some(Instant::now()));
                calls.failed = calls.ended.filter(|_| hook_fails);
            });
            service.0.send_replace((false, after));
            sleep(TIMEOUT).await;
            assert_eq!(shared.health(), Health::Healthy);
            assert_eq!(shared.input.borrow().restarts, 1 + replays);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_service_fails_in_bounded_time_even_during_a_hook() {
        for (in_hook, seconds) in [(false, 3), (true, 66)] {
            let (_service, shared) = blocked(Some("a"), in_hook).await;
            sleep(Duration::from_secs(seconds)).await;
            assert!(matches!(shared.health(), Health::Down(_)), "{in_hook}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_successful_hook_restarts_the_time_limit() {
        let (_service, shared) = blocked(None, true).await;
        for _ in 0..4 {
            sleep(Duration::from_secs(50)).await;
            assert!(shared.input.borrow().healthy);
            let now = Some(Instant::now());
            shared.calls.send_modify(|calls| calls.succeeded = now);
        }
    }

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
