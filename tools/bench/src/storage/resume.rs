//! The CPU time of a slot's copy when the joiner is killed halfway, against an uninterrupted copy. The
//! size is the slot's.

use annulus_ring::Step;

use super::{
    Build, Data,
    rig::{JOINER, Rig, SOURCE},
};
use crate::{
    report::{Goal, Report},
    timing::median,
};

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    let data = Data::of(2 * mb);
    for build in builds {
        let (mut plain, mut killed) = (Vec::new(), Vec::new());
        for _ in 0..build.rounds() {
            plain.push(copy_cpu_seconds(build, data, false).await);
            killed.push(copy_cpu_seconds(build, data, true).await);
        }
        let note = format!("medians of {killed:.1?} and {plain:.1?} s");
        let name = format!("resume: {mb} MB, CPU with a kill / without");
        let ratio = median(killed) / median(plain);
        build.row(report, &name, ratio, "x", Goal::AtMost(1.2), &note);
    }
}

/// Counts both nodes until the end of the copy step, including the joiner's restart.
async fn copy_cpu_seconds(build: &Build, data: Data, kill: bool) -> f64 {
    let mut rig = Rig::load(build, 1, 1, data).await;
    rig.add_joiner(|_| {}).await;
    rig.settle().await;
    let cpu = |rig: &Rig| rig.usage(SOURCE).cpu_seconds + rig.usage(JOINER).cpu_seconds;
    let mut total = -cpu(&rig);
    rig.begin_join().await;
    // Both runs poll, because polling costs the joiner CPU time too.
    rig.await_copied(data.bytes() / 4.0).await;
    if kill {
        total += rig.restart(JOINER).await.cpu_seconds;
    }
    rig.reach(Step::CatchingUp).await;
    total += cpu(&rig);
    rig.close().await;
    total
}
