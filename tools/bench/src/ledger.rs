//! The ledger example's transfers, and plain puts and gets, on three nodes and three servers, compared with three etcd
//! servers. Both sync each commit on every replica, and run with their default timeouts.

mod annulus;
mod etcd;
mod overload;
mod queue;
mod ring;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use annulus_ledger::{api::TransferRequest, node::BANK};
use futures::future::join_all;

use self::{annulus::Annulus, etcd::Etcd};
use crate::{
    report::{Goal, Report},
    timing::median,
};

/// This program runs a node of the ledger if it has this name.
pub const NODE: &str = "ledger-node";
const PLAIN_KEYS: u64 = 10_000;
const VALUE: [u8; 100] = [7; 100];
const LARGE_TAG_KEYS: usize = 1_000_000;
const DOWN_TIME: Duration = Duration::from_secs(10);

trait System {
    async fn transfer(&self, transfer: TransferRequest);
    async fn put(&self, key: String);
    async fn get(&self, key: String);
    /// The CPU time of all its processes so far.
    fn cpu(&self) -> Duration;
}

#[derive(Clone, Copy)]
enum Work {
    Transfer { tags: u64 },
    Put,
    Get,
}

#[derive(Clone, Copy)]
enum Figure {
    Latency,
    Rate,
    Cpu,
}

/// A filter's name, a description, the work, the callers, the figure and its goal as a ratio to etcd's.
const CASES: [(&str, &str, Work, usize, Figure, Goal); 5] = [
    (
        "latency",
        "one caller, p50",
        Work::Transfer { tags: 64 },
        1,
        Figure::Latency,
        Goal::AtMost(0.8),
    ),
    (
        "spread",
        "32 callers on 64 tags",
        Work::Transfer { tags: 64 },
        32,
        Figure::Rate,
        Goal::AtLeast(1.5),
    ),
    (
        "hot",
        "32 callers on one tag",
        Work::Transfer { tags: 1 },
        32,
        Figure::Rate,
        Goal::AtLeast(5.0),
    ),
    (
        "put",
        "CPU of a put, 64 callers",
        Work::Put,
        64,
        Figure::Cpu,
        Goal::AtMost(1.0),
    ),
    (
        "get",
        "CPU of a get, 64 callers",
        Work::Get,
        64,
        Figure::Cpu,
        Goal::AtMost(1.0),
    ),
];

/// A new number in each call, for request IDs and to choose keys.
fn next() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn scattered(number: u64, below: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()) % below
}

fn transfer(tenant: String) -> TransferRequest {
    let number = next();
    TransferRequest {
        tenant,
        id: number.to_string(),
        from: BANK.to_owned(),
        to: format!("account-{}", number % 8),
        amount: 1,
    }
}

async fn perform(system: &impl System, work: Work) {
    let key = || format!("key-{}", scattered(next(), PLAIN_KEYS));
    match work {
        Work::Transfer { tags } => {
            system
                .transfer(transfer(format!("tenant-{}", scattered(next(), tags))))
                .await
        }
        Work::Put => system.put(key()).await,
        Work::Get => system.get(key()).await,
    }
}

/// The times of one caller's consecutive calls, in ms.
async fn latencies(duration: Duration, call: impl AsyncFn()) -> Vec<f64> {
    let (end, mut times) = (Instant::now() + duration, Vec::new());
    while Instant::now() < end {
        let start = Instant::now();
        call().await;
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    times
}

async fn round(
    system: &impl System,
    work: Work,
    callers: usize,
    figure: Figure,
    duration: Duration,
) -> f64 {
    let (start, cpu) = (Instant::now(), system.cpu());
    let callers = (0..callers).map(|_| latencies(duration, async || perform(system, work).await));
    let times = join_all(callers).await.concat();
    match figure {
        Figure::Latency => median(times),
        Figure::Rate => times.len() as f64 / start.elapsed().as_secs_f64(),
        Figure::Cpu => (system.cpu() - cpu).as_secs_f64() * 1e6 / times.len() as f64,
    }
}

async fn fill(system: &impl System) {
    let keys = |first| async move {
        for key in (first..PLAIN_KEYS).step_by(64) {
            system.put(format!("key-{key}")).await;
        }
    };
    join_all((0..64).map(keys)).await;
}

pub fn measure(report: &mut Report, quick: bool) {
    let (rounds, seconds) = if quick { (3, 1) } else { (7, 3) };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let (dir, duration) = (
            tempfile::tempdir().expect("a directory"),
            Duration::from_secs(seconds),
        );
        let mut annulus = Annulus::start(dir.path()).await;
        compare(
            report,
            &annulus,
            Etcd::start(dir.path()).await,
            rounds,
            duration,
        )
        .await;
        if report.wants("large") {
            annulus.fill_tag("large", LARGE_TAG_KEYS).await;
            let (mut large, mut small) = (Vec::new(), Vec::new());
            for _ in 0..rounds {
                large.push(median(
                    latencies(duration, async || {
                        annulus.transfer(transfer("large".to_owned())).await
                    })
                    .await,
                ));
                // Each transfer adds two keys, so a small tag gets only four.
                let calls = AtomicU64::new(next() * 4);
                let tenant = || format!("small-{}", calls.fetch_add(1, Ordering::Relaxed) / 4);
                small.push(median(
                    latencies(duration, async || {
                        annulus.transfer(transfer(tenant())).await
                    })
                    .await,
                ));
            }
            let note = format!("ms: {large:.2?} and {small:.2?}");
            report.row(
                "ledger: p50 in a tag of a million keys / of ten",
                median(large) / median(small),
                "x",
                Goal::AtMost(1.5),
                note,
            );
        }
        if report.wants("queue") {
            queue::measure(report, &annulus.cluster, quick).await;
        }
        if report.wants("overload") {
            overload::measure(report, &annulus.cluster, quick).await;
        }
        if report.wants("failover") {
            let goal = Goal::AtMost(DOWN_TIME.as_secs_f64() + 2.0);
            let took = annulus.fail_over().await.as_secs_f64();
            report.row(
                "ledger: owner killed to all its tags served",
                took,
                "s",
                goal,
                "the down time is 10 s",
            );
        }
    });
}

async fn compare(
    report: &mut Report,
    annulus: &Annulus,
    etcd: Option<Etcd>,
    rounds: usize,
    duration: Duration,
) {
    fill(annulus).await;
    match &etcd {
        Some(etcd) => fill(etcd).await,
        None => eprintln!("etcd is not on the PATH, so the goals were not checked"),
    }
    for (group, name, work, callers, figure, goal) in CASES {
        if !report.wants(group) {
            continue;
        }
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            ours.push(round(annulus, work, callers, figure, duration).await);
            if let Some(etcd) = &etcd {
                theirs.push(round(etcd, work, callers, figure, duration).await);
            }
        }
        let unit = match figure {
            Figure::Latency => "ms",
            Figure::Rate => "1/s",
            Figure::Cpu => "us",
        };
        let (note, ours) = (format!("rounds: {ours:.2?}"), median(ours));
        report.row(format!("ledger: {name}"), ours, unit, Goal::None, note);
        if !theirs.is_empty() {
            let note = format!("etcd: {theirs:.2?}");
            report.row(
                format!("ledger: {name} / etcd"),
                ours / median(theirs),
                "x",
                goal,
                note,
            );
        }
    }
}
