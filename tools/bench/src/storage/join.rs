//! The rate of an unthrottled join into an idle ring. The size is the data that the joiner receives.

use std::time::Instant;

use annulus_ring::Step;

use super::{Build, Data, MB, rig::Rig};
use crate::report::{Goal, Report};

/// Each ring's label, slot bits and replicas. The first has the default settings.
const SHAPES: [(&str, u8, usize); 2] = [("2^14 slots", 14, 3), ("8 slots", 3, 1)];

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    for (shape, slot_bits, replicas) in SHAPES {
        let name = format!("join: {mb} MB, {shape}");
        // The ring has one node for each replica, so the joiner gets all but one of `replicas + 1` shares.
        let data = Data::of(mb * (replicas + 1) / replicas);
        let mut rates = Vec::new();
        for build in builds {
            let rig = Rig::load(build, slot_bits, replicas, data).await;
            let (moved, [began, copied, verified, switched]) = time_join(rig, data).await;
            let (copy, verify) = (copied - began, verified - copied);
            let (whole_rate, copy_rate) = (moved / switched, moved / copy);
            let note = format!(
                "{moved:.0} MB in {switched:.2} s: prepare {began:.2}, copy {copy:.2}, verify {verify:.2}"
            );
            let what = format!("{name}, until the switch");
            build.row(report, &what, whole_rate, "MB/s", Goal::None, &note);
            let what = format!("{name}, copy alone");
            build.row(report, &what, copy_rate, "MB/s", Goal::None, "");
            rates.push((whole_rate, copy_rate));
        }
        if let [(whole, copy), (baseline_whole, baseline_copy)] = rates[..] {
            let note = format!("the copy alone: {:.2} x", copy / baseline_copy);
            let (what, ratio) = (format!("{name}, rate / baseline"), whole / baseline_whole);
            report.row(what, ratio, "x", Goal::AtLeast(2.5), note);
        }
    }
}

/// Returns the megabytes moved, and the seconds from the command until copying began, copying ended,
/// digests matched and reads switched.
async fn time_join(mut rig: Rig, data: Data) -> (f64, [f64; 4]) {
    rig.add_joiner(|_| {}).await;
    rig.settle().await;
    let began = Instant::now();
    rig.begin_join().await;
    let mut times = [0.0; 4];
    let steps = [
        Step::Copying,
        Step::CatchingUp,
        Step::Verified,
        Step::Switched,
    ];
    for (time, step) in times.iter_mut().zip(steps) {
        rig.reach(step).await;
        *time = began.elapsed().as_secs_f64();
    }
    rig.finish_join().await;
    let moved = data.bytes() * rig.joiner_share() / MB;
    rig.close().await;
    (moved, times)
}
