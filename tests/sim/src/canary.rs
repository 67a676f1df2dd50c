//! The canary client measures availability. In each round it writes a new key to every slot, then asks
//! the control plane how many slots are unavailable.
//!
//! No key is written twice, so a later write cannot hide the loss of an earlier one.

use std::{sync::Arc, time::Duration};

use annulus_client::{AdminClient, AdminConfig, admin::Read};
use annulus_kv::{KvClient, KvClientConfig};
use annulus_ring::Snapshot;
use futures::future::join_all;

use crate::{
    judge::{Act, Value},
    load::ClientPlan,
    net,
};

const WRITE_TIMEOUT: Duration = Duration::from_millis(800);
const PAUSE: Duration = Duration::from_secs(1);
const FILL_AT_ONCE: usize = 16;

/// One write to every slot.
#[derive(Clone, Debug)]
pub struct Round {
    /// When the writes began.
    pub began: Duration,
    /// The snapshot that placed the keys.
    pub snapshot: Arc<Snapshot>,
    /// Whether the write was acknowledged, by slot.
    pub written: Vec<bool>,
    /// The number of slots that the leader then reported as unavailable, if it answered.
    pub reported: Option<u32>,
}

/// During the run's long failure, writes to every slot about once a second and queues the results in the
/// shared state. Before that, writes or deletes unique keys if the test needs records or tombstones.
///
/// # Errors
/// The settings are invalid.
pub async fn run(plan: ClientPlan, admin: AdminConfig) -> turmoil::Result {
    let admin = AdminClient::start(admin)?;
    let config = KvClientConfig {
        deadline: WRITE_TIMEOUT,
        dial: net::client_dial(),
        ..KvClientConfig::default()
    };
    let kv = KvClient::with_config(plan.watch()?, config);
    for number in 0..u64::MAX {
        let ring = kv.ring().current();
        let Some(ring) = ring.filter(|_| plan.shared.with(|state| state.incident)) else {
            if ring_needs_records(&plan) {
                fill(&plan, &kv, number).await;
            }
            if plan.shared.with(|state| state.wants_tombstones) {
                plan.operate(&kv, format!("gone-{number}"), Act::Delete)
                    .await;
            }
            tokio::time::sleep(PAUSE / 10).await;
            continue;
        };
        let began = turmoil::sim_elapsed().unwrap_or_default();
        let snapshot = Arc::clone(ring.snapshot());
        let keys = snapshot.layout.slots.slots().filter_map(|slot| {
            let mut keys = (0..u32::MAX).map(|salt| format!("canary-{number}-{salt}"));
            keys.find(|key| ring.slot(key.as_bytes()) == slot)
        });
        let keys: Vec<String> = keys.collect();
        let put = Act::Put(Value(u64::from(plan.id) << 32 | number));
        let written = join_all(keys.iter().map(|key| plan.operate(&kv, key.clone(), put))).await;
        let status = admin.ring(&plan.ring, Read::Linearizable).await;
        plan.shared.with(|state| {
            let acknowledged = keys.into_iter().zip(&written).filter(|(_, done)| **done);
            state.canaries.extend(acknowledged.map(|(key, _)| key));
            state.rounds.push_back(Round {
                began,
                snapshot,
                written,
                reported: status.ok().and_then(|status| status.unavailable_ranges),
            });
        });
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

fn ring_needs_records(plan: &ClientPlan) -> bool {
    plan.shared
        .with(|state| state.bootstrapped && state.records_wanted > 0)
}

async fn fill(plan: &ClientPlan, kv: &KvClient, number: u64) {
    let keys = Vec::from_iter((0..FILL_AT_ONCE).map(|at| format!("record-{number}-{at}")));
    let put = Act::Put(Value(u64::from(plan.id) << 32 | number));
    let written = join_all(keys.iter().map(|key| plan.operate(kv, key.clone(), put))).await;
    plan.shared.with(|state| {
        for (key, _) in keys.into_iter().zip(written).filter(|(_, done)| *done) {
            state.records_wanted = state.records_wanted.saturating_sub(1);
            state.canaries.push(key);
        }
    });
}
