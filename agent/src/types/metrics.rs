//! The agent's Prometheus metrics. The host process owns the registry.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

/// The label that gives the reason for a rejected request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Why {
    /// The result of [`crate::guard::Refusal::kind`].
    pub reason: &'static str,
}

/// The agent's counters and gauges, one set per process. Each field is cheap to clone.
#[derive(Debug, Default)]
pub struct Metrics {
    /// The latest durably adopted epoch.
    pub epoch: Gauge,
    /// Epochs adopted since the process started.
    pub adoptions: Counter,
    /// Rejected requests, by reason.
    pub refused: Family<Why, Counter>,
    /// Requests that the store forwarded to the owner.
    pub forwarded: Counter,
    /// Slot transfers to this node that completed.
    pub ranges_copied: Counter,
    /// Slots that this node still has to copy in the running session.
    pub ranges_left: Gauge,
    /// Payload bytes received in transfers.
    pub copied_bytes: Counter<u64, AtomicU64>,
    /// Payload bytes sent to other nodes for transfers and repairs.
    pub served_bytes: Counter<u64, AtomicU64>,
    /// Slot transfer attempts that failed.
    pub attempts_failed: Counter,
    /// Digests that differed from the owner's.
    pub digests_differed: Counter,
    /// Shadow reads for which a staging replica on this node differed from the owner.
    pub shadows_differed: Counter,
    /// 1 while transfers are throttled to protect this node's request latency.
    pub eased: Gauge,
    /// Records fetched or discarded after a Merkle tree comparison with the owner.
    pub mended: Counter,
    /// Transfers that were seeded from a retained replica.
    pub seeded: Counter,
    /// Divergent records of deposed owners that were discarded.
    pub strays: Counter,
    /// Live replicas that have a gap or have not reached the current ownership term.
    pub lagging: Gauge,
    /// Slots that are assigned to this node but have no local replica.
    pub unheld: Gauge,
    /// 1 while the control stream to the leader is open.
    pub linked: Gauge,
}

impl Metrics {
    /// Registers everything under the prefix `annulus_agent`.
    pub fn register(&self, registry: &mut Registry) {
        let of = registry.sub_registry_with_prefix("annulus_agent");
        of.register("epoch", "Latest durably adopted epoch", self.epoch.clone());
        of.register(
            "adoptions",
            "Epochs adopted since startup",
            self.adoptions.clone(),
        );
        of.register(
            "refused_requests",
            "Requests rejected, by reason",
            self.refused.clone(),
        );
        of.register(
            "forwarded_requests",
            "Requests forwarded to the owner",
            self.forwarded.clone(),
        );
        of.register(
            "ranges_copied",
            "Slot transfers to this node that completed",
            self.ranges_copied.clone(),
        );
        of.register(
            "ranges_left",
            "Slots left to copy in the current session",
            self.ranges_left.clone(),
        );
        let bytes = Unit::Bytes;
        let (copied, served) = (self.copied_bytes.clone(), self.served_bytes.clone());
        of.register_with_unit(
            "copied",
            "Payload bytes received from other nodes",
            bytes.clone(),
            copied,
        );
        of.register_with_unit("served", "Payload bytes sent to other nodes", bytes, served);
        of.register(
            "attempts_failed",
            "Failed slot transfer attempts",
            self.attempts_failed.clone(),
        );
        of.register(
            "strays",
            "Divergent records from previous owners that were discarded",
            self.strays.clone(),
        );
        of.register(
            "copies_eased",
            "1 while transfers are throttled to protect request latency",
            self.eased.clone(),
        );
        of.register(
            "mended_records",
            "Records repaired after a comparison with the owner",
            self.mended.clone(),
        );
        of.register(
            "ranges_seeded",
            "Transfers seeded from a retained replica",
            self.seeded.clone(),
        );
        of.register(
            "digests_differed",
            "Digests that differed from the owner's",
            self.digests_differed.clone(),
        );
        of.register(
            "shadow_reads_differed",
            "Shadow reads for which a staging replica differed from the owner",
            self.shadows_differed.clone(),
        );
        of.register(
            "lagging_copies",
            "Replicas with missing writes or an outdated ownership term",
            self.lagging.clone(),
        );
        of.register(
            "unheld_ranges",
            "Assigned slots without a local replica",
            self.unheld.clone(),
        );
        of.register(
            "linked",
            "1 while connected to the leader",
            self.linked.clone(),
        );
    }

    pub(crate) fn count_refusal(&self, reason: &'static str) {
        self.refused.get_or_create(&Why { reason }).inc();
    }
}
