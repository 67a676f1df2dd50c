//! The pause that clients see when six `kv` processes change their hash at 2^14 slots, and when a
//! ring with one replica switches to a joining node.

use std::time::{Duration, Instant};

use annulus_kv::KvClient;
use annulus_tests::cluster::{Cluster, RingPlan};
use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::watch;

use crate::{
    bulk, moving,
    report::{Goal, Report},
    timing::median,
};

const RING: &str = "cutover";
const NODES: [(&str, &str); 6] = [
    ("n1", "z1"),
    ("n2", "z2"),
    ("n3", "z3"),
    ("n4", "z1"),
    ("n5", "z2"),
    ("n6", "z3"),
];
static VALUE: [u8; 100] = [b'v'; 100];
const WRITERS: usize = 4;
const WRITE_EVERY: Duration = Duration::from_millis(20);
/// Writes that end this long after the command are still counted.
const AFTERWARD: Duration = Duration::from_secs(2);

pub fn measure(report: &mut Report, quick: bool) {
    let (sizes, rounds) = if quick {
        ([10_000, 100_000], 1)
    } else {
        ([100_000, 1_000_000], 3)
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if report.wants("hash") {
        let pauses = sizes.map(|keys| {
            let (pauses, times): (Vec<_>, Vec<_>) = runtime
                .block_on(repartitions(keys, rounds))
                .into_iter()
                .unzip();
            let note = format!("median of {pauses:.2?}; the whole change took {times:.0?} s");
            let pause = median(pauses);
            report.row(
                format!("hash: longest write, {keys} keys"),
                pause,
                "s",
                Goal::AtMost(1.0),
                note,
            );
            pause
        });
        let ratio = (pauses[0] / pauses[1]).max(pauses[1] / pauses[0]);
        report.row(
            "hash: longer pause / shorter pause",
            ratio,
            "x",
            Goal::AtMost(1.5),
            "",
        );
    }
    if report.wants("single") {
        let (pause, time) = runtime.block_on(single_replica_join(sizes[0]));
        let what = format!("single: longest write in a join, {} keys", sizes[0]);
        report.row(
            what,
            pause,
            "s",
            Goal::None,
            format!("the join took {time:.0} s"),
        );
    }
}

async fn start(dir: &std::path::Path) -> Cluster {
    let link = dir.join(moving::ANNULUS);
    std::os::unix::fs::symlink(moving::measured_binary(), &link).expect("a link to the binary");
    Cluster::start(link.to_str().expect("a UTF-8 path")).await
}

async fn fill(cluster: &Cluster, keys: usize) -> KvClient {
    let client = KvClient::new(cluster.client(RING).await);
    let keys = (0..keys).map(|n| Bytes::from(format!("{n:016}")));
    bulk::load(&client, keys.collect(), &VALUE).await;
    client
}

async fn repartitions(keys: usize, rounds: u64) -> Vec<(f64, f64)> {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = start(dir.path()).await;
    let plan = RingPlan {
        slot_bits: 14,
        grace: "1h",
        ..RingPlan::small(RING)
    };
    cluster.founded_ring(plan, &NODES).await;
    let client = fill(&cluster, keys).await;
    let mut results = Vec::new();
    for round in 0..rounds {
        let hash = ["siphash-2-4", "xxh3-64"][round as usize % 2];
        results.push(
            under_writes(
                &cluster,
                &client,
                &["ring", "convert", RING, "--hash", hash],
            )
            .await,
        );
    }
    results
}

async fn single_replica_join(keys: usize) -> (f64, f64) {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = start(dir.path()).await;
    let create = [
        "ring",
        "create",
        RING,
        "--rf=1",
        "--w=1",
        "--r=1",
        "--soak=0s",
    ];
    let _ = cluster.annulus(&create).await.done();
    cluster.bootstrap(RING, &NODES[..2]).await;
    let client = fill(&cluster, keys).await;
    cluster.add_nodes(RING, &NODES[2..3]).await;
    under_writes(&cluster, &client, &["node", "join", RING, "n3"]).await
}

/// Runs a command. Returns the longest write from its start to its end, and its own time, in seconds.
async fn under_writes(cluster: &Cluster, client: &KvClient, args: &[&str]) -> (f64, f64) {
    let (running, ended) = watch::channel(());
    let writer = async |writer: usize| {
        let mut longest = Duration::ZERO;
        for n in (0..).take_while(|_| ended.has_changed().is_ok()) {
            let start = Instant::now();
            let key = format!("writer {writer} key {n}");
            client
                .put(key.as_bytes(), &VALUE[..])
                .await
                .expect("a write");
            longest = longest.max(start.elapsed());
            tokio::time::sleep(WRITE_EVERY).await;
        }
        longest
    };
    let command = async move {
        let start = Instant::now();
        let mut command = tokio::process::Command::new(cluster.binary());
        command
            .args(args)
            .args(["--endpoints", &cluster.endpoints.join(",")]);
        let output = command.output().await.expect("the command runs");
        assert!(output.status.success(), "{output:?}");
        let took = start.elapsed();
        tokio::time::sleep(AFTERWARD).await;
        drop(running);
        took
    };
    let (longest, took) = tokio::join!(join_all((0..WRITERS).map(writer)), command);
    (
        longest.into_iter().max().unwrap_or_default().as_secs_f64(),
        took.as_secs_f64(),
    )
}
