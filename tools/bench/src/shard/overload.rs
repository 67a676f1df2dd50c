//! Calls that arrive at four times the rate at which a node's storage commits them.

use std::{
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use annulus_counter::{
    api::{Counts, Keys, counter_server},
    node::Disk,
    subscriber::Counters,
};
use annulus_shard::{Shard, testing::TestNodes};
use tokio::{
    task::JoinSet,
    time::{Instant, interval},
};
use tonic::{Code, Request, Response, Status};

use crate::report::{Goal, Report};

const OVERLOAD: u32 = 4;

/// Its writes take one lock for `commit`, as in a database with a single writer.
struct Slow {
    shard: Shard<Disk>,
    lock: Arc<Mutex<()>>,
    commit: Duration,
}

#[tonic::async_trait]
impl counter_server::Counter for Slow {
    async fn add(&self, request: Request<Keys>) -> Result<Response<Counts>, Status> {
        let (lock, commit) = (Arc::clone(&self.lock), self.commit);
        let written = self.shard.write(request.into_inner().keys, move |_, _| {
            let _writing = lock.lock().expect("no panic");
            thread::sleep(commit);
            Ok(Counts::default())
        });
        Ok(Response::new(written.await?))
    }

    async fn get(&self, request: Request<Keys>) -> Result<Response<Counts>, Status> {
        let read = self
            .shard
            .read(request.into_inner().keys, |_, _| Ok(Counts::default()));
        Ok(Response::new(read.await?))
    }
}

pub(super) async fn measure(report: &mut Report, quick: bool) {
    let length = Duration::from_secs(if quick { 10 } else { 30 });
    for commit_ms in [25, 1] {
        overload(report, Duration::from_millis(commit_ms), length).await;
    }
}

async fn overload(report: &mut Report, commit: Duration, length: Duration) {
    let dir = tempfile::tempdir().expect("a directory");
    let disks = ["n1", "n2"].map(|name| Disk::open(&dir.path().join(name)).expect("a new file"));
    let nodes = TestNodes::start(disks, |shard| {
        let (server, lock) = (shard.server(), Arc::default());
        server.add_service(counter_server::CounterServer::new(Slow {
            shard,
            lock,
            commit,
        }))
    });
    let nodes = nodes.await.expect("two nodes");
    let counters = Counters::over(nodes.channel());
    let capacity = capacity(&counters).await;
    let case = format!("overload at {OVERLOAD} x {capacity:.0}/s");

    let (began, mut calls, mut ends) = (Instant::now(), JoinSet::new(), Vec::new());
    let (mut ticks, mut sent, mut halfway_mb) = (interval(Duration::from_millis(1)), 0, None);
    while began.elapsed() < length {
        ticks.tick().await;
        let due = began.elapsed().as_secs_f64() * capacity * f64::from(OVERLOAD);
        while f64::from(sent) < due {
            sent += 1;
            let mut counters = counters.clone();
            calls.spawn(async move {
                let result = counters.add(&sent.to_string()).await;
                (result.err().map(|status| status.code()), Instant::now())
            });
        }
        ends.extend(std::iter::from_fn(|| calls.try_join_next()).flatten());
        if began.elapsed() > length / 2 {
            halfway_mb.get_or_insert_with(resident_mb);
        }
    }
    let (stopped, end_mb) = (Instant::now(), resident_mb());
    // The callers leave, as an application's do when its own load ends.
    drop(calls);
    let recovery = until_normal(counters, commit).await;

    let count = |code| {
        ends.iter()
            .filter(|(found, at)| *found == code && *at <= stopped)
            .count()
    };
    let share = count(None) as f64 / length.as_secs_f64() / capacity;
    let (refused, unknown) = (count(Some(Code::Unavailable)), count(Some(Code::Unknown)));
    let note = format!("{refused} refused, {unknown} unknown");
    report.row(
        format!("{case}: completed"),
        share,
        "x",
        Goal::AtLeast(0.8),
        note,
    );
    let growth = end_mb / halfway_mb.unwrap_or(end_mb);
    let (name, note) = (
        format!("{case}: memory, end against halfway"),
        format!("{end_mb:.0} MB with the callers"),
    );
    report.row(name, growth, "x", Goal::AtMost(1.2), note);
    let name = format!("{case}: time until normal");
    report.row(name, recovery.as_secs_f64(), "s", Goal::AtMost(2.0), "");
}

/// The writes per second of four callers, which keep the storage busy.
async fn capacity(counters: &Counters) -> f64 {
    let (began, mut callers) = (Instant::now(), JoinSet::new());
    for key in ["a", "b", "c", "d"] {
        let mut counters = counters.clone();
        callers.spawn(async move {
            let mut writes = 0_u32;
            while began.elapsed() < Duration::from_secs(3) {
                counters.add(key).await.expect("no overload");
                writes += 1;
            }
            writes
        });
    }
    f64::from(callers.join_all().await.into_iter().sum::<u32>()) / began.elapsed().as_secs_f64()
}

/// The time until a write no longer waits for others.
async fn until_normal(mut counters: Counters, commit: Duration) -> Duration {
    let began = Instant::now();
    loop {
        let sent = Instant::now();
        if counters.add("a").await.is_ok() && sent.elapsed() < 2 * commit + Duration::from_millis(5)
        {
            return began.elapsed();
        }
    }
}

fn resident_mb() -> f64 {
    super::memory_mb(std::process::id(), "VmRSS:")
}
