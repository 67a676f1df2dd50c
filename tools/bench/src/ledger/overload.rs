//! Transactions that arrive at four times the rate at which their owner completes them.

use std::time::Duration;

use annulus_kv::{KvClient, TxnRequest};
use annulus_tests::cluster::Cluster;
use bytes::Bytes;
use futures::future::join_all;
use tokio::{
    task::JoinSet,
    time::{Instant, interval},
};

use super::{latencies, next, ring::Ring};
use crate::{
    report::{Goal, Report},
    timing::median,
};

const OVERLOAD: f64 = 4.0;
const TAGS: usize = 1_000;

#[derive(Clone, Copy)]
enum Bottleneck {
    Disk,
    Cpu,
    Followers,
}

struct Load {
    kv: KvClient,
    /// All are n1's.
    tags: Vec<String>,
    value: Bytes,
    lists: usize,
}

impl Load {
    fn request(&self) -> TxnRequest {
        let request = TxnRequest::new(&self.tags[next() as usize % TAGS]);
        match self.lists {
            0 => request.put("key", self.value.clone()),
            lists => (0..lists).fold(request, |request, _| request.list("", "", 1)),
        }
    }

    /// The times of the calls of `callers` that each wait for their answers, in ms.
    async fn closed_loop(&self, callers: usize, duration: Duration) -> Vec<f64> {
        let call = async || drop(self.kv.txn(self.request()).await.expect("a commit"));
        join_all((0..callers).map(|_| latencies(duration, call)))
            .await
            .concat()
    }
}

pub async fn measure(report: &mut Report, cluster: &Cluster, quick: bool) {
    let ring = Ring::start(cluster, "overload", 3).await;
    let is_owned = |tag: &String| {
        let route = ring.kv.ring().lookup(tag.as_bytes()).expect("an owner");
        route.owner().node_id.as_str() == "n1"
    };
    let tags = (0..).map(|number| format!("tag-{number}")).filter(is_owned);
    let tags: Vec<String> = tags.take(TAGS).collect();
    for (name, bottleneck) in [
        ("CPU", Bottleneck::Cpu),
        ("disk", Bottleneck::Disk),
        ("followers", Bottleneck::Followers),
    ] {
        for size in [1, 10] {
            let (slow, lists) = match bottleneck {
                Bottleneck::Disk => (0..1, 0),
                Bottleneck::Cpu => (0..0, 1_000 * size),
                Bottleneck::Followers => (1..3, 0),
            };
            for (index, node) in ring.nodes.iter().enumerate() {
                let speed = if slow.contains(&index) {
                    1_000_000 * size
                } else {
                    0
                };
                node.store().pretend_slow(speed as u64);
            }
            let load = Load {
                kv: ring.kv.clone(),
                tags: tags.clone(),
                value: vec![7; 4_000 * size].into(),
                lists,
            };
            let length = Duration::from_secs(if quick { 10 } else { 30 });
            overload(
                report,
                &format!("ledger: overload by {name}, size {size}"),
                &load,
                length,
            )
            .await;
        }
    }
    ring.stop().await;
}

async fn overload(report: &mut Report, case: &str, load: &Load, length: Duration) {
    let (began, callers) = (Instant::now(), if load.lists > 0 { 4 } else { 32 });
    let times = load.closed_loop(callers, length / 3).await;
    let capacity = times.len() as f64 / began.elapsed().as_secs_f64();
    let usual = Duration::from_secs_f64(median(times) / 1e3);

    let (began, mut calls, mut ends) = (Instant::now(), JoinSet::new(), Vec::new());
    let (mut ticks, mut sent) = (interval(Duration::from_millis(1)), 0);
    while began.elapsed() < length {
        ticks.tick().await;
        while f64::from(sent) < began.elapsed().as_secs_f64() * capacity * OVERLOAD {
            sent += 1;
            let (kv, request) = (load.kv.clone(), load.request());
            calls.spawn(async move {
                kv.txn(request)
                    .await
                    .map(drop)
                    .map_err(|error| error.is_unknown())
            });
        }
        ends.extend(std::iter::from_fn(|| calls.try_join_next()).flatten());
    }
    let (seconds, stopped) = (began.elapsed().as_secs_f64(), Instant::now());
    // The callers leave, as an application's do when its own load ends.
    drop(calls);
    let recovery = loop {
        let began = Instant::now();
        if load.kv.txn(load.request()).await.is_ok() && began.elapsed() <= 2 * usual {
            break began - stopped;
        }
    };

    let count = |outcome| ends.iter().filter(|end| **end == outcome).count() as f64;
    let (completed, unknown) = (
        count(Ok(())) / seconds,
        count(Err(true)) / ends.len() as f64,
    );
    let note = format!("of {capacity:.0}/s");
    report.row(
        format!("{case}: completed"),
        completed / capacity,
        "x",
        Goal::AtLeast(0.8),
        note,
    );
    report.row(
        format!("{case}: unknown"),
        100.0 * unknown,
        "%",
        Goal::AtMost(1.0),
        "",
    );
    let name = format!("{case}: time until normal");
    report.row(name, recovery.as_secs_f64(), "s", Goal::AtMost(2.0), "");
}
