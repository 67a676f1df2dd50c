//! Replays a workload round by round through the leader's load balancer.
//!
//! ```text
//!   traffic ---> one sample per node every 2 s ---> planner ---> moves ---> scored on the next round
//! ```
//!
//! Memory use depends on the slot count, not on the number of requests.

mod options;
mod report;
mod ring;
mod traffic;

pub use options::{BalanceOptions, DEFAULT_SIGMA};
pub use report::{Replay, Round, Run, Summary};

use crate::{InputError, progress::Progress};
use ring::SimulatedRing;
use traffic::Traffic;

/// The rounds that the leader measures before its first plan.
const MEASURING_ROUNDS: u64 = 2;

/// Replays the workload that `options` describe.
///
/// # Errors
/// [`InputError`] for an invalid option or input line.
pub fn replay(options: &BalanceOptions, progress: &dyn Progress) -> Result<Replay, InputError> {
    let setup = options.setup()?;
    let mut ring = SimulatedRing::new(&setup)?;
    let traffic = Traffic::read(&setup, progress)?;
    progress.start("rounds", Some(setup.traffic_rounds()));
    let (mut samples, mut rounds) = (0, Vec::new());
    traffic.replay(&setup, |requests| {
        ring.record(requests);
        samples += 1;
        if samples % setup.samples_per_round() == 0 {
            rounds.extend(ring.end_round());
            progress.at(samples / setup.samples_per_round());
        }
    })?;
    let run = Run {
        workload: setup.workload.describe(),
        nodes: setup.nodes.len(),
        slots: setup.slot_count(),
        rf: setup.settings.rf,
        exclusive: setup.exclusive,
        every_ms: setup.every_ms,
        requests_per_second: traffic.rate,
        cached_keys: setup.cached_keys,
        in_file_order: traffic.is_ordered(),
    };
    Ok(Replay::new(run, rounds))
}
