//! A client that increments the keys of every slot in turn, through a router.

use std::time::Duration;

use annulus_client::{CallError, Router, RouterConfig, Target};
use annulus_ring::Epoch;
use annulus_test_support::external::Refusal;
use tokio::time::sleep;

use super::{SLOTS, Shared, State};
use crate::load::{ClientPlan, key};

const KEYS_PER_SLOT: usize = 3;
const PAUSE: Duration = Duration::from_millis(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests reach the store `latency` after they were routed.
pub(super) async fn run(plan: ClientPlan, latency: Duration, shared: Shared) -> turmoil::Result {
    let client = plan.builder().connect_lazy()?;
    client.ready(Duration::from_secs(30)).await?;
    let lookup = client.current().expect("the client is ready");
    let mut keys = Vec::new();
    for slot in 0..SLOTS {
        let is_in_slot = |key: &String| lookup.slot(key.as_bytes()).0 == slot;
        keys.extend((0..).map(key).filter(is_in_slot).take(KEYS_PER_SLOT));
    }
    fastrand::Rng::with_seed(plan.seed).shuffle(&mut keys);
    let router = Router::new(client, RouterConfig::default());
    for key in keys.into_iter().cycle() {
        sleep(PAUSE).await;
        let (router, shared) = (router.clone(), shared.clone());
        tokio::spawn(async move {
            let (key, shared) = (&key, &shared);
            let attempt = |target| async move {
                sleep(latency).await;
                shared.with(|state| increment(state, &target, key))
            };
            // The driver waits for the slots that must serve.
            let _ = router.call(key.as_bytes(), REQUEST_TIMEOUT, attempt).await;
        });
    }
    Ok(())
}

/// A request is atomic, so it must read exactly the last acknowledged write.
fn increment(state: &mut State, target: &Target, key: &str) -> Result<(), CallError> {
    let (address, slot) = (target.endpoint.as_str(), target.slot.0);
    let found = state.store.read(address, slot, key).map_err(call_error)?;
    let value = found.unwrap_or(0) + 1;
    state
        .store
        .write(address, slot, key, value)
        .map_err(call_error)?;
    let expected = state
        .written
        .entry(slot)
        .or_default()
        .insert(key.to_owned(), value);
    if found != expected {
        state.violation.get_or_insert(format!(
            "NO-LOST-WRITE: {key} of slot {slot} is {found:?} at {address}, not {expected:?}"
        ));
    }
    state.served.insert(slot);
    Ok(())
}

fn call_error(refusal: Refusal) -> CallError {
    match refusal {
        Refusal::Unreachable => CallError::Unavailable("the store is down".into()),
        Refusal::Sealed => CallError::Sealed,
        Refusal::Moved => CallError::NotOwner {
            epoch: Epoch(0),
            owner: None,
        },
    }
}
