//! A join of one large slot under writes, on disks so slow that one scan of the slot takes a given time.
//! The size is the slot's.
//!
//! `strace` delays and logs each `pread64` of both nodes. The engine reads blocks with that call, and
//! compaction does not, so the logged bytes divided by those of one scan give the number of scans.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use annulus_kv::backup;
use annulus_ring::Step;
use annulus_tests::process::Process;

use super::{
    Build, Data,
    rig::{Rig, SOURCE},
    writer::Writer,
};
use crate::report::{Goal, Report};

/// 20 for each of the ring's two slots.
const WRITES_PER_SECOND: u32 = 40;
/// Too small to cache the slot.
const MEMORY: &str = "16MiB";
/// A copy and one scan per side take at most three scan times. The join gets this many, plus a minute.
const MAX_SCAN_TIMES: u32 = 6;

pub async fn measure(report: &mut Report, build: &Build, mb: usize, scan_time: Duration) {
    let strace = std::process::Command::new("strace").arg("-V").output();
    strace.expect("the scans part needs strace");
    let data = Data::of(2 * mb);
    let mut rig = Rig::load(build, 1, 1, data).await;
    rig.settle().await;
    rig.process(SOURCE).set_option("--memory", MEMORY);
    rig.restart_source().await;
    let (scan_calls, scan_bytes) = cost_of_a_scan(&rig).await;
    let delay = scan_time.div_f64(scan_calls);

    let dir = tempfile::tempdir().expect("a directory");
    let logs = ["source", "joiner"].map(|name| dir.path().join(name));
    slow_down(rig.process(SOURCE), delay, &logs[0]);
    rig.restart_source().await;
    rig.add_joiner(|process| slow_down(process, delay, &logs[1]))
        .await;
    let before = logs.each_ref().map(|log| bytes_read(log));
    let writer = Writer::start(&rig.client, data, WRITES_PER_SECOND);
    let (began, limit) = (
        Instant::now(),
        scan_time * MAX_SCAN_TIMES + Duration::from_secs(60),
    );
    rig.begin_join().await;
    let verified = tokio::time::timeout(limit, rig.reach(Step::Verified)).await;
    let took = began.elapsed().as_secs_f64();
    let [source, joiner] = [0, 1].map(|at| (bytes_read(&logs[at]) - before[at]) / scan_bytes);
    let writes = writer.stop().await;
    rig.close().await;

    let name = format!("scans: {mb} MB in {scan_time:?}");
    let outcome = if verified.is_ok() {
        "verified"
    } else {
        "not verified"
    };
    let note = format!("{outcome}; {} writes, {delay:.1?} per read", writes.count);
    let goal = Goal::AtMost(limit.as_secs_f64());
    report.row(
        format!("{name}, time until verified"),
        took,
        "s",
        goal,
        note,
    );
    // The source also reads the slot once for the copy.
    for (side, scans, copies) in [("source", source, 1.0), ("joiner", joiner, 0.0)] {
        let note = format!("read the slot {scans:.2} times, {copies} of them for the copy");
        let name = format!("{name}, scans by the {side}");
        report.row(
            name,
            (scans - copies).round(),
            "scans",
            Goal::AtMost(1.0),
            note,
        );
    }
}

/// Returns the read calls and bytes of one slot's scan, from an export of both slots.
async fn cost_of_a_scan(rig: &Rig) -> (f64, f64) {
    rig.settle().await;
    let before = rig.usage(SOURCE);
    let options = backup::Options::default();
    let export = backup::export(&rig.client, tokio::io::sink(), options, |_| {});
    export.await.expect("an export");
    let after = rig.usage(SOURCE);
    (
        (after.read_calls - before.read_calls) / 2.0,
        (after.read - before.read) / 2.0,
    )
}

/// Takes effect at the process's next start.
fn slow_down(process: &mut Process, delay: Duration, log: &Path) {
    process.set_option("--memory", MEMORY);
    let inject = format!("--inject=pread64:delay_enter={}", delay.as_micros().max(1));
    let log = log.to_str().expect("a UTF-8 path");
    process.set_wrapper(&[
        "strace",
        "-Dfqq",
        "--seccomp-bpf",
        "-s0",
        "--trace=pread64",
        &inject,
        "-o",
        log,
    ]);
}

/// Sums the results of the logged calls, whose lines end like `= 4096 (DELAYED)`.
fn bytes_read(log: &Path) -> f64 {
    let text = std::fs::read_to_string(log).expect("the log of strace");
    text.lines()
        .filter_map(|line| {
            line.rsplit_once(" = ")?
                .1
                .split(' ')
                .next()?
                .parse::<u32>()
                .ok()
        })
        .map(f64::from)
        .sum()
}
