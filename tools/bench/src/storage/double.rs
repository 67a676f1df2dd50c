//! A writer's longest wait while the slot count doubles, at a size and a tenth of it.

use std::time::Duration;

use super::{
    Build, Data,
    rig::{RING, Rig},
    writer::Writer,
};
use crate::{
    report::{Goal, Report},
    timing::median,
};

const WRITES_PER_SECOND: u32 = 200;
/// The writer runs this long before and after the command.
const MARGIN: Duration = Duration::from_secs(1);

pub async fn measure(report: &mut Report, builds: &[Build], mb: usize) {
    for build in builds {
        let small = pause(report, build, mb / 10).await;
        let large = pause(report, build, mb).await;
        let name = format!("double: pause at {mb} MB / at {} MB", mb / 10);
        build.row(report, &name, large / small, "x", Goal::AtMost(1.5), "");
    }
}

async fn pause(report: &mut Report, build: &Build, mb: usize) -> f64 {
    let data = Data::of(mb);
    let rig = Rig::load(build, 6, 1, data).await;
    let mut pauses = Vec::new();
    for _ in 0..build.rounds() {
        rig.settle().await;
        let writer = Writer::start(&rig.client, data, WRITES_PER_SECOND);
        tokio::time::sleep(MARGIN).await;
        rig.run(&["ring", "convert", RING, "--double"]).await;
        tokio::time::sleep(MARGIN).await;
        pauses.push(writer.stop().await.longest.as_secs_f64() * 1e3);
    }
    rig.close().await;
    let (note, pause) = (format!("median of {pauses:.0?}"), median(pauses));
    let name = format!("double: {mb} MB, pause");
    build.row(report, &name, pause, "ms", Goal::None, &note);
    pause
}
