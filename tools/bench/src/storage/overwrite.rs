//! Overwrites the data three times on a disk of exactly the size that the manual asks for, and then moves
//! half of the slots to a second such node under writes.

use std::time::{Duration, Instant};

use annulus_tests::process::Process;

use super::{
    Build, Data, MB,
    rig::{JOINER, RING, Rig, SOURCE},
    writer::Writer,
};
use crate::usage::{disk, with_peak_disk};
use crate::{
    report::{Goal, Report},
    setup,
};

const VALUE_BYTES: usize = 10_000;
const PASSES: usize = 3;
const MIN_DISK_MB: usize = 500;
const WRITES_PER_SECOND: u32 = 500;
const MAX_WRITE_SECONDS: f64 = 2.0;
/// What a node logs when it begins to refuse writes.
const FULL: &str = "the disk is full";
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(300);

pub async fn measure(report: &mut Report, build: &Build, mb: usize) {
    for is_random in [false, true] {
        run(report, build, mb, is_random).await;
    }
}

async fn run(report: &mut Report, build: &Build, mb: usize, is_random: bool) {
    let (data, disk_mb) = (Data::with_values(mb, VALUE_BYTES), MIN_DISK_MB.max(2 * mb));
    let order = if is_random { "random" } else { "sequential" };
    let name = format!("overwrite: {mb} of {disk_mb} MB, {order}");
    let configure =
        |process: &mut Process, dir: &_| process.set_small_disk(dir, disk_mb as u64 * 1_000_000);
    let mut rig = Rig::load_with(build, 14, 1, data, &configure).await;
    let root = format!("/proc/{}/root", rig.process(SOURCE).pid());
    let dirs = [format!("{root}{}", rig.dir(SOURCE).display()).into()];

    let (before, began, mut state) = (rig.usage(SOURCE), Instant::now(), 1);
    let count = PASSES * data.keys;
    let numbers = (0..count).map(|at| match is_random {
        true => setup::next(&mut state) as usize % data.keys,
        false => at % data.keys,
    });
    let (longest, [peak]) = with_peak_disk(&dirs, data.write_each(&rig.client, numbers)).await;
    let rate = data.bytes_of(count) / MB / began.elapsed().as_secs_f64();
    rig.settle().await;
    let written = (rig.usage(SOURCE).written - before.written) / data.bytes_of(count);
    let note = format!("at {rate:.0} MB/s; the disk had up to {:.0} MB", peak / MB);
    report.row(
        format!("{name}, written / payload"),
        written,
        "x",
        Goal::None,
        note,
    );

    let dir = rig.dir(SOURCE).with_file_name(format!("{RING}-{JOINER}"));
    rig.add_joiner(|process| configure(process, &dir)).await;
    let writer = Writer::start(&rig.client, data, WRITES_PER_SECOND);
    rig.begin_join().await;
    rig.finish_join().await;
    let is_small = || disk(&dirs[0]) <= 0.75 * data.bytes() + 150.0 * MB;
    annulus_tests::wait::until_true(RECLAIM_TIMEOUT, "the source to return space", is_small).await;
    let moving = writer.stop().await.longest;

    for (phase, longest) in [("overwrites", longest), ("move", moving)] {
        let (what, goal) = (
            format!("{name}, longest write in the {phase}"),
            Goal::AtMost(MAX_WRITE_SECONDS),
        );
        report.row(what, longest.as_secs_f64(), "s", goal, "");
    }
    let refusals = [SOURCE, JOINER].map(|node| rig.process(node).log().matches(FULL).count());
    let refusals = refusals.iter().sum::<usize>() as f64;
    report.row(
        format!("{name}, began to refuse writes"),
        refusals,
        "times",
        Goal::AtMost(0.0),
        "",
    );
    rig.close().await;
}
