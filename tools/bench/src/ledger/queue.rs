//! Lists the first item of a queue that has consumed many, and of one that has consumed none.

use std::time::Duration;

use annulus_kv::{KvClient, TxnRequest};
use annulus_tests::cluster::Cluster;

use super::{latencies, ring::Ring};
use crate::{
    report::{Goal, Report},
    timing::median,
};

const AT_ONCE: usize = 5_000;

fn key(item: usize) -> String {
    format!("q/{item:09}")
}

/// Adds the items from `first` on, and deletes those before them.
async fn advance(kv: &KvClient, tag: &str, first: usize) {
    let items = first..first + AT_ONCE;
    let mut request = items.fold(TxnRequest::new(tag), |request, item| {
        request.put(key(item), "item")
    });
    for item in first.saturating_sub(AT_ONCE)..first {
        request = request.delete(key(item));
    }
    while let Err(error) = kv.txn(request.clone()).await {
        assert!(error.is_retryable() || error.is_unknown(), "{error}");
    }
}

async fn list_times(kv: &KvClient, tag: &str) -> Vec<f64> {
    latencies(Duration::from_secs(1), async || {
        let listed = kv.txn(TxnRequest::new(tag).list("q/", "", 1)).await;
        assert_eq!(listed.expect("a list").lists[0].len(), 1);
    })
    .await
}

pub async fn measure(report: &mut Report, cluster: &Cluster, quick: bool) {
    let ring = Ring::start(cluster, "queue", 1).await;
    advance(&ring.kv, "fresh", 0).await;
    let (size, mut next) = (if quick { 100_000 } else { 1_000_000 }, 0);
    for consumed in [size, 10 * size] {
        while next <= consumed {
            advance(&ring.kv, "used", next).await;
            next += AT_ONCE;
        }
        let used = list_times(&ring.kv, "used").await;
        let (first, fresh) = (used[0], median(list_times(&ring.kv, "fresh").await));
        report.row(
            format!("ledger: first item of a queue that has consumed {consumed}, p50"),
            median(used),
            "ms",
            Goal::AtMost(3.0 * fresh + 1.0),
            format!("the first list {first:.2} ms; without deletes {fresh:.2} ms"),
        );
    }
    ring.stop().await;
}
