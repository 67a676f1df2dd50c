//! Compares the reports with the server's own count, so that clients that do not report still show.

use std::time::Duration;

use annulus_agent::SlotLoad;

use super::report::Reports;

/// Fewer unreported calls in one sample are too few to matter to the balancer.
const MIN_UNREPORTED_CALLS: u64 = 20;
/// The load is unknown once this many samples in a row were mostly unreported. A client that exits, or a
/// lost subscription, affects fewer.
const MAX_POOR_SAMPLES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The server's running total at the previous sample.
    total: Option<u64>,
    /// Calls of the previous sample whose report may still arrive.
    awaited: u64,
    poor_samples: u32,
}

impl Coverage {
    /// Completes one sample. `total` is the server's running total of calls, and `transfers` are the
    /// agent's own calls in this sample.
    pub(super) fn complete(&mut self, reports: Reports, total: u64, transfers: u64) -> SlotLoad {
        let before = self.total.replace(total).unwrap_or(total);
        let counted = total.saturating_sub(before).saturating_sub(transfers);
        let unreported = self.awaited.saturating_sub(reports.server_calls);
        self.awaited = counted.saturating_sub(reports.server_calls.saturating_sub(self.awaited));

        let reported = reports.server_calls + reports.uncounted;
        let is_poor = unreported >= MIN_UNREPORTED_CALLS && unreported > reported;
        self.poor_samples = match is_poor {
            true => self.poor_samples.saturating_add(1),
            false => 0,
        };
        // Assumes that unreported calls carry as many keys as reported ones.
        let estimate = unreported.saturating_mul(reports.keys) / reports.calls.max(1);
        let rest = estimate.max(unreported);
        let mut load = reports.load;
        load.add_rest(rest);
        let keys = reports.keys + reports.gateway_keys;
        load.add_requests(keys.saturating_add(rest), Duration::ZERO);
        if self.is_unknown() {
            load.merge(SlotLoad::unknown());
        }
        load
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.poor_samples >= MAX_POOR_SAMPLES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the server's total, the reported calls and the transfers of each sample. A call has two keys.
    fn last_sample(samples: &[(u64, u64, u64)]) -> (SlotLoad, bool) {
        let (mut coverage, mut load) = (Coverage::default(), SlotLoad::new());
        for &(total, calls, transfers) in samples {
            let reports = Reports {
                keys: 2 * calls,
                calls,
                server_calls: calls,
                ..Reports::default()
            };
            load = coverage.complete(reports, total, transfers);
        }
        (load, coverage.is_unknown())
    }

    fn known(rest: u64, requests: u64) -> (SlotLoad, bool) {
        let mut load = SlotLoad::new();
        load.add_rest(rest);
        load.add_requests(requests, Duration::ZERO);
        (load, false)
    }

    #[test]
    fn late_reports_transfers_and_a_restart_add_no_load() {
        let late = [(0, 0, 0), (100, 0, 0), (200, 150, 0), (200, 50, 0)];
        assert_eq!(last_sample(&late), known(0, 100));
        let transfers = [(0, 0, 0), (900, 0, 900), (900, 0, 0)];
        assert_eq!(last_sample(&transfers), known(0, 0));
        let restart = [(900, 0, 0), (0, 0, 0), (0, 0, 0)];
        assert_eq!(last_sample(&restart), known(0, 0));
    }

    #[test]
    fn unreported_calls_count_as_load_in_other_slots() {
        let samples = Vec::from_iter((0..10).map(|at| (100 * at, 60, 0)));
        assert_eq!(last_sample(&samples), known(80, 200));
    }

    #[test]
    fn the_load_is_unknown_only_while_most_calls_stay_unreported() {
        let mut samples = Vec::from_iter((0..5).map(|at| (100 * at, 0, 0)));
        assert_eq!(last_sample(&samples[..4]), known(100, 100));
        assert!(last_sample(&samples).1);
        samples.push((500, 100, 0));
        assert_eq!(last_sample(&samples), known(0, 200));

        let trickle = Vec::from_iter((0..10).map(|at| (5 * at, 0, 0)));
        assert_eq!(last_sample(&trickle), known(5, 5));
    }
}
