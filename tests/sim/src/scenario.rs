//! The result of a scripted run on an exclusive or external ring.

use std::{collections::BTreeSet, fmt, time::Duration};

/// The result of simulating one seed.
#[derive(Clone, Debug)]
pub struct Run {
    /// The kind of ring.
    pub kind: &'static str,
    /// The run's seed.
    pub seed: u64,
    /// The operations and faults that occurred.
    pub drawn: BTreeSet<&'static str>,
    /// The run's duration in simulated time.
    pub lasted: Duration,
    /// The CPU time that the run took.
    pub cpu: Duration,
    /// The first invariant violation or other failure.
    pub broken: Option<String>,
    /// The run's event log.
    pub record: Vec<String>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            seed,
            drawn,
            lasted,
            cpu,
            ..
        } = self;
        write!(
            f,
            "seed {seed} ({kind}): {drawn:?}, {lasted:.1?} simulated in {cpu:.2?}"
        )
    }
}
