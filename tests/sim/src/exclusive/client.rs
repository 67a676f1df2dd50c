//! A client that increments every slot's counter in turn, through a router that lags.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use annulus_ring::{Lookup, Slot};
use annulus_sidecar::middleware::Origin;
use tokio::time::{Instant, sleep};

use super::{
    SLOTS, Shared,
    wire::{self, Message, service_host},
};
use crate::{
    load::{ClientPlan, key},
    net,
};

/// The router uses the snapshot of `lag` ago. Only a router that `sends_epoch` tells the service which.
pub(super) async fn run(
    plan: ClientPlan,
    lag: Duration,
    sends_epoch: bool,
    shared: Shared,
) -> turmoil::Result {
    let client = plan.builder().connect_lazy()?;
    let mut random = fastrand::Rng::with_seed(plan.seed);
    let mut snapshots: VecDeque<(Instant, Arc<Lookup>)> = VecDeque::new();
    let mut slots = Vec::from_iter((0..).map(Slot).take(SLOTS));
    random.shuffle(&mut slots);
    for slot in slots.into_iter().cycle() {
        sleep(plan.pause.mul_f64(2.0 * random.f64())).await;
        if shared.with(|state| state.is_ending) {
            break;
        }
        snapshots.extend(client.current().map(|lookup| (Instant::now(), lookup)));
        while snapshots.get(1).is_some_and(|(at, _)| at.elapsed() >= lag) {
            snapshots.pop_front();
        }
        let Some((_, lookup)) = snapshots.front() else {
            continue;
        };
        let mut keys = (0..).map(key);
        let key = keys.find(|key| lookup.slot(key.as_bytes()) == slot);
        let key = key.expect("every slot has a key");
        shared.with(|state| state.keys.insert(slot, key.clone()));
        let Ok(route) = lookup.route(key.as_bytes()) else {
            continue;
        };
        let to = net::endpoint(&service_host(route.owner().node_id.as_str()));
        let mut origin = Origin::default();
        if sends_epoch {
            (origin.generation, origin.epoch) = (lookup.snapshot().generation.0, lookup.epoch().0);
        }
        let (message, host, shared) =
            (Message::increment(key, origin), plan.host(), shared.clone());
        shared.with(|state| state.in_flight += 1);
        tokio::spawn(async move {
            let response = wire::call(&to, message).await;
            shared.with(|state| state.in_flight -= 1);
            if let Err(error) = response {
                let failure = format!("a request for slot {slot} at {to} failed: {error}");
                shared.record.say(&host, &failure);
                if shared.is_calm {
                    shared.with(|state| state.checker.fail(format!("AVAILABLE: {failure}")));
                }
            }
        });
    }
    std::future::pending().await
}
