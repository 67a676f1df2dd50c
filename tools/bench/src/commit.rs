//! Commit latency, throughput and leader failover of three servers, compared with etcd.
//!
//! Both get the same election timeout and unary gRPC calls on one connection to the leader. A write
//! replaces a 64-byte value: the reason of a ring's deletion hold, or one etcd key.

use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use annulus_control_plane::raft::Timing;
use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_tests::cluster::{Cluster, STARTUP_TIMEOUT};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::process::{Child, Command};
use tonic::{Status, transport::Channel};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    crowd::channel,
    etcd, moving,
    report::{Goal, Report},
    stand_ins,
    timing::median,
};

const CALLERS: usize = 64;
const WARM_UP_WRITES: usize = 50;
/// A write sent to a failed leader may hang, so new ones start at this interval.
const RETRY: Duration = Duration::from_millis(10);

#[derive(Clone, Copy)]
enum Part {
    Latency,
    Throughput,
    /// Measures failover after sending this Unix signal to the leader.
    Failover(&'static str),
}

pub fn measure(report: &mut Report, quick: bool) {
    let parts = [
        (
            "latency",
            Part::Latency,
            "latency p50",
            "ms",
            Goal::AtMost(1.0),
        ),
        (
            "throughput",
            Part::Throughput,
            "throughput, 64 callers",
            "1/s",
            Goal::AtLeast(1.0),
        ),
        (
            "killed",
            Part::Failover("-KILL"),
            "leader killed to next commit",
            "ms",
            Goal::AtMost(1.0),
        ),
        (
            "frozen",
            Part::Failover("-STOP"),
            "leader frozen to next commit",
            "ms",
            Goal::AtMost(1.5),
        ),
    ];
    let (rounds, seconds) = if quick { (3, 1) } else { (7, 3) };
    let duration = Duration::from_secs(seconds);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for (group, part, name, unit, goal) in parts {
        if !report.wants(group) {
            continue;
        }
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            let dir = tempfile::tempdir().expect("a directory");
            runtime.block_on(async {
                ours.push(System::annulus(dir.path()).await.run(part, duration).await);
                if etcd::is_installed() {
                    theirs.push(System::etcd(dir.path()).await.run(part, duration).await);
                }
            });
        }
        let note = format!("rounds: {ours:.2?}");
        let ours = median(ours);
        report.row(format!("commit: {name}"), ours, unit, Goal::None, note);
        if !theirs.is_empty() {
            let note = format!("etcd: {theirs:.2?}");
            report.row(
                format!("commit: {name} / etcd"),
                ours / median(theirs),
                "x",
                goal,
                note,
            );
        }
    }
    if !etcd::is_installed() {
        eprintln!("etcd is not on the PATH, so the goals were not checked");
    }
}

enum Servers {
    Annulus(Box<Cluster>),
    Etcd(Vec<Child>),
}

struct System {
    servers: Servers,
    channels: Vec<Channel>,
    leader: usize,
}

impl System {
    async fn annulus(dir: &Path) -> Self {
        let link = dir.join(moving::ANNULUS);
        std::os::unix::fs::symlink(moving::measured_binary(), &link).expect("a link to the binary");
        let cluster = Cluster::start(link.to_str().expect("a UTF-8 path")).await;
        let leader = cluster.leader().await;
        let mut admin = stand_ins::admin(&cluster.endpoints[leader]);
        admin
            .create_ring(stand_ins::create(stand_ins::RING))
            .await
            .expect("a ring");
        Self {
            channels: cluster.endpoints.iter().map(|at| channel(at)).collect(),
            servers: Servers::Annulus(Box::new(cluster)),
            leader,
        }
    }

    async fn etcd(dir: &Path) -> Self {
        let timers = [
            format!("--election-timeout={}", Timing::DEFAULT.election_timeout_ms),
            // etcd requires at least five heartbeats per election timeout.
            format!(
                "--heartbeat-interval={}",
                Timing::DEFAULT.election_timeout_ms / 5
            ),
        ];
        let (servers, endpoints) = etcd::start(dir, &timers, None);
        let channels: Vec<_> = endpoints.iter().map(|at| channel(at)).collect();
        let leader = etcd::leader(&channels).await;
        Self {
            servers: Servers::Etcd(servers),
            channels,
            leader,
        }
    }

    async fn write(&self, server: usize) -> Result<(), Status> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let (channel, value) = (&self.channels[server], format!("{number:064}"));
        match self.servers {
            Servers::Etcd(_) => etcd::put(channel, value.into()).await,
            Servers::Annulus(_) => {
                let request = v1::BrakeRequest {
                    request_id: xxh3_128(value.as_bytes()).to_be_bytes().to_vec().into(),
                    ring: stand_ins::RING.to_owned(),
                    reason: Some(value),
                    ..Default::default()
                };
                AdminClient::new(channel.clone())
                    .hold_ring(request)
                    .await
                    .map(drop)
            }
        }
    }

    async fn run(self, part: Part, duration: Duration) -> f64 {
        for server in (0..self.channels.len()).cycle().take(WARM_UP_WRITES) {
            self.write(server).await.expect("a commit");
        }
        match part {
            Part::Latency => median(self.latencies(duration).await),
            Part::Throughput => {
                let start = Instant::now();
                let callers = join_all((0..CALLERS).map(|_| self.latencies(duration))).await;
                callers.iter().flatten().count() as f64 / start.elapsed().as_secs_f64()
            }
            Part::Failover(signal) => self.fail_over(signal).await,
        }
    }

    /// The times of one caller's consecutive writes, in ms.
    async fn latencies(&self, duration: Duration) -> Vec<f64> {
        let (end, mut times) = (Instant::now() + duration, Vec::new());
        while Instant::now() < end {
            let start = Instant::now();
            self.write(self.leader).await.expect("a commit");
            times.push(start.elapsed().as_secs_f64() * 1e3);
        }
        times
    }

    /// The time from the signal until a write through another server commits, in ms.
    async fn fail_over(&self, signal: &str) -> f64 {
        let pid = match &self.servers {
            Servers::Annulus(cluster) => cluster.servers[self.leader].pid(),
            Servers::Etcd(servers) => servers[self.leader].id().expect("etcd is running"),
        };
        let sent = Command::new("kill")
            .args([signal, &pid.to_string()])
            .status()
            .await;
        assert!(sent.expect("kill is installed").success());
        let start = Instant::now();
        let mut retry = tokio::time::interval(RETRY);
        let mut writes = FuturesUnordered::new();
        loop {
            assert!(
                start.elapsed() < STARTUP_TIMEOUT,
                "no commit after the leader failed"
            );
            tokio::select! {
                _ = retry.tick() => {
                    let others = (0..self.channels.len()).filter(|server| *server != self.leader);
                    writes.extend(others.map(|server| self.write(server)));
                }
                Some(result) = writes.next() => if Result::is_ok(&result) {
                    return start.elapsed().as_secs_f64() * 1e3;
                }
            }
        }
    }
}
