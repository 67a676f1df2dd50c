//! Prometheus metrics of a data node.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

use crate::{server::overload::Overload, store::Store};

/// The labels of the request counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Request {
    /// The operation: `get`, `put`, `delete`, `batch`, `export`, `txn`, `import`, or a service's `tag_read` or `tag_write`.
    pub op: &'static str,
    /// The result: `ok`, `forwarded` or a [`crate::refused::Cause::kind`].
    pub result: &'static str,
}

/// The data plane's counters.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Requests by kind and result; each write of a batch and each page of an export counts.
    pub requests: Family<Request, Counter>,
    /// Writes that wait for their acknowledgement.
    pub pending: Gauge,
    /// Writes queued for replication to other nodes.
    pub backlog: Gauge,
    /// The memory of open calls and unread responses.
    pub(crate) call_bytes: Gauge,
    /// Writes sent to other replicas, including retries.
    pub replicated: Counter,
    /// Replicated writes that the receiver rejected.
    pub replicate_refused: Counter,
    /// Requests sent to confirm ownership for linearizable reads.
    pub confirm_rounds: Counter,
    /// Heads of tags that were written out as rows.
    pub spills: Counter,
    /// Transactions that were refused because they would have waited too long for their turn.
    pub overloaded: Counter,
}

impl Metrics {
    pub(crate) fn register(&self, store: &Store, overload: &Overload, registry: &mut Registry) {
        let of = registry.sub_registry_with_prefix("annulus_kv");
        of.register(
            "requests",
            "Requests by kind and result",
            self.requests.clone(),
        );
        of.register(
            "pending_writes",
            "Writes not acknowledged yet",
            self.pending.clone(),
        );
        of.register(
            "replication_backlog",
            "Writes queued for replication",
            self.backlog.clone(),
        );
        of.register(
            "replicated_writes",
            "Writes sent to replicas",
            self.replicated.clone(),
        );
        of.register(
            "replication_refused",
            "Replicated writes that were rejected",
            self.replicate_refused.clone(),
        );
        of.register(
            "confirm_rounds",
            "Ownership confirmation requests",
            self.confirm_rounds.clone(),
        );
        of.register(
            "tag_spills",
            "Times that a tag's recent changes were written out as rows",
            self.spills.clone(),
        );
        of.register(
            "overloaded_transactions",
            "Transactions refused because they would wait too long",
            self.overloaded.clone(),
        );
        of.register(
            "overload_refusals",
            "Calls refused in an overload, by bottleneck",
            overload.refusals.clone(),
        );
        of.register(
            "call_memory_bytes",
            "Memory of open calls and unread responses",
            self.call_bytes.clone(),
        );
        of.register(
            "commits",
            "Commits of the store, with or without a disk sync",
            store.stats().commits,
        );
        of.register(
            "commit_jobs",
            "Jobs included in commits of the store",
            store.stats().jobs,
        );
        of.register(
            "rewritten_records",
            "Records in doubt that this node wrote again when it became a slot's owner",
            store.stats().rewritten,
        );
        of.register(
            "tombstones_collected",
            "Collected tombstones deleted from disk",
            store.swept_tombstones(),
        );
        of.register(
            "compactions",
            "Rewrites of the data files that returned disk space",
            store.compactions(),
        );
        of.register_with_unit(
            "commit_duration",
            "Time to commit a transaction, including fsync",
            Unit::Seconds,
            store.commit_seconds(),
        );
    }

    pub(crate) fn count(&self, op: &'static str, result: &'static str) {
        self.requests.get_or_create(&Request { op, result }).inc();
    }
}
