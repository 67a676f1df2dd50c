//! What a new owner writes again, and how a slot continues after a failed write.

use std::time::Duration;

use annulus_agent::store::RangeStore;
use annulus_ring::{Handle, Position, Replication, Slot, SlotTable};
use bytes::Bytes;
use futures::future::join_all;

use super::cluster::{Cluster, until};

/// Hands the slot to n1, and returns how many records it has rewritten before its first write.
async fn rewritten_in_handover(cluster: &mut Cluster, key: &[u8]) -> u64 {
    let slot = cluster.slot(key);
    cluster.hand_over(slot, &[1, 0, 2]);
    let term = [(slot, cluster.snapshot.epoch)];
    cluster.node(1).node.store.begin_reign(&term).unwrap();
    cluster.publish();
    let written = cluster.client().await.put(key, "next").await.unwrap();
    let rewritten = cluster.node(1).node.store.stats().rewritten.get();
    assert_eq!(written.version.seq, rewritten + 1);
    rewritten
}

/// Three replicas of one key, and its slot and position.
async fn written() -> (Cluster, Vec<u8>, Slot, Position) {
    let cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let written = cluster.client().await.put(&key, "v").await.unwrap();
    cluster.until_all_have(&key, b"v").await;
    let slot = cluster.slot(&key);
    (cluster, key, slot, written.version)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_handover_of_an_idle_slot_rewrites_nothing() {
    let (mut cluster, key, slot, position) = written().await;
    let knows = |node| cluster.node(node).node.store.acknowledged(slot) == Some(position);
    until("every replica to know", || (0..3).all(knows)).await;
    assert_eq!(rewritten_in_handover(&mut cluster, &key).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_publishes_its_acknowledged_position_when_it_seals() {
    let (mut cluster, key, slot, position) = written().await;
    // The slot would otherwise be published as an idle one.
    cluster.node(0).node.lanes.take_active();
    cluster.adopt_sealed(0, slot);
    let successor = cluster.node(1).node.store.clone();
    until("the successor to know", || {
        successor.acknowledged(slot) == Some(position)
    })
    .await;
    assert_eq!(rewritten_in_handover(&mut cluster, &key).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_owner_serves_an_unacknowledged_write_only_at_a_position_of_its_own_term() {
    let mut cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    let slot = cluster.slot(&key);
    cluster.next_epoch(&[], false);
    (1..3).for_each(|node| cluster.adopt_sealed(node, slot));
    let hasty = cluster.client_with(Duration::from_millis(300)).await;
    let value = Some(Bytes::from("stranded"));
    cluster
        .write_unacknowledged(&hasty, &key, value.clone())
        .await;
    cluster.hand_over(slot, &[0, 2, 1]);
    cluster.publish();
    let found = cluster.client().await.get(&key).await.unwrap();
    let position = Position::new(cluster.snapshot.epoch, 1);
    assert_eq!((found.value, found.version), (value, Some(position)));
    assert!(cluster.has(1, &key, b"stranded") || cluster.has(2, &key, b"stranded"));
}

/// No view changes meanwhile, so this needs no leader.
#[tokio::test(flavor = "multi_thread")]
async fn positions_keep_rising_while_commits_fail() {
    for list in [&[0, 1, 2][..], &[0]] {
        let mut cluster = Cluster::start(3, 3).await;
        if let [only] = list {
            cluster.next_epoch(&[], false);
            let layout = &mut cluster.snapshot.layout;
            layout.replication = Replication { rf: 1, w: 1, r: 1 };
            layout.slots = SlotTable::empty(layout.slots.bits(), 1);
            for slot in layout.slots.slots() {
                layout.slots.set(slot, &[Handle(*only)]);
            }
            cluster.publish();
        }
        let client = cluster.client().await;
        let slot = cluster.slot(&cluster.key_of(list, 0));
        let keys = (0..).map(|number| cluster.key_of(list, number));
        let keys: Vec<_> = keys
            .filter(|key| cluster.slot(key) == slot)
            .take(10)
            .collect();
        let mut highest = Position::default();
        for round in 0..6 {
            let fails = round % 2 == 0;
            cluster.node(0).node.store.fail_commits(fails);
            let value = format!("round {round}");
            let puts = join_all(keys.iter().map(|key| client.put(key, value.clone()))).await;
            assert_eq!(puts.iter().any(Result::is_err), fails, "{puts:?}");
            let mut positions = Vec::new();
            for (key, put) in keys.iter().zip(puts) {
                let Ok(written) = put else { continue };
                positions.push(written.version);
                assert_eq!(client.get(key).await.unwrap().value.unwrap(), value);
            }
            positions.sort();
            for position in positions {
                assert!(std::mem::replace(&mut highest, position) < position);
            }
        }
        assert_eq!(
            cluster.node(0).node.store.last_position(slot).unwrap(),
            highest
        );
    }
}
