//! A node that receives more than it or its followers can write.

use std::{
    sync::{atomic::Ordering, mpsc},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;
use tonic::Request;

use super::cluster::{Cluster, until};
use crate::{
    pb::{self, kv_server::Kv, write_result::Result as Outcome},
    refused::{Cause, Refused},
    server::{
        backpressure::WINDOW, node::Settings, overload::Bottleneck, service::KvService,
        window::MIN_BYTES,
    },
};

/// Sends n0 one batch that writes `key` `count` times.
async fn batch(cluster: &Cluster, key: &[u8], count: usize, timeout_ms: u32) -> Vec<Outcome> {
    let item = pb::BatchItem {
        key: Bytes::copy_from_slice(key),
        value: Some(Bytes::from("batched")),
    };
    let request = pb::BatchRequest {
        stamp: Some(pb::Stamp {
            ring: "test".to_owned(),
            generation: 1,
            epoch: 1,
            hops: 1,
        }),
        items: vec![item; count],
        timeout_ms,
    };
    let service = KvService(cluster.node(0).node.clone());
    let response = service.batch(Request::new(request)).await.unwrap();
    let results = response.into_inner().results.into_iter();
    results.map(|result| result.result.unwrap()).collect()
}

/// Stops a node's disk until the result is dropped.
fn stall(cluster: &Cluster, node: usize, key: &[u8]) -> mpsc::Sender<()> {
    let (resume, stalled) = mpsc::channel::<()>();
    let stall = Box::new(move |_| stalled.recv().unwrap_or_default());
    let store = &cluster.node(node).node.store;
    store
        .submit(cluster.slot(key), Vec::new(), None, stall)
        .unwrap();
    resume
}

/// Has n0 write a value of this size.
async fn put(cluster: &Cluster, key: &[u8], bytes: usize, timeout: Duration) -> Result<u64, Cause> {
    let node = &cluster.node(0).node;
    let (view, deadline) = (node.guard.view(), Instant::now() + timeout);
    let items = vec![(Bytes::copy_from_slice(key), Some(vec![7; bytes].into()))];
    let written = node.write(view.place(cluster.slot(key)), view.stamp(), items, deadline);
    let written = written.await.and_then(|mut results| results.remove(0));
    written
        .map(|version| version.seq)
        .map_err(|refused| refused.cause)
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_beyond_what_a_stalled_disk_or_quorum_takes_are_refused_without_a_position() {
    let replicas = Bottleneck::Replicas("n1 and n2".to_owned());
    for (stalled, bottleneck) in [(&[0][..], Bottleneck::Disk), (&[1, 2], replicas)] {
        let cluster = Cluster::start(3, 3).await;
        let (node, key) = (&cluster.node(0).node, cluster.key_of(&[0, 1, 2], 0));
        let stalls: Vec<_> = stalled
            .iter()
            .map(|node| stall(&cluster, *node, &key))
            .collect();
        let patient = Duration::from_secs(60);
        let refused = async {
            until("the first write", || {
                node.pending.load(Ordering::Relaxed) == 1
            })
            .await;
            let slot = cluster.slot(&key);
            until("the bottleneck", || {
                node.write_bottleneck(slot) == bottleneck
            })
            .await;
            let cause = put(&cluster, &key, 1, Duration::from_millis(100))
                .await
                .unwrap_err();
            drop(stalls);
            cause
        };
        let (first, refused) = tokio::join!(put(&cluster, &key, MIN_BYTES, patient), refused);
        assert!(
            matches!(&refused, Cause::Unavailable(text) if text.contains(&bottleneck.cause())),
            "{refused}"
        );
        assert_eq!(
            (first, put(&cluster, &key, 1, patient).await),
            (Ok(1), Ok(2))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_lags_takes_bounded_memory_and_still_gets_each_slots_last_write() {
    let small = |_| Settings {
        memory_bytes: Some(0),
        ..Settings::default()
    };
    let cluster = Cluster::start_with(3, 3, small).await;
    let (node, busy) = (&cluster.node(0).node, cluster.key_of(&[0, 1, 2], 0));
    let mut others = (0..).map(|number: u32| format!("quiet{number}").into_bytes());
    let is_other = |slot| slot != cluster.slot(&busy) && node.guard.view().owns(slot);
    let quiet = others.find(|key| is_other(cluster.slot(key))).unwrap();
    let (stalled, patient) = (stall(&cluster, 2, &busy), Duration::from_secs(60));
    let limit = node.backpressure.shares.backlog;
    // The first write stays in the message that the follower is working on.
    put(&cluster, &busy, 1 << 20, patient).await.unwrap();
    put(&cluster, &quiet, 10_000, patient).await.unwrap();
    for _ in 0..(limit >> 20) + 2 {
        put(&cluster, &busy, 1 << 20, patient).await.unwrap();
    }
    assert!(node.peer_queues(&"n2".parse().unwrap()).bytes() < limit);
    drop(stalled);
    until("the last write", || cluster.has(2, &quiet, &[7; 10_000])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_node_rejects_batches_without_effect_and_accepts_single_writes() {
    let cluster = Cluster::start(3, 3).await;
    let key = cluster.key_of(&[0, 1, 2], 0);
    cluster.node(0).node.batch_window.forget_permits(WINDOW);

    let Outcome::Refused(refused) = batch(&cluster, &key, 1, 20).await.remove(0) else {
        panic!("the batch was written");
    };
    let cause = Refused::from(refused).cause;
    assert!(matches!(cause, Cause::Unavailable(_)), "{cause:?}");
    let written = cluster.client().await.put(&key, "single").await.unwrap();
    assert_eq!(written.version.seq, 1, "the batch took no position");
}
