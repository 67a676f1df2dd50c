//! What a node reads between `kill -9` and its first served read, at a size and a tenth of it.

use std::time::Instant;

use super::{
    Build, Data, MB,
    rig::{Rig, SOURCE},
};
use crate::report::{Goal, Report};

/// Not 0, because the journal's length at the kill varies by up to 130 MB.
const MAX_READ_PER_ADDED_BYTE: f64 = 0.1;

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    for build in builds {
        let small = read_at_start(report, build, mb / 10).await;
        let large = read_at_start(report, build, mb).await;
        let growth = (large - small) / (mb - mb / 10) as f64;
        let goal = Goal::AtMost(MAX_READ_PER_ADDED_BYTE);
        let note = format!("from {} to {mb} MB", mb / 10);
        build.row(
            report,
            "start: extra bytes read / extra data",
            growth,
            "x",
            goal,
            &note,
        );
    }
}

/// Returns the megabytes read.
async fn read_at_start(report: &mut Report, build: &Build, mb: usize) -> f64 {
    let mut rig = Rig::load(build, 6, 1, Data::of(mb)).await;
    let began = Instant::now();
    rig.restart_source().await;
    let (took, read) = (began.elapsed().as_secs_f64(), rig.usage(SOURCE).read / MB);
    rig.close().await;
    let name = format!("start: {mb} MB, time until it serves");
    build.row(report, &name, took, "s", Goal::None, "");
    let name = format!("start: {mb} MB, read until it serves");
    build.row(report, &name, read, "MB", Goal::None, "");
    read
}
