//! Client-visible effects of data movement: the write pause at a handover, and retries during a join.
//! This binary also runs the three servers and five nodes, as processes on loopback.
//!
//! A handover's pause is the latency of the write that spans it: the write starts before or while the old
//! owner has the slot sealed, and the new owner acknowledges it. Each slot has one writer that writes
//! every few milliseconds. The latency of other writes is reported for comparison.

use std::{
    collections::BTreeMap,
    process::ExitCode,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use annulus_kv::KvClient;
use annulus_ring::{Epoch, Slot};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, NodePlan, RingPlan},
    timeline::Timeline,
};

use crate::report::{Goal, Report};

const RING: &str = "bench";
const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];
/// The interval between writes to a slot, short enough that a write spans almost every handover.
const PACE: Duration = Duration::from_millis(8);
/// Each load's label and slot bits, with one writer per slot. All processes share one machine, so the
/// higher load slows handovers as well as writes.
const LOADS: [(&str, u8); 2] = [("250 writes/s", 1), ("2,000 writes/s", 4)];

/// When invoked under this name, this program acts as the `annulus` binary.
pub const ANNULUS: &str = "annulus";

/// The binary that `ANNULUS_BIN` names, to compare builds; by default this program.
pub fn measured_binary() -> std::path::PathBuf {
    let named = std::env::var_os("ANNULUS_BIN");
    named
        .map_or_else(std::env::current_exe, std::fs::canonicalize)
        .expect("the binary exists")
}

/// Runs the `annulus` CLI and returns its exit code.
pub fn as_annulus() -> i32 {
    let code = annulus_cli::run();
    i32::from(code != ExitCode::SUCCESS)
}

pub fn measure(report: &mut Report, quick: bool) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let names = tempfile::tempdir().expect("a directory");
        let binary = names.path().join(ANNULUS);
        let this = measured_binary();
        std::os::unix::fs::symlink(this, &binary).expect("a link to the binary");
        for (load, slot_bits) in LOADS {
            let mut cluster = Cluster::start(binary.to_str().expect("a UTF-8 path")).await;
            let plan = RingPlan {
                slot_bits,
                ..RingPlan::small(RING)
            };
            cluster.bootstrap_new_ring(plan, &NODES).await;
            let timeline = Timeline::watch(&cluster, RING, 1).await;
            let client = KvClient::new(cluster.client(RING).await);
            let required = if quick { 20 } else { 100 };
            hand_overs(report, load, &cluster, &client, required).await;
            join(report, load, &mut cluster, &timeline).await;
            cluster.kill_servers().await;
        }
    });
}

/// The latency and ownership term of one write.
#[derive(Clone, Copy)]
struct Write {
    took: Duration,
    term: Epoch,
}

/// One writer task per slot. Each task returns its writes in order.
pub struct Writers {
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Vec<Write>>>,
    hand_overs: Arc<Mutex<usize>>,
}

impl Writers {
    fn start(client: &KvClient) -> Self {
        Self::with_keys(client, keys(client))
    }

    pub fn with_keys(client: &KvClient, keys: BTreeMap<Slot, Vec<u8>>) -> Self {
        let (stop, hand_overs) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let turn = PACE / keys.len() as u32;
        let tasks = (0..)
            .zip(keys.into_values())
            .map(|(at, key)| {
                tokio::spawn(write(
                    client.clone(),
                    key,
                    // Stagger the writers, so that they do not queue behind each other.
                    Instant::now() + turn * at,
                    stop.clone(),
                    Arc::clone(&hand_overs),
                ))
            })
            .collect();
        Self {
            stop,
            tasks,
            hand_overs,
        }
    }

    fn hand_overs(&self) -> usize {
        *self.hand_overs.lock().expect("the lock is not poisoned")
    }

    /// Stops, and returns the latencies in ms of writes that spanned a handover and of the others.
    pub async fn latencies(self) -> (Vec<f64>, Vec<f64>) {
        let (mut spans, mut others) = (Vec::new(), Vec::new());
        for writes in self.stop().await {
            for pair in writes.windows(2) {
                let takes = if pair[0].term == pair[1].term {
                    &mut others
                } else {
                    &mut spans
                };
                takes.push(pair[1].took.as_secs_f64() * 1e3);
            }
        }
        (spans, others)
    }

    async fn stop(self) -> Vec<Vec<Write>> {
        self.stop.store(true, Ordering::Release);
        let mut all = Vec::new();
        for task in self.tasks {
            all.push(task.await.expect("a writer does not panic"));
        }
        all
    }
}

async fn write(
    client: KvClient,
    key: Vec<u8>,
    begins: Instant,
    stop: Arc<AtomicBool>,
    hand_overs: Arc<Mutex<usize>>,
) -> Vec<Write> {
    let mut writes: Vec<Write> = Vec::new();
    let mut pace = tokio::time::interval_at(begins.into(), PACE);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !stop.load(Ordering::Acquire) {
        pace.tick().await;
        let begun = Instant::now();
        let written = client.put(&key, &b"v"[..]).await.expect("a write");
        let term = written.version.reign;
        if writes.last().is_some_and(|last| last.term != term) {
            *hand_overs.lock().expect("the lock is not poisoned") += 1;
        }
        let took = begun.elapsed();
        writes.push(Write { took, term });
    }
    writes
}

/// Returns one key for each slot.
pub fn keys(client: &KvClient) -> BTreeMap<Slot, Vec<u8>> {
    let lookup = client.ring().current();
    let lookup = lookup.as_ref().expect("the client has a ring");
    let ranges = lookup.snapshot().layout.slots.slot_count();
    let mut keys = BTreeMap::new();
    for n in 0.. {
        let key = format!("key {n}").into_bytes();
        keys.entry(lookup.slot(&key)).or_insert(key);
        if keys.len() == ranges {
            break;
        }
    }
    keys
}

async fn hand_overs(
    report: &mut Report,
    load: &str,
    cluster: &Cluster,
    client: &KvClient,
    required: usize,
) {
    let writers = Writers::start(client);
    let mut at = 0;
    // Maintenance mode hands over all slots that a node owns, and leaving it hands some back.
    while writers.hand_overs() < required {
        let (node, _) = NODES[at % NODES.len()];
        for how in [&["--for", "10m"][..], &["--end"]] {
            let args = [&["node", "maintain", RING, node][..], how].concat();
            let _ = cluster.annulus(&args).await.done();
            settled(cluster).await;
        }
        at += 1;
    }
    let (mut spans, mut others) = writers.latencies().await;
    let count = spans.len();
    let note = format!("{count} hand-overs under one write per range and {PACE:?}");
    let usual = median(&mut others);
    row(
        report,
        &format!("pause median, {load}"),
        median(&mut spans),
        "ms",
        Goal::AtMost(20.0),
        &note,
    );
    row(
        report,
        &format!("pause / other writes, {load}"),
        median(&mut spans) / usual,
        "x",
        Goal::AtMost(3.0),
        &note,
    );
    row(
        report,
        &format!("pause worst, {load}"),
        spans[count - 1],
        "ms",
        Goal::None,
        &note,
    );
    let note = format!("{} writes that span none", others.len());
    row(
        report,
        &format!("other writes median, {load}"),
        usual,
        "ms",
        Goal::None,
        &note,
    );
}

/// Waits until the epoch has not changed for a second, which means that handovers have finished.
async fn settled(cluster: &Cluster) {
    let mut last = (0, Instant::now());
    while last.1.elapsed() < Duration::from_secs(1) {
        let epoch = cluster.epoch(RING).await;
        if epoch != last.0 {
            last = (epoch, Instant::now());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn join(report: &mut Report, load: &str, cluster: &mut Cluster, timeline: &Timeline) {
    cluster.add_node(&NodePlan {
        ring: RING,
        name: "n5",
        zone: "z2",
        ..NodePlan::default()
    });
    cluster.registered(RING, &["n5"]).await;
    let client = KvClient::new(cluster.client(RING).await);
    let writers = Writers::start(&client);
    cluster.run_change("join", RING, "n5").await;
    timeline
        .until(CHANGE_TIMEOUT, "the end of the join", |snapshot| {
            snapshot.transition.is_none()
        })
        .await;
    let _ = writers.stop().await;
    let stats = client.stats();
    let share = stats.retried as f64 / stats.requests.max(1) as f64 * 100.0;
    let note = format!("{} of {} writes", stats.retried, stats.requests);
    row(
        report,
        &format!("second tries in a join, {load}"),
        share,
        "%",
        Goal::AtMost(0.1),
        &note,
    );
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn row(report: &mut Report, name: &str, measured: f64, unit: &'static str, goal: Goal, note: &str) {
    report.row(
        format!("moving: {name}"),
        measured,
        unit,
        goal,
        note.to_owned(),
    );
}
