//! The pause that clients see when six `kv` processes change their hash at 2^14 slots, and when a
//! ring with one replica switches to a joining node. Also whether the servers keep their leader while
//! 120 empty nodes change their hash.

use std::time::{Duration, Instant};

use annulus_kv::KvClient;
use annulus_ring::Epoch;
use annulus_tests::cluster::{Cluster, RingPlan, json_u64};
use futures::future::join_all;
use tokio::sync::watch;

use crate::{
    moving,
    report::{Goal, Report},
    storage::Data,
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
/// The repartition of many nodes is abandoned after this long.
const WIDE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time that many nodes get to finish their bootstrap, before the measurement.
const WIDE_WARM_UP: Duration = Duration::from_secs(15);

pub fn measure(report: &mut Report, quick: bool) {
    let (sizes, rounds) = if quick {
        ([10_000, 100_000], 1)
    } else {
        ([100_000, 1_000_000], 3)
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if report.wants("hash") {
        let pauses = sizes.map(|keys| {
            let runs = runtime.block_on(repartitions(keys, rounds));
            rows(
                report,
                &format!("hash, {keys} keys"),
                &runs,
                Goal::AtMost(1.0),
            )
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
        let run = runtime.block_on(single_replica_join(sizes[0]));
        rows(
            report,
            &format!("single, {} keys", sizes[0]),
            &[run],
            Goal::None,
        );
    }
    if report.wants("wide") {
        let nodes = if quick { 30 } else { 120 };
        let (took, elections) = runtime.block_on(wide_repartition(nodes));
        let name = format!("wide, {nodes} empty nodes");
        let goal = Goal::AtMost(WIDE_TIMEOUT.as_secs_f64());
        report.row(format!("{name}: whole change"), took, "s", goal, "");
        let goal = Goal::AtMost(0.0);
        report.row(format!("{name}: elections"), elections, "terms", goal, "");
    }
}

/// The timings of one ring change, in seconds.
struct Run {
    /// The highest latency of a write that was acknowledged in a new ownership term, that is, after the
    /// switch.
    pause: f64,
    /// The highest latency of a write that was acknowledged before the switch.
    while_copying: f64,
    total: f64,
}

/// Reports the median timings of the runs, and returns the median write pause.
fn rows(report: &mut Report, name: &str, runs: &[Run], goal: Goal) -> f64 {
    let mut row = |what: &str, of: fn(&Run) -> f64, goal| {
        let all = Vec::from_iter(runs.iter().map(of));
        let (note, middle) = (format!("median of {all:.2?}"), median(all));
        report.row(format!("{name}: {what}"), middle, "s", goal, note);
        middle
    };
    row("whole change", |run| run.total, Goal::None);
    row(
        "longest write while copying",
        |run| run.while_copying,
        Goal::None,
    );
    row("pause", |run| run.pause, goal)
}

pub async fn start(dir: &std::path::Path) -> Cluster {
    let link = dir.join(moving::ANNULUS);
    std::os::unix::fs::symlink(moving::measured_binary(), &link).expect("a link to the binary");
    Cluster::start(link.to_str().expect("a UTF-8 path")).await
}

async fn fill(cluster: &Cluster, keys: usize) -> KvClient {
    let client = KvClient::new(cluster.client(RING).await);
    let value_bytes = VALUE.len();
    Data { keys, value_bytes }.load(&client).await;
    client
}

async fn repartitions(keys: usize, rounds: u64) -> Vec<Run> {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = start(dir.path()).await;
    let plan = RingPlan {
        slot_bits: 14,
        grace: "1h",
        ..RingPlan::small(RING)
    };
    cluster.bootstrap_new_ring(plan, &NODES).await;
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

/// Returns the seconds that a repartition of empty nodes took, and the Raft terms that began meanwhile.
async fn wide_repartition(nodes: usize) -> (f64, f64) {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = start(dir.path()).await;
    let plan = RingPlan {
        slot_bits: 14,
        grace: "1h",
        ..RingPlan::small(RING)
    };
    let names = Vec::from_iter((1..=nodes).map(|n| format!("n{n}")));
    let zones = ["z1", "z2", "z3"].into_iter().cycle();
    let members = Vec::from_iter(names.iter().map(String::as_str).zip(zones));
    cluster.bootstrap_new_ring(plan, &members).await;
    tokio::time::sleep(WIDE_WARM_UP).await;
    let before = raft_term(&cluster).await;
    let began = Instant::now();
    let mut command = tokio::process::Command::new(cluster.binary());
    command
        .args(["ring", "convert", RING, "--hash", "siphash-2-4"])
        .args(["--endpoints", &cluster.endpoints.join(",")])
        .kill_on_drop(true);
    if let Ok(output) = tokio::time::timeout(WIDE_TIMEOUT, command.output()).await {
        let output = output.expect("the command runs");
        assert!(output.status.success(), "{output:?}");
    }
    let took = began.elapsed().as_secs_f64();
    tokio::time::sleep(AFTERWARD).await;
    (took, (raft_term(&cluster).await - before) as f64)
}

pub async fn raft_term(cluster: &Cluster) -> u64 {
    let _leader = cluster.leader().await;
    let status = cluster.annulus(&["cluster", "status", "-o", "json"]).await;
    json_u64(&status.done().json()["term"])
}

async fn single_replica_join(keys: usize) -> Run {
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

/// Runs a command, and times writes meanwhile.
async fn under_writes(cluster: &Cluster, client: &KvClient, args: &[&str]) -> Run {
    let before = Epoch(cluster.epoch(RING).await);
    let (running, ended) = watch::channel(());
    let writer = async |writer: usize| {
        let mut times = Vec::new();
        for n in (0..).take_while(|_| ended.has_changed().is_ok()) {
            let start = Instant::now();
            let key = format!("writer {writer} key {n}");
            let written = client.put(key.as_bytes(), &VALUE[..]).await;
            let is_new = written.expect("a write").version.reign > before;
            times.push((is_new, start.elapsed().as_secs_f64()));
            tokio::time::sleep(WRITE_EVERY).await;
        }
        times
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
    let (times, took) = tokio::join!(join_all((0..WRITERS).map(writer)), command);
    let longest = |new: bool| {
        let times = times.iter().flatten().filter(|(is_new, _)| *is_new == new);
        times
            .map(|(_, time)| *time)
            .reduce(f64::max)
            .expect("writes before and after the switch")
    };
    Run {
        pause: longest(true),
        while_copying: longest(false),
        total: took.as_secs_f64(),
    }
}
