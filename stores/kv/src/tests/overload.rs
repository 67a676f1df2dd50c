//! A node that receives more batches than it can write.

use std::sync::{atomic::Ordering, mpsc};

use bytes::Bytes;
use futures::future::join_all;
use tonic::Request;

use super::cluster::{Cluster, until};
use crate::{
    limits::MAX_BATCH_ITEMS,
    pb::{self, kv_server::Kv, write_result::Result as Outcome},
    refused::{Cause, Refused},
    server::{backpressure::WINDOW, service::KvService},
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

#[tokio::test(flavor = "multi_thread")]
async fn batches_queue_behind_a_stalled_disk_and_all_succeed() {
    let cluster = Cluster::start(3, 3).await;
    let (node, key) = (&cluster.node(0).node, cluster.key_of(&[0, 1, 2], 0));
    // The first write prepares the slot, so that each later batch starts on its first poll.
    batch(&cluster, &key, 1, 60_000).await;
    let (resume, stalled) = mpsc::channel::<()>();
    let stall = Box::new(move |_| stalled.recv().unwrap_or_default());
    node.store
        .submit(cluster.slot(&key), Vec::new(), None, stall)
        .unwrap();

    let count = WINDOW / MAX_BATCH_ITEMS + 1;
    let batches = (0..count).map(|_| batch(&cluster, &key, MAX_BATCH_ITEMS, 60_000));
    let mut batches = Box::pin(tokio::task::unconstrained(join_all(batches)));
    assert!(futures::poll!(&mut batches).is_pending());
    until("exactly one window of writes has started", || {
        node.pending.load(Ordering::Relaxed) == WINDOW
    })
    .await;

    drop(resume);
    let outcomes = batches.await.into_iter().flatten();
    let written = outcomes.filter(|outcome| matches!(outcome, Outcome::Written(_)));
    assert_eq!(written.count(), count * MAX_BATCH_ITEMS);
    assert_eq!(node.batch_window.available_permits(), WINDOW);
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
