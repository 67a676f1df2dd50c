//! What servers and nodes need at the stated limits: 10,000 members, 2^18 slots and 256 rings. The rings have three
//! replicas in three zones, and the servers compute every placement. All but those of [`agents`] are external.

mod agents;
mod epoch;
mod growth;
mod rig;
mod rings;

use crate::report::Report;

const MIB: f64 = (1 << 20) as f64;

pub fn measure(report: &mut Report, quick: bool) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if report.wants("epoch") {
        runtime.block_on(epoch::measure(report, quick));
    }
    if report.wants("growth") {
        runtime.block_on(growth::measure(report, quick));
    }
    if report.wants("agents") {
        runtime.block_on(agents::measure(report, quick));
    }
    if report.wants("rings") {
        runtime.block_on(rings::measure(report, quick));
    }
}
