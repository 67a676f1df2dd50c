//! The servers' memory while a ring grows from three members to six, with a restart of the leader halfway.

use std::time::{Duration, Instant};

use annulus_client::Client;
use annulus_ring::Lookup;

use super::{
    MIB,
    rig::{Rig, TIMEOUT},
};
use crate::{
    moving,
    report::{Goal, Report},
};

const RING: &str = "growing";
/// The chart's limit for a server.
const MEMORY_LIMIT_MIB: f64 = 512.0;

pub async fn measure(report: &mut Report, quick: bool) {
    let slot_bits = if quick { 14 } else { 18 };
    let mut rig = Rig::start(&moving::measured_binary()).await;
    rig.create(RING, slot_bits, 3).await;
    rig.activate(RING).await;
    let watcher = rig.cluster.client(RING).await;

    // The pause lets all three joins start together.
    rig.pause(RING, Some("growth")).await;
    let mut changes = Vec::new();
    for number in 3..6 {
        changes.push(rig.join(RING, number).await);
    }
    rig.pause(RING, None).await;
    let began = Instant::now();
    let movers = rig.movers(RING);
    let halfway = tokio::time::timeout(TIMEOUT, halfway(&watcher)).await;
    halfway.expect("half of the replicas move");
    let peak_before = rig.peak_memory();
    drop(movers);
    rig.restart_leader().await;
    let _movers = rig.movers(RING);
    for change in changes {
        rig.wait_for_change(RING, change).await;
    }

    let name = format!("3 to 6 members, 2^{slot_bits} slots");
    report.row(
        format!("{name}: a server's peak memory"),
        rig.peak_memory().max(peak_before) / MIB,
        "MiB",
        Goal::AtMost(MEMORY_LIMIT_MIB),
        format!("{:.0} MiB before the restart", peak_before / MIB),
    );
    let epochs = watcher.current().expect("a snapshot").epoch().0;
    let cpu = rig.usage().into_iter().map(|usage| usage.cpu_seconds);
    report.row(
        format!("{name}: duration"),
        began.elapsed().as_secs_f64(),
        "s",
        Goal::None,
        format!(
            "{epochs} epochs; at most {:.0} s of CPU per server",
            cpu.fold(0.0, f64::max)
        ),
    );
    rig.cluster.kill_servers().await;
}

/// Returns once the new members hold a quarter of all replicas. They will hold half.
async fn halfway(watcher: &Client) {
    let has_quarter = |table: &Lookup| {
        let slots = &table.snapshot().layout.slots;
        let replicas = slots.slots().flat_map(|slot| slots.list(slot));
        4 * replicas.filter(|member| member.0 >= 3).count() >= 3 * slots.slot_count()
    };
    while !has_quarter(&watcher.current().expect("a snapshot")) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
