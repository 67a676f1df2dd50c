//! Keeps the leader's figures of the node's data size and free disk space current.

use std::{sync::Arc, time::Duration};

use crate::{
    context::{Shared, space::Disk},
    store::Held,
    types::simulated,
};

/// The time between measurements.
const INTERVAL: Duration = Duration::from_secs(1);
/// A small change of the data size is reported once in this many measurements.
const SMALL_CHANGE_EVERY: u64 = 5;

/// Measures until the agent stops.
pub(crate) async fn report_usage(shared: Arc<Shared>) {
    let mut reported: (Option<Held>, Option<Disk>) = (None, None);
    for round in 0_u64.. {
        let store = shared.store.inner();
        let measured = simulated::blocking(move || (store.held(), store.space()));
        // An error means that the store panicked, which was already logged.
        if let Ok((held, space)) = measured.await {
            let disk = shared
                .space
                .record(space, held.map_or(0, |held| held.bytes));
            let is_due = round.is_multiple_of(SMALL_CHANGE_EVERY) && held != reported.0;
            if is_due || differs(reported, (held, disk)) {
                reported = (held, disk);
                shared.board.set_usage(held, disk);
            }
        }
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

/// Whether the change is worth a report. Free space on a shared disk changes a little all the time.
fn differs(old: (Option<Held>, Option<Disk>), new: (Option<Held>, Option<Disk>)) -> bool {
    let state = |disk: Option<Disk>| disk.map(|disk| (disk.is_low(), disk.full));
    let free = |disk: Option<Disk>| disk.map(|disk| disk.free_bytes);
    let bytes = |held: Option<Held>| held.map(|held| held.bytes);
    state(old.1) != state(new.1)
        || has_drifted(free(old.1), free(new.1))
        || has_drifted(bytes(old.0), bytes(new.0))
}

/// Whether a figure has changed by more than 1%, or has become known or unknown.
fn has_drifted(old: Option<u64>, new: Option<u64>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => old.abs_diff(new) > old / 100,
        _ => old != new,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{context::space::DiskSpace, store::Space};

    #[test]
    fn an_idle_node_reports_when_another_program_takes_its_disk_space() {
        let with = |free_bytes, full| {
            let space = Space::new(free_bytes, Some(100_000), full);
            let disk = DiskSpace::default().record(Some(space), 0);
            (Some(Held::default()), disk)
        };
        assert!(differs(with(45_000, false), with(20_000, false)));
        assert!(!differs(with(45_000, false), with(44_990, false)));
        assert!(differs(with(10_000, false), with(9_999, false)));
        assert!(differs(with(2_500, false), with(2_499, true)));
    }
}
