//! A relay follows its cluster to new servers, and never serves another cluster's clients.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

use std::time::Duration;

use annulus_client::Client;
use annulus_relay::{Config, Relay};
use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, HashName, Layout, Replication, RingName, SlotTable,
    Snapshot, snapshot::FORMAT,
};
use shop::Shop;

mod shop;

const CLUSTER: ClusterId = ClusterId(1);
const TIMEOUT: Duration = Duration::from_secs(60);

fn ring(name: &str, epoch: u64) -> Snapshot {
    Snapshot {
        format: FORMAT,
        cluster_id: CLUSTER,
        ring: RingName::new(name).unwrap(),
        generation: Generation(0),
        epoch: Epoch(epoch),
        previous_checksum: Checksum::default(),
        created_at_ms: 0,
        layout: Layout {
            placement_version: 1,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication { rf: 1, w: 1, r: 1 },
            slots: SlotTable::empty(4, 1),
        },
        members: Vec::new(),
        transition: None,
    }
}

#[tokio::test]
async fn a_relay_survives_the_replacement_of_its_upstream() {
    let old = Shop::open(&ring("a", 1)).await;
    let upstream = vec![old.endpoint.parse().unwrap()];
    let config = Config::new(upstream, "127.0.0.1:0".parse().unwrap());
    let relay = Relay::start(config).await.unwrap();
    let builder = |ring| Client::builder(ring).endpoints([relay.local_addr()]);
    let client = builder("a").connect_lazy().unwrap();
    client.ready(TIMEOUT).await.unwrap();

    let new = Shop::open(&ring("a", 5)).await;
    old.publisher()
        .hub
        .announce(CLUSTER, vec![new.endpoint.clone()], 1);
    old.publisher().stop.cancel();
    client.wait_newer_than(Epoch(1), TIMEOUT).await.unwrap();

    // Another cluster takes over the configured address before ring b is first requested.
    old.publisher().hub.announce(ClusterId(2), Vec::new(), 1);
    old.offer(&Snapshot {
        cluster_id: ClusterId(2),
        ..ring("b", 9)
    });
    new.offer(&ring("b", 1));
    let late = builder("b").connect_lazy().unwrap();
    assert_eq!(late.ready(TIMEOUT).await.unwrap().epoch, Epoch(1));

    let foreign = builder("a")
        .cluster_id(ClusterId(2))
        .connect_lazy()
        .unwrap();
    let both = format!(
        "server belongs to cluster {CLUSTER}, expected {}",
        ClusterId(2)
    );
    let refused = async {
        while !foreign
            .status()
            .last_error
            .is_some_and(|error| error.contains(&both))
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, refused).await.unwrap();
}
