//! Write amplification of random overwrites that total the data's size, including compaction.

use std::time::Instant;

use super::{
    Build, Data, MB,
    rig::{Rig, SOURCE},
};
use crate::report::{Goal, Report};
use crate::usage::disk;

/// The baseline's B-tree defers no work, so a sample of the overwrites gives the same ratio.
const BASELINE_DIVISOR: usize = 20;

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    let data = Data::of(mb);
    for build in builds {
        let count = data.keys
            / if build.is_baseline {
                BASELINE_DIVISOR
            } else {
                1
            };
        let rig = Rig::load(build, 14, 1, data).await;
        rig.settle().await;
        let (before, began) = (rig.usage(SOURCE), Instant::now());
        data.overwrite(&rig.client, count).await;
        let rate = count as f64 / began.elapsed().as_secs_f64();
        rig.settle().await;
        let (after, used) = (rig.usage(SOURCE), disk(&rig.dir(SOURCE)));
        rig.close().await;

        let mut row = |what: &str, ratio: f64, goal: Goal, note: &str| {
            build.row(
                report,
                &format!("writes: {mb} MB, {what}"),
                ratio,
                "x",
                goal,
                note,
            );
        };
        let payload = data.bytes_of(count);
        let written = (after.written - before.written) / payload;
        let note = format!("{count} puts at {rate:.0}/s");
        row("written / payload", written, Goal::AtMost(10.0), &note);
        let dirtied = (after.dirtied - before.dirtied) / payload;
        row("pages dirtied / payload", dirtied, Goal::None, "");
        let note = format!("{:.0} MB", used / MB);
        row(
            "disk afterward / data",
            used / data.bytes(),
            Goal::None,
            &note,
        );
    }
}
