//! Fencing of former owners, and writes that are in flight during an epoch change.

use std::time::Duration;

use annulus_agent::store::RangeStore;
use annulus_ring::{Epoch, Position, SessionId, Step};
use bytes::Bytes;

use super::cluster::{Cluster, until};

/// Without a safety window, the replicas' seals stop an isolated owner before another one takes over.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sealed_replicas_stop_an_old_owner_from_acknowledging_without_a_safety_window() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    let hasty = cluster.client_with(Duration::from_millis(1_500)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    client.put(&key, "old").await.unwrap();
    cluster.until_all_have(&key, b"old").await;
    // A failover begins: n1 and n2 seal the ownership term, and n0 is unaware of it.
    cluster.next_epoch(&[slot], false);
    for node in 1..3 {
        cluster.adopt_sealed(node, slot);
    }
    let late = Some(Bytes::from("late"));
    cluster.write_unacknowledged(&hasty, &key, late).await;
    assert!(!cluster.has(1, &key, b"late") && !cluster.has(2, &key, b"late"));
    // A linearizable read does not return the unacknowledged write either.
    assert!(hasty.get(&key).await.is_err());
    cluster.hand_over(slot, &[1, 0, 2]);
    let reign = [(slot, cluster.snapshot.epoch)];
    for node in 0..3 {
        cluster.node(node).node.store.begin_reign(&reign).unwrap();
    }
    cluster.publish();
    client
        .ring()
        .wait_newer_than(Epoch(2), Duration::from_secs(10))
        .await
        .unwrap();
    let found = client.get(&key).await.unwrap();
    assert_eq!(found.value, Some(Bytes::from("old")));
}

/// The owner's safety window expires while a write is being replicated. The write reaches a quorum, but
/// another node may own the slot by then.
#[tokio::test(flavor = "multi_thread")]
async fn a_replicated_write_is_not_acknowledged_after_the_safety_window_expires() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client_with(Duration::from_secs(20)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let owner = cluster.node(0).node.guard.clone();
    owner.confirm_for(Duration::from_secs(3_600));
    client.put(&key, "old").await.unwrap();
    cluster.next_epoch(&[slot], false);
    for node in 1..3 {
        cluster.adopt_sealed(node, slot);
    }
    let write = tokio::spawn({
        let (client, key) = (client.clone(), key.clone());
        async move { client.put(&key, "late").await }
    });
    until("n0 admitted it", || cluster.has(0, &key, b"late")).await;
    owner.confirm_for(Duration::ZERO);
    // The seals are lifted, so both replicas store the write.
    cluster.publish();
    until("they hold it", || {
        cluster.has(1, &key, b"late") && cluster.has(2, &key, b"late")
    })
    .await;
    let unknown = write.await.unwrap().unwrap_err();
    assert!(unknown.is_unknown(), "{unknown}");
    // The node also rejects further reads and writes.
    let brief = cluster.client_with(Duration::from_millis(500)).await;
    assert!(brief.get(&key).await.is_err() && brief.put(&key, "x").await.is_err());
}

/// The replicas reach the joint step before the owner, and reject the write's old epoch. Unless the
/// owner resends it under the new epoch, the write and that epoch would wait for each other forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_rejected_for_its_old_epoch_succeeds_once_the_owner_has_the_new_epoch() {
    let mut cluster = Cluster::start(4, 3).await;
    let client = cluster.client_with(Duration::from_secs(20)).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    let gainer = &cluster.node(3).node.store;
    gainer.open_staging(SessionId(1), 1, &[slot]).unwrap();
    cluster.transit(slot, &[0, 3, 2], Some(Step::Writing));
    cluster.publish();
    client.put(&key, "first").await.unwrap();
    until("n1 and n2 have it", || {
        cluster.has(1, &key, b"first") && cluster.has(2, &key, b"first")
    })
    .await;
    cluster.transit(slot, &[0, 3, 2], Some(Step::Joint));
    (1..4).for_each(|node| cluster.adopt(node));
    let writing = tokio::spawn({
        let (client, key) = (client.clone(), key.clone());
        async move { client.put(&key, "second").await }
    });
    until("the owner has committed it", || {
        cluster.has(0, &key, b"second")
    })
    .await;
    let refused = |node: usize| !cluster.has(node, &key, b"second");
    assert!(refused(1) && refused(2) && !writing.is_finished());
    cluster.publish();
    let guard = &cluster.node(0).guard;
    let drained = guard.drained(vec![slot], guard.view().seq);
    tokio::time::timeout(Duration::from_secs(10), drained)
        .await
        .expect("the epoch waits for a write that waits for the epoch");
    let written = writing.await.unwrap().unwrap();
    let same = Position::new(Epoch(1), 2);
    assert_eq!(written.version, same, "stamped anew, in its place");
    assert!(cluster.has(1, &key, b"second") || cluster.has(2, &key, b"second"));
}
