//! How the costs of a durable ring grow with its slots: three empty `kv` nodes at rest, and the join of a fourth.

use std::time::{Duration, Instant};

use annulus_tests::cluster::{Cluster, RingPlan, Setup};

use super::MIB;
use crate::{
    moving,
    report::{Goal, Report},
    usage::Usage,
};

const RING: &str = "durable";
const MEMBERS: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
const JOINER: (&str, &str) = ("joiner", "z1");
/// The manual's figure for the default `--memory`.
const MEMORY_LIMIT_MIB: f64 = 384.0;
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(10);

struct Costs {
    /// Of one node.
    idle_cores: f64,
    leader_seconds: f64,
    join_seconds: f64,
    joiner_memory: f64,
    member_memory: f64,
}

pub async fn measure(report: &mut Report, quick: bool) {
    let (few, many): (u8, u8) = if quick { (8, 12) } else { (13, 17) };
    let (small, large) = (costs(few).await, costs(many).await);
    let name = format!("kv nodes, 2^{many} slots");
    report.row(
        format!("{name}: an idle node's CPU / that with 2^{few}"),
        large.idle_cores / small.idle_cores,
        "x",
        Goal::AtMost(3.0),
        format!("{:.4} cores", large.idle_cores),
    );
    report.row(
        format!("{name}: the leader's CPU for a join / that with 2^{few}"),
        large.leader_seconds / small.leader_seconds,
        "x",
        Goal::AtMost(f64::from(1_u32 << (many - few))),
        format!(
            "{:.2} s of CPU in {:.1} s",
            large.leader_seconds, large.join_seconds
        ),
    );
    for (node, memory) in [
        ("the joiner's", large.joiner_memory),
        ("a member's", large.member_memory),
    ] {
        let (name, goal) = (
            format!("{name}: {node} peak memory"),
            Goal::AtMost(MEMORY_LIMIT_MIB),
        );
        report.row(name, memory / MIB, "MiB", goal, "");
    }
}

async fn costs(slot_bits: u8) -> Costs {
    let dir = tempfile::tempdir().expect("a directory");
    let link = dir.path().join(moving::ANNULUS);
    std::os::unix::fs::symlink(moving::measured_binary(), &link).expect("a link to the binary");
    let binary: &str = link.to_str().expect("a UTF-8 path");
    let mut cluster = Cluster::initialize(Cluster::set_up(binary, 1, Setup::default())).await;
    let plan = RingPlan {
        slot_bits,
        soak: "0s",
        grace: "1h",
        ..RingPlan::small(RING)
    };
    cluster.bootstrap_new_ring(plan, &MEMBERS).await;
    cluster.add_nodes(RING, &[JOINER]).await;
    let node = |name: &str| Usage::of(&cluster.nodes[name].process);
    let leader = || Usage::of(&cluster.servers[0]);

    tokio::time::sleep(SETTLE_TIME).await;
    let before: Usage = node(MEMBERS[0].0);
    tokio::time::sleep(IDLE_TIME).await;
    let idle_seconds: f64 = node(MEMBERS[0].0).cpu_seconds - before.cpu_seconds;

    let (before, began) = (leader(), Instant::now());
    // The command polls the status, which is part of the leader's cost.
    let mut join = tokio::process::Command::new(&link);
    join.args(["node", "join", RING, JOINER.0]);
    let joined = join.args(["--endpoints", &cluster.endpoints[0]]).output();
    let joined = joined.await.expect("the command runs");
    assert!(joined.status.success(), "{joined:?}");
    let peaks = MEMBERS.map(|(name, _)| node(name).peak_memory);
    Costs {
        idle_cores: idle_seconds / IDLE_TIME.as_secs_f64(),
        leader_seconds: leader().cpu_seconds - before.cpu_seconds,
        join_seconds: began.elapsed().as_secs_f64(),
        joiner_memory: node(JOINER.0).peak_memory,
        member_memory: peaks.into_iter().fold(0.0, f64::max),
    }
}
