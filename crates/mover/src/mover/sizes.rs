//! Has the performer estimate the stores' sizes, and keeps the leader supplied with the last estimate.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use annulus_proto::v1;
use serde::Deserialize;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, warn};

use super::{Mover, RETRY_DELAY};
use crate::{Perform, Task};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The next estimate waits this many times as long as the last one took.
const REST_FACTOR: u32 = 50;
const MAX_REST: Duration = Duration::from_secs(600);
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(300);

/// The estimated data of one member or declared node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StoreSize {
    /// The node's name.
    pub node: String,
    /// The live bytes by slot. A missing slot is empty, and one that the node does not own is ignored.
    #[serde(default)]
    pub slots: BTreeMap<u32, u64>,
    /// The bytes that copies may still add to the store. `None` if it has no declared capacity.
    pub room_bytes: Option<u64>,
}

/// The last estimate, and until when it counts as current.
type Estimate = Option<(Vec<v1::StoreSize>, Instant)>;

impl<P: Perform> Mover<P> {
    pub(super) async fn report_sizes(&self) -> Infallible {
        let Some(interval) = self.performer.size_interval() else {
            std::future::pending().await
        };
        let (maps, estimates) = (watch::Sender::new(None), watch::Sender::new(None));
        tokio::select! {
            biased;
            never = self.exchange_sizes(&maps, estimates.subscribe()) => never,
            never = self.estimate_sizes(interval, maps.subscribe(), &estimates) => never,
        }
    }

    /// Each call passes on the last estimate, and returns the map for the next.
    async fn exchange_sizes(
        &self,
        maps: &watch::Sender<Option<Task>>,
        mut estimates: watch::Receiver<Estimate>,
    ) -> Infallible {
        loop {
            while !self.metrics.is_connected() {
                sleep(RETRY_DELAY).await;
            }
            let current = estimates
                .borrow_and_update()
                .clone()
                .filter(|(_, until)| Instant::now() < *until);
            let cluster = maps.borrow().as_ref().map(|map| map.cluster.clone());
            let request = v1::AuditStoresRequest {
                ring: self.config.ring.to_string(),
                sizes: current.map(|(sizes, _)| sizes).unwrap_or_default(),
                ..Default::default()
            };
            match self
                .client_of(&cluster.unwrap_or_default())
                .audit_stores(request)
                .await
            {
                Ok(response) => {
                    let mut map = response.map.unwrap_or_default();
                    map.members.extend(response.declared);
                    maps.send_replace(Task::try_from(map).ok());
                }
                Err(error) => {
                    debug!(%error, "cannot report the stores' sizes");
                    maps.send_replace(None);
                }
            }
            let _ = timeout(REPORT_INTERVAL, estimates.changed()).await;
        }
    }

    async fn estimate_sizes(
        &self,
        interval: Duration,
        mut maps: watch::Receiver<Option<Task>>,
        estimates: &watch::Sender<Estimate>,
    ) -> Infallible {
        let (mut due, mut nodes) = (Instant::now(), Vec::new());
        loop {
            let _ = maps.changed().await;
            let Some(map) = maps.borrow_and_update().clone() else {
                continue;
            };
            let began = Instant::now();
            if began < due && map.members.iter().all(|member| nodes.contains(member)) {
                continue;
            }
            let sizes = timeout(ESTIMATE_TIMEOUT, self.performer.sizes(&map))
                .await
                .unwrap_or_else(|_| {
                    warn!("cannot estimate the stores' sizes within {ESTIMATE_TIMEOUT:?}");
                    Vec::new()
                });
            let took = began.elapsed();
            let rest = interval.max((took * REST_FACTOR).min(MAX_REST));
            due = Instant::now() + rest;
            let messages = sizes.into_iter().map(|size| message(&map, size));
            // That is when the next estimate is overdue.
            estimates.send_replace(Some((
                messages.collect(),
                due + 2 * (took + REPORT_INTERVAL),
            )));
            nodes = map.members;
        }
    }
}

fn message(map: &Task, size: StoreSize) -> v1::StoreSize {
    let owned = map
        .groups
        .iter()
        .filter(|group| group.new.first() == Some(&size.node));
    let slots = Vec::from_iter(owned.flat_map(|group| group.slots.iter().copied()));
    v1::StoreSize {
        bytes: slots
            .iter()
            .map(|slot| size.slots.get(slot).copied().unwrap_or(0))
            .collect(),
        slots,
        node: size.node,
        epoch: map.epoch,
        room_bytes: size.room_bytes,
    }
}
