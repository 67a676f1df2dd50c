//! No daemon keeps growing with epochs, requests or reconnections.
//!
//! `ANNULUS_SOAK_PERCENT=100` selects the full run, and `ANNULUS_BIN` another binary. A shorter run ends
//! before the servers' histories are full, so it checks only threads and descriptors.

mod fleet;
mod growth;

use std::time::Duration;

use annulus_client::{AdminClient, AdminConfig, admin::Read};
use annulus_proto::{snapshot_store::MAX_EPOCHS, v1};
use annulus_ring::{Endpoint, RingName};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, STARTUP_TIMEOUT},
    wait::{scale_for_soak, soak_percent, until},
};
use futures::{StreamExt as _, future::join_all, stream};

use self::{
    fleet::{CACHE_RINGS, Fleet, KV_RING},
    growth::Resource,
};

const EPOCHS: usize = 5_000;
const CACHE_EPOCHS: usize = 1_500;
const REQUESTS: usize = 150_000;
const ROUNDS: usize = 60;
/// The last rounds, whose samples are checked. Each server leads twice in each third of them.
const CHECKED_ROUNDS: usize = 18;
/// Concurrent requests share their commits, which makes the run cheaper.
const REQUESTS_AT_ONCE: usize = 64;

const _: () = {
    let warm_up = ROUNDS - CHECKED_ROUNDS;
    assert!(REQUESTS * warm_up / ROUNDS > annulus_membership::MAX_ANSWERS);
    assert!(CACHE_EPOCHS * warm_up / ROUNDS > MAX_EPOCHS);
};

/// Moves a ring's slots back and forth.
struct Mover {
    ring: RingName,
    final_epoch: usize,
    weight: u32,
}

impl Mover {
    fn new(ring: &str, full_epochs: usize) -> Self {
        Self {
            ring: RingName::new(ring).expect("a ring's name"),
            final_epoch: scale_for_soak(full_epochs / 50, full_epochs),
            weight: 100,
        }
    }

    async fn advance(&mut self, admin: &AdminClient, round: usize, rounds: usize) {
        loop {
            let status = admin.ring(&self.ring, Read::Linearizable).await;
            if status.expect("a status").epoch >= (self.final_epoch * round / rounds) as u64 {
                return;
            }
            self.weight = if self.weight == 100 { 200 } else { 100 };
            let accepted = admin.set_weight(v1::SetWeightRequest {
                ring: self.ring.to_string(),
                node: self.ring.to_string(),
                weight: Some(self.weight),
                ..v1::SetWeightRequest::default()
            });
            let change = accepted.await.expect("the weight is accepted").change_id;
            let ended = tokio::time::timeout(CHANGE_TIMEOUT, admin.wait_change(&self.ring, change));
            let ended = ended.await.expect("the change ends").expect("a status");
            assert_eq!(ended.state(), v1::ChangeState::Done, "{ended:?}");
        }
    }
}

/// Sends requests that each leave a log entry, a cached response and an audit record.
async fn send_requests(admin: &AdminClient, count: usize) {
    let send = |number: usize| async move {
        let sent = admin.set_retention(v1::SetRetentionRequest {
            ring: KV_RING.to_owned(),
            grace_ms: Some(1_000 + number as u64 % 100),
            ..v1::SetRetentionRequest::default()
        });
        sent.await.expect("the request is accepted");
    };
    stream::iter(0..count)
        .for_each_concurrent(REQUESTS_AT_ONCE, send)
        .await;
}

/// Makes every agent reconnect.
async fn transfer_leadership(cluster: &Cluster, server: usize) {
    let id = server.to_string();
    until(STARTUP_TIMEOUT, "a transfer of leadership", || async {
        let ran = cluster.annulus(&["cluster", "transfer-leader", &id]).await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
}

#[tokio::test]
#[ignore = "long(soak): needs redis-server, haproxy and python3"]
async fn no_daemon_keeps_growing_with_age() {
    let binary = std::env::var("ANNULUS_BIN").unwrap_or_else(|_| crate::BINARY.to_owned());
    let fleet = Fleet::start(Cluster::start_paced(&binary, Duration::from_millis(1)).await).await;
    let cluster = &fleet.cluster;
    let endpoints = cluster.endpoints.iter().map(Endpoint::new);
    let mut config = AdminConfig::new(endpoints.collect::<Result<_, _>>().expect("addresses"));
    config.deadline = STARTUP_TIMEOUT;
    let admin = AdminClient::start(config).expect("valid settings");
    let mut movers = Vec::from(CACHE_RINGS.map(|ring| Mover::new(ring, CACHE_EPOCHS)));
    movers.push(Mover::new(KV_RING, EPOCHS));
    let rounds = scale_for_soak(CHECKED_ROUNDS + 3, ROUNDS);
    let requests = scale_for_soak(REQUESTS / 100, REQUESTS).div_ceil(rounds);

    let mut series = Vec::new();
    for resource in Resource::ALL {
        series.extend(fleet.daemons().map(|daemon| (daemon, resource, Vec::new())));
    }
    for round in 1..=rounds {
        transfer_leadership(cluster, round % cluster.servers.len() + 1).await;
        let moves = (movers.iter_mut()).map(|mover| mover.advance(&admin, round, rounds));
        tokio::join!(join_all(moves), send_requests(&admin, requests));
        fleet.visit().await;
        for (daemon, resource, samples) in &mut series {
            samples.push(resource.measure(daemon.pid(), &cluster.dir().join(&daemon.name)));
        }
        println!("finished round {round} of {rounds}");
    }

    let mut growing = Vec::new();
    for (daemon, resource, samples) in &series {
        let line = format!("{} {resource:?} {samples:?}", daemon.name);
        println!("{line}");
        let is_checked = soak_percent() == 100 || !resource.holds_history();
        if is_checked && resource.keeps_growing(&samples[rounds - CHECKED_ROUNDS..]) {
            growing.push(line);
        }
    }
    cluster.assert_no_panics();
    assert!(growing.is_empty(), "these keep growing: {growing:#?}");
}
