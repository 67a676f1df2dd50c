//! The leader's CPU for an epoch that changes one slot, and for a whole join, in the largest ring.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use annulus_proto::v1;
use annulus_ring::Slot;
use annulus_test_doubles::servers::fresh_id;

use super::{
    MIB,
    rig::{Rig, TIMEOUT},
};
use crate::{
    moving,
    report::{Goal, Report},
};

const RING: &str = "large";
const EPOCHS: u32 = 40;
/// Long enough for the leader to finish its work on one epoch before the next.
const EPOCH_INTERVAL: Duration = Duration::from_millis(400);

/// CPU times are in ms, and include what the server does at rest meanwhile.
struct Costs {
    leader_epoch: f64,
    follower_epoch: f64,
    leader_join: f64,
    join_seconds: f64,
    peak_memory: f64,
}

pub async fn measure(report: &mut Report, quick: bool) {
    let (members, slot_bits) = if quick { (120, 14) } else { (10_000, 18) };
    let ours = run(&moving::measured_binary(), members, slot_bits).await;
    let name = format!("{members} members, 2^{slot_bits} slots");
    for (what, measured, unit) in [
        ("leader's CPU per epoch", ours.leader_epoch, "ms"),
        ("follower's CPU per epoch", ours.follower_epoch, "ms"),
        ("leader's CPU per join", ours.leader_join, "ms"),
        ("duration of a join", ours.join_seconds, "s"),
        ("a server's peak memory", ours.peak_memory / MIB, "MiB"),
    ] {
        report.row(format!("{name}: {what}"), measured, unit, Goal::None, "");
    }
    let Some(baseline) = std::env::var_os("ANNULUS_BASELINE").map(PathBuf::from) else {
        return;
    };
    let baseline = baseline.canonicalize().expect("the baseline exists");
    let theirs = run(&baseline, members, slot_bits).await;
    let goal = if quick { Goal::None } else { Goal::AtMost(0.2) };
    for (what, ours, theirs, goal) in [
        ("epoch", ours.leader_epoch, theirs.leader_epoch, goal),
        ("join", ours.leader_join, theirs.leader_join, Goal::None),
    ] {
        let note = format!("{ours:.0} ms against {theirs:.0} ms");
        report.row(
            format!("{name}: {what} / baseline"),
            ours / theirs,
            "x",
            goal,
            note,
        );
    }
}

/// The ring has `members` once the last has joined.
async fn run(binary: &Path, members: u32, slot_bits: u32) -> Costs {
    let mut rig = Rig::start(binary).await;
    rig.create(RING, slot_bits, members - 1).await;
    rig.activate(RING).await;
    // With a watcher, the leader also computes each epoch's delta.
    let endpoint = rig.cluster.endpoints[rig.leader].clone();
    let watcher = annulus_client::Client::builder(RING)
        .endpoints([endpoint])
        .connect_lazy();
    let watcher = watcher.expect("valid settings");
    watcher.ready(TIMEOUT).await.expect("a snapshot");

    let cpu_ms = |rig: &Rig| -> Vec<f64> {
        let servers = rig.usage().into_iter();
        servers.map(|usage| usage.cpu_seconds * 1e3).collect()
    };
    let (before, began) = (cpu_ms(&rig), Instant::now());
    let movers = rig.movers(RING);
    let change = rig.join(RING, members - 1).await;
    rig.wait_for_change(RING, change).await;
    drop(movers);
    let (joined, join_seconds) = (cpu_ms(&rig), began.elapsed().as_secs_f64());

    let mut epoch = rig.cluster.epoch(RING).await;
    let (table, started) = (watcher.current().expect("a snapshot"), cpu_ms(&rig));
    for number in 0..EPOCHS {
        let slot = Slot(number * 101);
        let follower = table.member(table.read_list(slot)[1]).expect("a member");
        let request = v1::SetOwnerRequest {
            request_id: fresh_id(),
            ring: RING.to_owned(),
            node: follower.node_id.to_string(),
            slots: vec![v1::SlotSpan {
                first: slot.0,
                last: slot.0,
            }],
            expected_term: epoch,
            ..Default::default()
        };
        let elected = rig.admin.set_owner(request).await.expect("an election");
        epoch += 1;
        assert_eq!(elected.into_inner().epoch, epoch);
        tokio::time::sleep(EPOCH_INTERVAL).await;
    }
    let ended = cpu_ms(&rig);
    assert_eq!(rig.cluster.leader().await, rig.leader, "the leader changed");
    let per_epoch = |server: usize| (ended[server] - started[server]) / f64::from(EPOCHS);
    let costs = Costs {
        leader_epoch: per_epoch(rig.leader),
        follower_epoch: per_epoch((rig.leader + 1) % 3),
        leader_join: joined[rig.leader] - before[rig.leader],
        join_seconds,
        peak_memory: rig.peak_memory(),
    };
    rig.cluster.kill_servers().await;
    costs
}
