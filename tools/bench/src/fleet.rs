//! Bootstrap, join, drain and failover on real `kv` processes: 2^14 slots, three zones, no soak.
//!
//! `ANNULUS_BIN` names the binary to measure. If `ANNULUS_BASELINE` names another, all but the failovers
//! are repeated with it and compared.

mod agents;
mod lightweight;
mod views;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_kv::KvClient;
use annulus_ring::{Handle, MemberState, Slot, Snapshot};
use annulus_tests::{
    cluster::{Cluster, RingPlan},
    wait::until,
};
use futures::{StreamExt as _, stream};
use tokio::time::timeout;

use crate::{
    cutover::raft_term,
    moving::{self, Writers},
    report::{Goal, Report},
    timing::median,
};

const RING: &str = "fleet";
const ZONES: [&str; 3] = ["z1", "z2", "z3"];
/// The default time after which an unresponsive node is down, in seconds.
const DETECTION: f64 = 10.0;
const TIMEOUT: Duration = Duration::from_secs(600);
/// How many of the drained node's slots have a writer.
const PAUSE_WRITERS: usize = 16;
/// The nodes' CPU time is counted for this long after a bootstrap begins.
const BOOTSTRAP_WINDOW: Duration = Duration::from_secs(20);
/// How often the spare node joins and drains.
const ROUNDS: usize = 3;

pub fn measure(report: &mut Report, _quick: bool) {
    let binary = moving::measured_binary();
    let baseline = std::env::var_os("ANNULUS_BASELINE")
        .map(|path| std::fs::canonicalize(path).expect("ANNULUS_BASELINE names a file"));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        for (group, size) in [("six", 6), ("120", 120)] {
            if report.wants(group) {
                changes(report, size, &binary, baseline.as_deref()).await;
            }
        }
        if report.wants("1000") {
            lightweight::measure(report, &binary).await;
        }
        if report.wants("pause") {
            pause(report, &binary).await;
        }
    });
}

async fn changes(report: &mut Report, size: usize, binary: &Path, baseline: Option<&Path>) {
    let name = |what: &str| format!("fleet: {size} nodes, {what}");
    let (mut fleet, bootstrap) = Fleet::start(binary, size).await;
    report.row(
        name("first status"),
        bootstrap.status_seconds,
        "s",
        Goal::None,
        "",
    );
    let note = format!("in {BOOTSTRAP_WINDOW:?}");
    report.row(
        name("bootstrap CPU of nodes"),
        bootstrap.cpu_seconds,
        "s",
        Goal::None,
        note,
    );
    report.row(
        name("bootstrap elections"),
        bootstrap.elections,
        "terms",
        Goal::AtMost(0.0),
        "",
    );
    let costs = fleet.join_and_drain().await;
    for (kind, cost) in &costs {
        let note = format!("nodes' CPU: {:.1} s", cost.cpu_seconds);
        report.row(
            name(&format!("{kind} time")),
            cost.seconds,
            "s",
            Goal::None,
            note,
        );
        report.row(
            name(&format!("{kind} epochs")),
            cost.epochs,
            "epochs",
            Goal::AtMost(20.0),
            "",
        );
    }
    let mut deaths = vec![("node death", vec![node(0)], 1.2, 6.0)];
    if size == 120 {
        deaths.push((
            "zone death",
            (0..size).step_by(3).map(node).collect(),
            1.5,
            12.0,
        ));
    }
    for (what, victims, max_ratio, max_epochs) in deaths {
        let Cost {
            seconds, epochs, ..
        } = fleet.kill(&victims).await;
        let note = format!("{seconds:.1} s until every successor accepted a write");
        report.row(
            name(&format!("{what} / detection time")),
            seconds / DETECTION,
            "x",
            Goal::AtMost(max_ratio),
            note,
        );
        report.row(
            name(&format!("{what} epochs")),
            epochs,
            "epochs",
            Goal::AtMost(max_epochs),
            "",
        );
    }
    drop(fleet);
    let Some(baseline) = baseline else { return };
    let (mut fleet, theirs) = Fleet::start(baseline, size).await;
    let note = format!(
        "baseline: {:.1} s; first status {:.1} s",
        theirs.cpu_seconds, theirs.status_seconds
    );
    let ratio = bootstrap.cpu_seconds / theirs.cpu_seconds;
    report.row(
        name("bootstrap CPU / baseline"),
        ratio,
        "x",
        Goal::None,
        note,
    );
    for ((kind, ours), (_, theirs)) in costs.iter().zip(fleet.join_and_drain().await) {
        let Cost {
            seconds,
            epochs,
            cpu_seconds,
        } = theirs;
        let note =
            format!("baseline: {seconds:.1} s, {epochs} epochs, nodes' CPU {cpu_seconds:.1} s");
        report.row(
            name(&format!("{kind} time / baseline")),
            ours.seconds / seconds,
            "x",
            Goal::AtMost(1.0),
            note,
        );
    }
}

async fn pause(report: &mut Report, binary: &Path) {
    let (fleet, _) = Fleet::start(binary, 6).await;
    let slots = owned_by(&fleet.snapshot(), &[node(0)]);
    let sample = slots.iter().step_by(slots.len().div_ceil(PAUSE_WRITERS));
    let keys = sample
        .map(|slot| (*slot, fleet.keys[slot].clone()))
        .collect();
    let writers = Writers::with_keys(&fleet.client, keys);
    fleet.change("drain", &node(0)).await;
    let (pauses, others) = writers.latencies().await;
    assert!(!pauses.is_empty(), "no write spanned a handover");
    let (count, pause, usual) = (pauses.len(), median(pauses), median(others));
    let note = format!("{count} handovers; other writes take {usual:.1} ms");
    report.row(
        "fleet: write pause / other writes",
        pause / usual,
        "x",
        Goal::AtMost(3.0),
        "",
    );
    report.row(
        "fleet: median write pause in a drain",
        pause,
        "ms",
        Goal::AtMost(20.0),
        note,
    );
}

struct Bootstrap {
    status_seconds: f64,
    cpu_seconds: f64,
    elections: f64,
}

#[derive(Clone, Copy)]
struct Cost {
    seconds: f64,
    epochs: f64,
    /// The nodes' CPU time until they are idle again, if it was measured.
    cpu_seconds: f64,
}

impl Cost {
    fn since(start: Instant, before: &Snapshot, after: &Snapshot) -> Self {
        Self {
            seconds: start.elapsed().as_secs_f64(),
            epochs: (after.epoch.0 - before.epoch.0) as f64,
            cpu_seconds: 0.0,
        }
    }
}

struct Fleet {
    client: KvClient,
    keys: BTreeMap<Slot, Vec<u8>>,
    cluster: Cluster,
    _binary_dir: tempfile::TempDir,
}

impl Fleet {
    async fn start(binary: &Path, size: usize) -> (Self, Bootstrap) {
        let (mut cluster, dir) = Self::control_plane(binary).await;
        let names: Vec<_> = (0..size).map(node).collect();
        let zones = ZONES.into_iter().cycle();
        let nodes: Vec<_> = names.iter().map(String::as_str).zip(zones).collect();
        cluster.add_nodes(RING, &nodes).await;
        let term = raft_term(&cluster).await;
        let (start, cpu) = (Instant::now(), nodes_cpu(&cluster));
        let mut found = vec!["ring", "bootstrap", RING];
        found.extend(names.iter().map(String::as_str));
        let _ = cluster.annulus(&found).await.done();
        let asked = Instant::now();
        let _ = cluster.annulus(&["status", RING]).await.done();
        let status_seconds = asked.elapsed().as_secs_f64();
        cluster.adopted(RING).await;
        tokio::time::sleep(BOOTSTRAP_WINDOW.saturating_sub(start.elapsed())).await;
        let bootstrap = Bootstrap {
            status_seconds,
            cpu_seconds: nodes_cpu(&cluster) - cpu,
            elections: (raft_term(&cluster).await - term) as f64,
        };
        (Self::connect(cluster, dir).await, bootstrap)
    }

    /// The join and the drain of median duration.
    async fn join_and_drain(&mut self) -> [(&'static str, Cost); 2] {
        let mut rounds = [("join", Vec::new()), ("drain", Vec::new())];
        for round in 0..ROUNDS {
            let spare = format!("spare{round}");
            self.cluster.add_nodes(RING, &[(&spare, "z2")]).await;
            for (kind, costs) in &mut rounds {
                let cpu = nodes_cpu(&self.cluster);
                let cost = self.change(kind, &spare).await;
                costs.push(Cost {
                    cpu_seconds: nodes_cpu(&self.cluster) - cpu,
                    ..cost
                });
            }
        }
        rounds.map(|(kind, mut costs)| {
            costs.sort_by(|one, other| one.seconds.total_cmp(&other.seconds));
            (kind, costs[ROUNDS / 2])
        })
    }

    /// Starts three servers with an empty ring. Also returns the directory with the symlink to their binary.
    async fn control_plane(binary: &Path) -> (Cluster, tempfile::TempDir) {
        let dir = tempfile::tempdir().expect("a directory");
        let link = dir.path().join(moving::ANNULUS);
        std::os::unix::fs::symlink(binary, &link).expect("a link to the binary");
        let cluster = Cluster::start(link.to_str().expect("a UTF-8 path")).await;
        let plan = RingPlan {
            slot_bits: 14,
            soak: "0s",
            ..RingPlan::small(RING)
        };
        cluster.create_ring(plan).await;
        (cluster, dir)
    }

    async fn connect(cluster: Cluster, dir: tempfile::TempDir) -> Self {
        let client = KvClient::new(cluster.client(RING).await);
        Self {
            keys: moving::keys(&client),
            client,
            cluster,
            _binary_dir: dir,
        }
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(self.client.ring().current().expect("a ring").snapshot())
    }

    async fn wait_for(&self, what: &str, holds: impl Fn(&Snapshot) -> bool) -> Arc<Snapshot> {
        let mut epochs = self.client.ring().epochs();
        let watch = async {
            loop {
                let snapshot = self.snapshot();
                if holds(&snapshot) {
                    return snapshot;
                }
                epochs.changed().await.expect("the watch is running");
            }
        };
        timeout(TIMEOUT, watch)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for {what}"))
    }

    /// Joins or drains a node, and measures until the last epoch of the primary rebalancing that follows.
    async fn change(&self, kind: &str, node: &str) -> Cost {
        let (before, start) = (self.snapshot(), Instant::now());
        self.cluster.change(kind, RING, node).await;
        let done = |now: &Snapshot| {
            let member = now
                .members
                .iter()
                .find(|member| member.node_id.as_str() == node);
            let active = member.is_some_and(|member| member.state == MemberState::Active);
            now.transition.is_none() && active == (kind == "join")
        };
        let mut last = self.wait_for(kind, done).await;
        loop {
            let cost = Cost::since(start, &before, &last);
            // Snapshots do not mark the end of rebalancing, so wait for the epochs to stop.
            let quiet = Duration::from_secs(if imbalance(&last) <= 0.1 { 2 } else { 15 });
            let next = self.wait_for("an epoch", |now| now.epoch > last.epoch);
            let Ok(next) = timeout(quiet, next).await else {
                return cost;
            };
            assert!(
                start.elapsed() < TIMEOUT,
                "owners did not settle after the {kind}"
            );
            last = next;
        }
    }

    /// Kills nodes, and measures until they own nothing and each successor has accepted a write. Then writes
    /// to every affected slot, without timing it, because that time would only reflect write throughput.
    async fn kill(&mut self, victims: &[String]) -> Cost {
        let before = self.snapshot();
        let slots = owned_by(&before, victims);
        let start = Instant::now();
        let nodes = self
            .cluster
            .nodes
            .iter_mut()
            .filter(|(name, _)| victims.contains(name));
        futures::future::join_all(nodes.map(|(_, node)| node.process.kill())).await;
        let after = self
            .wait_for("failover", |now| owned_by(now, victims).is_empty())
            .await;
        let by_successor: BTreeMap<_, _> = slots
            .iter()
            .map(|slot| (owner(&after, *slot), *slot))
            .collect();
        self.write(by_successor.into_values()).await;
        let cost = Cost::since(start, &before, &after);
        self.write(slots).await;
        cost
    }

    async fn write(&self, slots: impl IntoIterator<Item = Slot>) {
        let write = |slot| {
            until(
                TIMEOUT,
                format!("a write to slot {slot}"),
                move || async move {
                    let written = self.client.put(&self.keys[&slot], &b"v"[..]).await;
                    written.map(|_| ()).map_err(|error| error.to_string())
                },
            )
        };
        stream::iter(slots).for_each_concurrent(64, write).await;
    }
}

/// The CPU seconds of all nodes but the spare ones, which exit after their drain.
fn nodes_cpu(cluster: &Cluster) -> f64 {
    let nodes = cluster
        .nodes
        .iter()
        .filter(|(name, _)| !name.starts_with("spare"));
    nodes
        .map(|(_, node)| node.process.cpu_time().as_secs_f64())
        .sum()
}

fn node(index: usize) -> String {
    format!("n{index}")
}

fn owner(snapshot: &Snapshot, slot: Slot) -> Handle {
    snapshot.layout.slots.list(slot)[0]
}

fn owned_by(snapshot: &Snapshot, nodes: &[String]) -> Vec<Slot> {
    let handles: Vec<_> = snapshot
        .members
        .iter()
        .filter(|member| nodes.iter().any(|node| node == member.node_id.as_str()))
        .map(|member| member.handle)
        .collect();
    snapshot
        .layout
        .slots
        .slots()
        .filter(|slot| handles.contains(&owner(snapshot, *slot)))
        .collect()
}

/// The largest relative deviation of an active node's owned slots from the mean.
fn imbalance(snapshot: &Snapshot) -> f64 {
    let active = snapshot
        .members
        .iter()
        .filter(|member| member.state == MemberState::Active);
    let mut counts: BTreeMap<_, f64> = active.map(|member| (member.handle, 0.0)).collect();
    for slot in snapshot.layout.slots.slots() {
        *counts.entry(owner(snapshot, slot)).or_default() += 1.0;
    }
    let mean = snapshot.layout.slots.slot_count() as f64 / counts.len() as f64;
    counts
        .values()
        .map(|count| (count / mean - 1.0).abs())
        .fold(0.0, f64::max)
}
