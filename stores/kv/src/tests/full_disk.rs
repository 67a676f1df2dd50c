//! Nodes whose disks are full.

use std::time::Duration;

use annulus_agent::guard::Stamp;
use annulus_ring::Position;
use bytes::Bytes;
use tokio::time::Instant;

use super::cluster::{Cluster, until};
use crate::refused::Cause;

/// Writes `key` once on its owner n0.
async fn put(cluster: &Cluster, key: &[u8], value: &'static str) -> Result<Position, Cause> {
    write(cluster, key, Some(Bytes::from(value))).await
}

async fn write(cluster: &Cluster, key: &[u8], value: Option<Bytes>) -> Result<Position, Cause> {
    let node = &cluster.node(0).node;
    let view = node.guard.view();
    let stamp = Stamp {
        generation: view.generation(),
        epoch: view.epoch(),
    };
    let items = vec![(Bytes::copy_from_slice(key), value)];
    let deadline = Instant::now() + Duration::from_secs(20);
    let written = node.write(view.place(cluster.slot(key)), stamp, items, deadline);
    let written = written.await.and_then(|mut results| results.remove(0));
    written.map_err(|refused| refused.cause)
}

async fn get(cluster: &Cluster, key: &[u8]) -> Bytes {
    let found = cluster.client().await.get(key).await.unwrap();
    found.value.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_owner_serves_reads_and_rejects_writes_without_effect() {
    let cluster = Cluster::start(3, 3).await;
    let (store, key) = (&cluster.node(0).node.store, cluster.key_of(&[0, 1, 2], 0));
    put(&cluster, &key, "first").await.unwrap();
    store.pretend_full(true);
    let rejected = put(&cluster, &key, "rejected").await;
    assert!(
        matches!(rejected, Err(Cause::Unavailable(_))),
        "{rejected:?}"
    );
    assert_eq!(get(&cluster, &key).await, "first");
    store.pretend_full(false);
    assert_eq!(put(&cluster, &key, "second").await.unwrap().seq, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_replica_stores_no_writes_and_catches_up_when_space_returns() {
    let cluster = Cluster::start(3, 3).await;
    let (store, key) = (&cluster.node(1).node.store, cluster.key_of(&[0, 1, 2], 0));
    store.pretend_full(true);
    put(&cluster, &key, "value").await.unwrap();
    let (peers, n1) = (
        &cluster.node(0).node.full_peers,
        &cluster.snapshot.members[1],
    );
    until("the owner to learn of it", || peers.contains(&n1.node_id)).await;
    assert!(!cluster.has(1, &key, b"value"));
    store.pretend_full(false);
    until("n1 to catch up", || cluster.has(1, &key, b"value")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_stay_readable_when_full_replicas_leave_no_write_quorum() {
    let cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    for replica in [1, 2] {
        cluster.node(replica).node.store.pretend_full(true);
    }
    // The owner commits this write before it knows that its replicas are full.
    put(&cluster, &key, "last").await.unwrap();
    let rejected = put(&cluster, &key, "rejected").await;
    assert!(
        matches!(rejected, Err(Cause::Unavailable(_))),
        "{rejected:?}"
    );
    assert_eq!(get(&cluster, &key).await, "last");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_reaches_every_replica_although_all_are_full() {
    let cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    put(&cluster, &key, "first").await.unwrap();
    (1..3).for_each(|node| cluster.node(node).node.store.pretend_full(true));
    put(&cluster, &key, "last").await.unwrap();
    cluster.node(0).node.store.pretend_full(true);
    write(&cluster, &key, None).await.unwrap();
    for node in 0..3 {
        let stored = || {
            cluster
                .node(node)
                .node
                .store
                .get(cluster.slot(&key), &key)
                .unwrap()
        };
        until("the delete to arrive", || {
            stored().is_some_and(|record| record.value.is_none())
        })
        .await;
    }
}
