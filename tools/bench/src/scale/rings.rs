//! The leader's CPU at rest and the latency of commits, with one ring and with many. Each ring has an idle
//! `annulus mover`, and the metrics are scraped every 5 s.

use std::time::{Duration, Instant};

use annulus_tests::process::Process;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{MIB, rig::Rig};
use crate::{
    moving,
    report::{Goal, Report},
};

const SCRAPE_INTERVAL: Duration = Duration::from_secs(5);
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);
/// Includes one reading of the whole state for its hash.
const IDLE_TIME: Duration = Duration::from_secs(30);
const COMMITS: usize = 750;

struct Costs {
    idle_cores: f64,
    commit_p99_ms: f64,
    commit_max_ms: f64,
    peak_memory: f64,
}

pub async fn measure(report: &mut Report, quick: bool) {
    let rings = if quick { 24 } else { 256 };
    let (single, many) = (run(1).await, run(rings).await);
    let name = format!("{rings} rings of 2^14 slots");
    report.row(
        format!("{name}: leader at rest"),
        many.idle_cores,
        "cores",
        Goal::AtMost(0.2),
        format!("{:.3} with one ring", single.idle_cores),
    );
    report.row(
        format!("{name}: p99 of commits"),
        many.commit_p99_ms,
        "ms",
        Goal::None,
        format!(
            "at most {:.0}; with one ring {:.1}, at most {:.0}",
            many.commit_max_ms, single.commit_p99_ms, single.commit_max_ms
        ),
    );
    report.row(
        format!("{name}: a server's peak memory"),
        many.peak_memory / MIB,
        "MiB",
        Goal::None,
        format!("{:.0} with one ring", single.peak_memory / MIB),
    );
}

async fn run(rings: usize) -> Costs {
    let mut rig = Rig::start(&moving::measured_binary()).await;
    let names: Vec<String> = (0..rings).map(|number| format!("r{number}")).collect();
    for ring in &names {
        rig.create(ring, 14, 6).await;
        rig.activate(ring).await;
    }
    let _movers: Vec<Process> = names.iter().map(|ring| start_mover(&rig, ring)).collect();
    let scraper = tokio::spawn(scrape(rig.metrics.clone()));
    tokio::time::sleep(SCRAPE_INTERVAL).await;

    let cpu_seconds = || rig.usage()[rig.leader].cpu_seconds;
    let before = cpu_seconds();
    tokio::time::sleep(IDLE_TIME).await;
    let idle_cores = (cpu_seconds() - before) / IDLE_TIME.as_secs_f64();

    // A commit counts from when it was due, so that a stall delays every commit that falls into it.
    let mut due = tokio::time::interval(COMMIT_INTERVAL);
    let mut times = Vec::new();
    for commit in 0..COMMITS {
        let began = due.tick().await.into_std();
        rig.pause(&names[0], (commit % 2 == 0).then_some("bench"))
            .await;
        times.push(Instant::now().duration_since(began).as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    assert!(!scraper.is_finished(), "a scrape failed");
    scraper.abort();
    assert_eq!(rig.cluster.leader().await, rig.leader, "the leader changed");
    let costs = Costs {
        idle_cores,
        commit_p99_ms: times[COMMITS * 99 / 100],
        commit_max_ms: times[COMMITS - 1],
        peak_memory: rig.peak_memory(),
    };
    rig.cluster.kill_servers().await;
    costs
}

fn start_mover(rig: &Rig, ring: &str) -> Process {
    let cluster = &rig.cluster;
    let args = [
        "mover",
        "--ring",
        ring,
        "--exec",
        "cat",
        "--probe-stores=false",
    ]
    .map(str::to_owned);
    let mut mover = Process::new(ring, cluster.binary(), cluster.dir(), args.into());
    mover.set_option("--endpoints", &cluster.endpoints.join(","));
    mover.start();
    mover
}

async fn scrape(servers: Vec<String>) {
    let mut due = tokio::time::interval(SCRAPE_INTERVAL);
    loop {
        due.tick().await;
        for address in &servers {
            let mut stream = TcpStream::connect(address).await.expect("a listener");
            let request =
                format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
            stream
                .write_all(request.as_bytes())
                .await
                .expect("an open connection");
            let mut reply = Vec::new();
            stream.read_to_end(&mut reply).await.expect("a reply");
            assert!(
                reply.starts_with(b"HTTP/1.1 200"),
                "{address} refused the scrape"
            );
        }
    }
}
