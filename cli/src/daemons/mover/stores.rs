//! Probes the stores. An external ring has no agents, so no other daemon notices a dead store.

use std::{collections::BTreeSet, time::Duration};

use annulus_client::{AdminClient, Client};
use annulus_proto::v1::{self, store_probes::Probe};
use annulus_ring::{Availability, Member};
use futures::{StreamExt as _, stream};
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tracing::warn;

const INTERVAL: Duration = Duration::from_secs(15);
/// How often an unreachable store is tried again, so that its return shows promptly.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_PROBES: usize = 64;

type Labels = [(&'static str, String); 2];

/// Registers the gauge, and returns the endless task that updates it and sends the results to the leader.
/// If the mover's audits probe the stores too, it sends only failures, because a store that hangs keeps its port open.
pub fn monitor(
    client: Client,
    admin: AdminClient,
    audits_probe: bool,
    registry: &mut Registry,
) -> impl Future<Output = ()> + use<> {
    let gauges = Family::<Labels, Gauge>::default();
    let help = "1 if the store of an owner that is not marked down accepts connections";
    registry.register("mover_store_reachable", help, gauges.clone());
    async move {
        let mover_id = admin.request_id();
        drop(client.ready(INTERVAL).await);
        loop {
            let probes = stream::iter(owners(&client)).map(probe);
            let mut results: Vec<_> = probes.buffer_unordered(CONCURRENT_PROBES).collect().await;
            gauges.clear();
            for result in &results {
                let labels = [
                    ("ring", client.ring().to_string()),
                    ("node", result.node.clone()),
                ];
                gauges
                    .get_or_create(&labels)
                    .set(result.error.is_none().into());
            }
            results.retain(|result| !audits_probe || result.error.is_some());
            let failed = results.iter().filter(|result| result.error.is_some());
            let failed = failed.map(|result| result.node.clone()).collect();
            let request = v1::AuditStoresRequest {
                ring: client.ring().to_string(),
                probes: Some(v1::StoreProbes {
                    mover_id: mover_id.clone(),
                    results,
                }),
                ..Default::default()
            };
            // The gauge must stay current while the servers are down.
            let (reported, _) = tokio::join!(
                timeout(INTERVAL, admin.audit_stores(request)),
                timeout(INTERVAL, first_return(&client, failed))
            );
            if let Ok(Err(error)) = reported {
                warn!(%error, "cannot report the probes of the stores");
            }
        }
    }
}

/// Resolves once one of the `failed` nodes accepts a connection.
async fn first_return(client: &Client, failed: BTreeSet<String>) {
    if failed.is_empty() {
        return std::future::pending().await;
    }
    loop {
        sleep(RETRY_INTERVAL).await;
        let mut retried = owners(client);
        retried.retain(|owner| failed.contains(owner.node_id.as_str()));
        let mut probes = stream::iter(retried)
            .map(probe)
            .buffer_unordered(CONCURRENT_PROBES);
        while let Some(result) = probes.next().await {
            if result.error.is_none() {
                return;
            }
        }
    }
}

/// The members that own a slot and are not marked down.
fn owners(client: &Client) -> Vec<Member> {
    let Some(lookup) = client.current() else {
        return Vec::new();
    };
    let slots = lookup.snapshot().layout.slots.slots();
    let owners = BTreeSet::from_iter(slots.filter_map(|slot| lookup.sets(slot).owner()));
    let members = owners.into_iter().filter_map(|owner| lookup.member(owner));
    members
        .filter(|member| member.availability == Availability::Up)
        .cloned()
        .collect()
}

async fn probe(owner: Member) -> Probe {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(owner.endpoint.as_str())).await;
    Probe {
        node: owner.node_id.to_string(),
        address: owner.endpoint.to_string(),
        error: match connected {
            Ok(connected) => connected.err().map(|error| error.to_string()),
            Err(_) => Some(format!("no answer within {CONNECT_TIMEOUT:?}")),
        },
    }
}
