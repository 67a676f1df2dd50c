//! How much a source's directory grows when a quarter of its data is overwritten during a slow copy.

use annulus_ring::Step;

use super::{
    Build, Data, MB,
    rig::{Rig, SOURCE},
};
use crate::report::{Goal, Report};
use crate::usage::{disk, with_peak_disk};

/// The throttle stretches the copy to this many seconds, so that it outlasts the overwrites.
const COPY_SECONDS: usize = 1_000;
/// In bytes per second. The overwrites begin after the first chunk, which must not take minutes.
const MIN_THROTTLE: usize = 100_000;

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    let data = Data::of(mb);
    let count = data.keys / 4;
    let throttle = (data.bytes() as usize / 2 / COPY_SECONDS).max(MIN_THROTTLE);
    for build in builds {
        let mut rig = Rig::load(build, 1, 1, data).await;
        rig.add_joiner(|process| process.set_option("--throttle", &throttle.to_string()))
            .await;
        rig.settle().await;
        rig.begin_join().await;
        rig.await_copied(1.0).await;
        let dirs = [rig.dir(SOURCE)];
        let before = disk(&dirs[0]);
        let overwrite = data.overwrite(&rig.client, count);
        let ((), [peak]) = with_peak_disk(&dirs, overwrite).await;
        assert!(
            !rig.has_reached(Step::CatchingUp),
            "the copy ended too soon"
        );
        let after = disk(&dirs[0]);
        rig.close().await;

        let overwritten = data.bytes_of(count);
        let ratio = (peak - before) / overwritten;
        let [overwritten, before, peak, after] =
            [overwritten, before, peak, after].map(|bytes| bytes / MB);
        let note = format!(
            "MB: overwritten {overwritten:.0}; disk before {before:.0}, peak {peak:.0}, after {after:.0}"
        );
        let name = format!("growth: {mb} MB, peak growth / overwritten");
        build.row(report, &name, ratio, "x", Goal::AtMost(3.0), &note);
    }
}
