//! Latency and election metrics of one server's Raft.

use prometheus_client::{
    metrics::{
        counter::Counter,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry, Unit},
};

use super::Standing;

/// Raft's histograms and counters. Clones share their values.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(super) commit: Histogram,
    pub(super) fsync: Histogram,
    elections: Counter,
    leader_changes: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        // 0.25 ms to about 8 s.
        let latency = || Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        Self {
            commit: latency(),
            fsync: latency(),
            elections: Counter::default(),
            leader_changes: Counter::default(),
        }
    }
}

impl Metrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "commit_duration",
            "Time that this server, as leader, waited for a command to be committed and applied",
            Unit::Seconds,
            self.commit.clone(),
        );
        registry.register_with_unit(
            "log_fsync_duration",
            "Time to sync a batch of Raft log writes to disk",
            Unit::Seconds,
            self.fsync.clone(),
        );
        registry.register(
            "elections",
            "Raft term increases seen by this server, whether or not a leader was elected",
            self.elections.clone(),
        );
        registry.register(
            "leader_changes",
            "Raft terms in which this server has seen a leader",
            self.leader_changes.clone(),
        );
    }
}

/// Counts elections and leader changes by comparing successive [`Standing`] values.
#[derive(Debug, Default)]
pub(super) struct Elections {
    term: Option<u64>,
    term_with_leader: Option<u64>,
}

impl Elections {
    pub(super) fn observe(&mut self, standing: &Standing, metrics: &Metrics) {
        let term = standing.term;
        if self.term.replace(term).is_some_and(|last| last < term) {
            metrics.elections.inc();
        }
        // Regaining contact with the same leader is not a change.
        if standing.leader.is_some() && self.term_with_leader.replace(term) != Some(term) {
            metrics.leader_changes.inc();
        }
    }
}
