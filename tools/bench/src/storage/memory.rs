//! Peak resident memory through a load, a restart, reads and a join, at a size and a tenth of it.

use annulus_ring::Step;

use super::{
    Build, Data, MIB,
    data::Revisions,
    rig::{BUDGET_MIB, JOINER, Rig, SOURCE},
};
use crate::report::{Goal, Report};

/// Enough reads of scattered blocks to fill the cache.
const READS: usize = 200_000;

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    for build in builds {
        let small = peak(report, build, mb / 10).await;
        let large = peak(report, build, mb).await;
        let name = format!("memory: peak at {mb} MB / at {} MB", mb / 10);
        build.row(report, &name, large / small, "x", Goal::AtMost(1.1), "flat");
    }
}

async fn peak(report: &mut Report, build: &Build, mb: usize) -> f64 {
    let data = Data::of(mb);
    let mut rig = Rig::load(build, 6, 1, data).await;
    rig.settle().await;
    let loaded = rig.restart_source().await;
    let wrong = data
        .count_wrong(&rig.client, READS, &Revisions::new())
        .await;
    assert_eq!(wrong, 0, "keys are wrong after the restart");
    let restarted = rig.usage(SOURCE);
    rig.add_joiner(|_| {}).await;
    rig.begin_join().await;
    rig.reach(Step::Switched).await;
    let peaks = [loaded, restarted, rig.usage(SOURCE), rig.usage(JOINER)];
    rig.close().await;

    let peaks = peaks.map(|usage| usage.peak_memory / MIB);
    let [load, reads, source, joiner] = peaks;
    let note = format!(
        "MiB: load {load:.0}, restart and reads {reads:.0}, source {source:.0}, joiner {joiner:.0}"
    );
    let ratio = peaks.into_iter().fold(0.0, f64::max) / f64::from(BUDGET_MIB);
    let name = format!("memory: {mb} MB, peak / {BUDGET_MIB} MiB");
    build.row(report, &name, ratio, "x", Goal::AtMost(1.5), &note);
    ratio
}
