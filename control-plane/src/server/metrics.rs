//! One server's Prometheus metrics. Each server has its own registry, because several may share a
//! process.

mod rings;

use std::sync::{Arc, atomic::AtomicU64};

use annulus_ring::{Endpoint, FeatureLevel};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

use self::rings::RingGauges;
use crate::{api, context::Context};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RingLabel {
    ring: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct EpochLabel {
    ring: String,
    epoch: u64,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct LeaderLabel {
    endpoint: String,
}

type Numbers<L> = Family<L, Gauge<u64, AtomicU64>>;

/// The registry of all metrics, and the gauges that are computed at each scrape.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    gauges: Gauges,
}

/// Gauges that are computed from the state at each scrape.
#[derive(Debug, Default)]
struct Gauges {
    leader: Numbers<LeaderLabel>,
    initialized: Numbers<[(&'static str, String); 1]>,
    leads: Gauge<u64, AtomicU64>,
    diverged: Gauge<u64, AtomicU64>,
    level: Gauge<u64, AtomicU64>,
    max_level: Gauge<u64, AtomicU64>,
    term: Gauge<u64, AtomicU64>,
    applied: Gauge<u64, AtomicU64>,
    behind: Gauge<u64, AtomicU64>,
    streams: Gauge<u64, AtomicU64>,
    epoch: Numbers<RingLabel>,
    watchers: Numbers<EpochLabel>,
    nodes: Numbers<EpochLabel>,
    to_copy: Numbers<RingLabel>,
    copied: Numbers<RingLabel>,
    verified: Numbers<RingLabel>,
    moved_bytes: Numbers<RingLabel>,
    short: Numbers<RingLabel>,
    retained: Numbers<RingLabel>,
    step: Numbers<RingLabel>,
    recovering: Numbers<RingLabel>,
    has_leader: Gauge<u64, AtomicU64>,
    voters: Gauge<u64, AtomicU64>,
    contact_age: Gauge<f64, AtomicU64>,
    rings: RingGauges,
}

impl Metrics {
    /// Registers the server's gauges together with the metrics that other components maintain.
    pub(crate) fn new(context: &Context) -> Self {
        let metrics = Self {
            registry: Mutex::new(Registry::with_prefix("annulus")),
            gauges: Gauges::default(),
        };
        metrics.register(context);
        metrics
    }

    fn register(&self, context: &Context) {
        let mut registry = self.registry.lock();
        context.publisher.metrics.register(&mut registry);
        context.gate.register(&mut registry);
        context.node.metrics().register(&mut registry);
        let (counters, gauges) = (&context.counters, &self.gauges);
        gauges.rings.register(&mut registry);
        let build = Numbers::default();
        build
            .get_or_create(&[("version", env!("CARGO_PKG_VERSION"))])
            .set(1);
        macro_rules! register {
            ($($name:literal, $help:literal, $metric:expr;)*) => {
                $(registry.register($name, $help, $metric.clone());)*
            };
        }
        register! {
            "link_reports", "Reports received from agents", counters.reports;
            "links_refused", "Agent connections rejected", counters.links_refused;
            "proposals", "Commands proposed by this server, by kind and outcome", counters.proposals;
            "leader", "1 for the endpoint of the leader known to this server", gauges.leader;
            "initialized", "1 if this server knows its cluster's ID", gauges.initialized;
            "leads", "1 if this server is the leader", gauges.leads;
            "has_leader", "1 if this server is in contact with a leader or, as leader, with a majority", gauges.has_leader;
            "leader_contact_age_seconds", "Time since this server last had contact with a leader", gauges.contact_age;
            "voters", "Voting servers in the cluster", gauges.voters;
            "build_info", "1 for the version of this binary", build;
            "diverged", "1 if this server's state cannot be trusted and is not served", gauges.diverged;
            "feature_level", "The committed feature level", gauges.level;
            "max_feature_level", "The highest feature level that this binary supports", gauges.max_level;
            "term", "Current Raft term", gauges.term;
            "applied_index", "Last log index applied by this server", gauges.applied;
            "links", "Open agent control streams (leader only)", gauges.streams;
            "epoch", "Latest epoch of the ring on this server", gauges.epoch;
            "watchers_at_epoch", "Watchers of this server by adopted epoch; epoch 0 means not reported", gauges.watchers;
            "nodes_at_epoch", "Members by adopted epoch (leader only); epoch 0 means not reported", gauges.nodes;
            "ranges_to_copy", "Slot replicas that the running transition must copy (leader only)", gauges.to_copy;
            "ranges_copied", "Slot replicas copied by the running transition (leader only)", gauges.copied;
            "ranges_verified", "Slot replicas verified by the running transition (leader only)", gauges.verified;
            "under_replicated_ranges", "Slots with fewer replicas than the replication factor", gauges.short;
            "retained_copies", "Outgoing replicas that are retained until deletion is authorized", gauges.retained;
            "transition_step", "Step of the running transition, or 0 if there is none", gauges.step;
            "ring_recovering", "1 if the ring is frozen until an operator recovers it", gauges.recovering;
        }
        registry.register_with_unit(
            "behind",
            "Time since this server last had contact with a leader",
            Unit::Other("ms".to_owned()),
            gauges.behind.clone(),
        );
        registry.register_with_unit(
            "moved",
            "Payload copied by the running transition (leader only)",
            Unit::Bytes,
            gauges.moved_bytes.clone(),
        );
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub(crate) fn text(&self, context: &Arc<Context>) -> String {
        let registry = self.registry.lock();
        self.gauges.refresh(context);
        let mut out = String::new();
        // Writing to a string cannot fail.
        let _ = text::encode(&mut out, &registry);
        out
    }
}

impl Gauges {
    fn refresh(&self, context: &Context) {
        let standing = context.node.standing();
        let leader = standing
            .leader
            .as_ref()
            .and_then(|leader| Endpoint::new(&leader.endpoint).ok());
        self.leader.clear();
        if let Some(leader) = leader {
            self.leader
                .get_or_create(&LeaderLabel {
                    endpoint: leader.to_string(),
                })
                .set(1);
        }
        self.leads.set(u64::from(standing.is_leader()));
        self.has_leader.set(standing.leader.is_some().into());
        self.contact_age.set(context.behind().as_secs_f64());
        let voters = standing.servers.values().filter(|server| server.voter);
        self.voters.set(voters.count() as u64);
        let shared = context.node.shared();
        self.diverged.set(shared.divergence().is_some().into());
        self.level.set(shared.level().0.into());
        self.max_level.set(FeatureLevel::NEWEST.0.into());
        self.term.set(standing.term);
        self.applied.set(standing.applied_index.unwrap_or(0));
        self.behind.set(context.behind_ms());
        self.streams.set(context.streams.count() as u64);
        // Clear labelled gauges, so that series of deleted rings and old epochs disappear.
        self.watchers.clear();
        self.nodes.clear();
        self.rings.clear();
        for family in [
            &self.epoch,
            &self.to_copy,
            &self.copied,
            &self.verified,
            &self.moved_bytes,
            &self.short,
            &self.retained,
            &self.step,
            &self.recovering,
        ] {
            family.clear();
        }
        for ring in context.recoveries.unknown_rings() {
            let ring = ring.to_string();
            self.recovering.get_or_create(&RingLabel { ring }).set(1);
        }
        self.initialized.clear();
        let cluster_id = context.read_state(|state| {
            let metrics = &context.publisher.metrics;
            metrics.retain(|ring| state.rings.contains_key(ring));
            state.cluster_id
        });
        let id = cluster_id.map(|id| id.to_string());
        self.initialized
            .get_or_create(&[("cluster_id", id.unwrap_or_default())])
            .set(cluster_id.is_some().into());
        for view in context.views() {
            let (name, ring, reports) = (&view.name, view.ring(), view.reports());
            let ring_label = RingLabel {
                ring: name.to_string(),
            };
            let set = |family: &Numbers<RingLabel>, value: u64| {
                family.get_or_create(&ring_label).set(value);
            };
            let at = |family: &Numbers<EpochLabel>, epoch: u64, count: u32| {
                let label = EpochLabel {
                    ring: name.to_string(),
                    epoch,
                };
                family.get_or_create(&label).set(count.into());
            };
            set(&self.epoch, ring.epoch.0);
            let recovery = context.recoveries.reason(&view.state, name);
            set(&self.recovering, recovery.is_some().into());
            set(&self.short, api::shortfall(&view).short.into());
            set(&self.retained, api::retained_copies(ring).into());
            for (epoch, count) in context.publisher.watchers.by_epoch(name) {
                at(&self.watchers, epoch.0, count);
            }
            let adopted = reports.map(|reports| api::adopted(ring, reports));
            for (epoch, count) in adopted.unwrap_or_default() {
                at(&self.nodes, epoch, count);
            }
            let running = ring.transition.as_ref();
            let progress = running.map(|running| api::progress(&view, running));
            let step = ring
                .transition
                .as_ref()
                .map_or(0, |running| running.step.number());
            set(&self.step, step.into());
            let progress = progress.unwrap_or_default();
            set(&self.to_copy, progress.copies.into());
            set(&self.copied, progress.copied.into());
            set(&self.verified, progress.verified.into());
            let now_ms = context.clock.now_ms();
            if ring.capabilities().has_agents {
                set(&self.moved_bytes, progress.copied_bytes);
            } else if rings::has_sizes(&view, now_ms) {
                let activity = context.streams.migration(name, now_ms).unwrap_or_default();
                set(&self.moved_bytes, activity.moved_bytes);
            }
            self.rings.add(context, &view, progress);
        }
    }
}
