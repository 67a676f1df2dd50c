//! What the agent counts, in a registry that the process owns.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Why {
    /// [`crate::guard::Refusal::kind`].
    pub reason: &'static str,
}

/// The agent's counters and gauges. One per process; cheap to clone parts of.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Epoch adopted durably.
    pub epoch: Gauge,
    /// Adoptions since the process started.
    pub adoptions: Counter,
    /// Requests refused, by reason.
    pub refused: Family<Why, Counter>,
    /// Requests that the store forwarded to the owner.
    pub forwarded: Counter,
    /// Copies of ranges completed here.
    pub ranges_copied: Counter,
    /// Ranges of the running session that this node still has to copy.
    pub ranges_left: Gauge,
    /// Payload bytes copied in.
    pub copied_bytes: Counter<u64, AtomicU64>,
    /// Payload bytes sent to gainers and repairing members.
    pub served_bytes: Counter<u64, AtomicU64>,
    /// Tries at a range that failed or were found different.
    pub attempts_failed: Counter,
    /// Digests that differed from the owner's.
    pub digests_differed: Counter,
    /// Reads of an owner that this gainer would have answered otherwise.
    pub shadows_differed: Counter,
    /// 1 while copies go slower because this node's own requests suffer.
    pub eased: Gauge,
    /// Records fetched or given up after leaves were compared.
    pub mended: Counter,
    /// Copies that began with what this node kept of the range.
    pub seeded: Counter,
    /// Records of deposed owners that were given up.
    pub strays: Counter,
    /// Copies with a hole, or without the base of the present reign.
    pub lagging: Gauge,
    /// Listed slots of which this node holds no copy.
    pub unheld: Gauge,
    /// 1 while the link to a leader is open.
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
