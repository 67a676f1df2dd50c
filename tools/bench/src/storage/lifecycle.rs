//! A join that `kill -9` interrupts, a doubling and a drain under writes, and then a check of every value.
//! Runs at a size and a tenth of it. The size is a node's data after the join.
//!
//! One node starts with four slots, so each slot still has a quarter of the size after the doubling. The
//! ring has one replica, so no other copy can hide a loss. The drain removes the first node, so every
//! record is moved once.

use std::time::{Duration, Instant};

use annulus_tests::wait::until_true;

use super::{
    Build, Data, MB, MIB,
    rig::{BUDGET_MIB, JOINER, RING, Rig, SOURCE},
    writer::Writer,
};
use crate::report::{Goal, Report};
use crate::usage::{disk, with_peak_disk};

/// Larger than in the other parts, so that reading every key back takes minutes.
const VALUE_BYTES: usize = 4_000;
const WRITES_PER_SECOND: u32 = 100;
const NODES: [&str; 2] = [SOURCE, JOINER];
/// A node without data keeps up to this many bytes of journals and ballast.
const EMPTY_NODE_BYTES: f64 = 150.0 * MB;
/// A node must return the space of moved slots within this time.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(900);

pub async fn measure(report: &mut Report, build: &Build, mb: usize) {
    for mb in [mb / 10, mb] {
        run(report, build, mb).await;
    }
}

async fn run(report: &mut Report, build: &Build, mb: usize) {
    let name = format!("lifecycle: {mb} MB");
    let data = Data::with_values(2 * mb, VALUE_BYTES);
    let mut began = Instant::now();
    let mut rig = Rig::load(build, 2, 1, data).await;
    rig.add_joiner(|_| {}).await;
    let dirs = NODES.map(|node| rig.dir(node));
    let mut step_ended = |report: &mut Report, step: &str, detail: &str| {
        let took = std::mem::replace(&mut began, Instant::now()).elapsed();
        let [source, joiner] = dirs.each_ref().map(|dir| disk(dir) / MB);
        let note = format!("disk {source:.0} and {joiner:.0} MB{detail}");
        report.row(
            format!("{name}, {step}"),
            took.as_secs_f64(),
            "s",
            Goal::None,
            note,
        );
    };
    let source_shrinks_to = async |bytes: f64| {
        let is_small = || disk(&dirs[0]) <= 1.5 * bytes + EMPTY_NODE_BYTES;
        until_true(RECLAIM_TIMEOUT, "the source to return space", is_small).await;
    };
    step_ended(report, "load", "");

    let writer = Writer::start(&rig.client, data, WRITES_PER_SECOND);
    let changes = async {
        rig.begin_join().await;
        let copied = rig.await_copied(data.bytes() / 4.0).await;
        let killed = rig.restart(JOINER).await;
        rig.finish_join().await;
        step_ended(
            report,
            "join",
            &format!("; killed at {:.0} MB", copied / MB),
        );
        source_shrinks_to(data.bytes() / 2.0).await;
        step_ended(report, "space returned after the join", "");
        rig.run(&["ring", "convert", RING, "--double"]).await;
        step_ended(report, "doubling", "");
        rig.run(&["node", "drain", RING, SOURCE]).await;
        step_ended(report, "drain", "");
        source_shrinks_to(0.0).await;
        step_ended(report, "space returned after the drain", "");
        killed
    };
    let (killed, peak_disks) = with_peak_disk(&dirs, changes).await;
    let writes = writer.stop().await;
    let wrong = data
        .count_wrong(&rig.client, data.keys, &writes.revisions)
        .await;
    step_ended(report, "read of every key", "");

    let note = format!(
        "of {} keys, after {} writes; the longest took {:.2?}, {:.0?} after the load",
        data.keys, writes.count, writes.longest, writes.longest_at
    );
    let goal = Goal::AtMost(0.0);
    report.row(
        format!("{name}, lost or wrong"),
        wrong as f64,
        "keys",
        goal,
        note,
    );
    let peak_memories = [
        rig.usage(SOURCE).peak_memory,
        rig.usage(JOINER).peak_memory.max(killed.peak_memory),
    ];
    for (at, side) in ["source", "joiner"].into_iter().enumerate() {
        let mib = peak_memories[at] / MIB;
        let goal = Goal::AtMost(1.5 * f64::from(BUDGET_MIB));
        report.row(
            format!("{name}, {side}'s peak memory"),
            mib,
            "MiB",
            goal,
            "",
        );
        let what = format!("{name}, {side}'s peak disk");
        report.row(what, peak_disks[at] / MB, "MB", Goal::None, "");
    }
    rig.close().await;
}
