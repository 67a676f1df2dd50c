//! Health, load and migration gauges of rings and their members.

use std::{collections::BTreeMap, sync::atomic::AtomicU64};

use annulus_membership::{ChangePhase, Reports, RingState};
use annulus_proto::v1;
use annulus_ring::{Availability, Member, RingName};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::{
    api::{self, AffectedSlots, ListLimits, Progress, RingLoad},
    context::{Context, view::RingView},
    health,
};

type Labels = Vec<(&'static str, String)>;
type Gauges = Family<Labels, Gauge<f64, AtomicU64>>;

macro_rules! ring_gauges {
    ($($name:ident: $help:literal,)*) => {
        /// Rebuilt at every scrape, so no series outlives its ring, member or leader.
        #[derive(Debug, Default)]
        pub(super) struct RingGauges {
            $($name: Gauges,)*
            balance_moves: Family<Labels, Counter>,
        }

        impl RingGauges {
            pub(super) fn register(&self, registry: &mut Registry) {
                $(registry.register(stringify!($name), $help, self.$name.clone());)*
                let help = "Slots that the load balancer has moved";
                registry.register("balance_moves", help, self.balance_moves.clone());
            }

            pub(super) fn clear(&self) {
                $(self.$name.clear();)*
                self.balance_moves.clear();
            }
        }
    };
}

ring_gauges! {
    ranges: "Slots in the ring",
    unavailable_ranges: "Slots that take no writes",
    degraded_ranges: "Slots with a replica that is down",
    queued_changes: "Changes waiting to start",
    ring_paused: "1 if data movement is paused",
    lagging_watchers: "Watchers of this server that last reported an older epoch",
    conditions: "The ring's conditions, as in its status (leader only)",
    condition_severity: "The worst severity of the ring's conditions with this code: 0 none, 1 notice, 2 warning, 3 critical (leader only)",
    members: "Members by liveness (leader only)",
    member_up: "0 if the member is marked down, including while it recovers (leader only)",
    member_maintenance: "1 if the member is in maintenance (leader only)",
    member_epoch_lag: "Epochs that a connected member has yet to adopt (leader only)",
    member_disk_free_bytes: "Free space on a connected member's disk (leader only)",
    member_disk_reserve_bytes: "Free space below which the member pauses incoming copies (leader only)",
    member_disk_full: "1 if the member's disk is too full to take writes (leader only)",
    member_data_loss: "1 if the member reports that it may have lost acknowledged writes (leader only)",
    member_keys: "Keys in the member's replicas (leader only)",
    member_stored_bytes: "Bytes in the member's replicas (leader only)",
    member_requests_per_second: "Recent client request rate of the member (leader only)",
    member_hottest_range_requests_per_second: "Recent request rate of the member's busiest slot (leader only)",
    load_max_over_mean: "Highest load divided by the mean load of active members (leader only)",
    load_coefficient_of_variation: "Standard deviation divided by the mean load of active members (leader only)",
    balance_skew: "Highest smoothed load of a member divided by its weighted share (leader only)",
    balance_expected_skew: "Highest load of a member divided by its share after the balancer's planned moves (leader only)",
    migration_backlog_ranges: "Slot replicas that the running transition has yet to copy (leader only)",
    migration_bytes_per_second: "Copy rate of the running transition over the last 10 s (leader only)",
    migration_idle_seconds: "Time since the running transition last made progress (leader only)",
    moves: "Moves of an external ring that have a task left (leader only)",
    failing_moves: "Moves whose task has failed and not succeeded since (leader only)",
    fenced_seconds: "How long the slots of a move have been fenced, or 0 (leader only)",
    movers: "Movers that have called in the last 10 s (leader only)",
    waiting_tasks: "Tasks that lack only a mover (leader only)",
}

fn set(gauges: &Gauges, labels: &Labels, value: impl Into<f64>) {
    gauges.get_or_create(labels).set(value.into());
}

fn labels(ring: &RingName, more: &[(&'static str, &str)]) -> Labels {
    let ring = [("ring", ring.as_str())];
    let all = ring.iter().chain(more);
    all.map(|&(name, value)| (name, value.to_owned())).collect()
}

fn member_labels(ring: &RingName, member: &Member) -> Labels {
    let (node, zone) = (member.node_id.as_str(), member.zone.as_str());
    labels(ring, &[("node", node), ("zone", zone)])
}

/// Whether this server leads, and movers have told it the sizes of an external ring's slots.
pub(super) fn has_sizes(view: &RingView, now_ms: u64) -> bool {
    view.reports()
        .is_some_and(|reports| !reports.movers.sizes.slot_bytes(now_ms).is_empty())
}

impl RingGauges {
    pub(super) fn add(&self, context: &Context, view: &RingView, progress: Progress) {
        let (name, ring) = (&view.name, view.ring());
        let labels = &labels(name, &[]);
        let now_ms = context.clock.now_ms();
        let wall_ms = context.node.wall_ms();
        let affected = AffectedSlots::of(view, now_ms, wall_ms);
        set(&self.ranges, labels, ring.slots.slot_count() as f64);
        set(&self.unavailable_ranges, labels, affected.unavailable);
        set(&self.degraded_ranges, labels, affected.degraded);
        set(&self.ring_paused, labels, ring.paused.is_some());
        let changes = ring.changes.values();
        let queued = changes.filter(|change| matches!(change.phase, ChangePhase::Queued));
        set(&self.queued_changes, labels, queued.count() as f64);
        let watchers = context.publisher.watchers.by_epoch(name).into_iter();
        let lagging = watchers.filter(|(epoch, _)| (1..ring.epoch.0).contains(&epoch.0));
        let lagging: u64 = lagging.map(|(_, count)| u64::from(count)).sum();
        set(&self.lagging_watchers, labels, lagging as f64);

        self.add_load(name, ring, RingLoad::of(context, view));
        self.balance_moves
            .get_or_create(labels)
            .inc_by(ring.balance.moved);
        let Some(reports) = view.reports() else {
            return;
        };
        let status = api::ring_status(context, view, ListLimits::MINIMAL, v1::Freshness::default());
        self.add_conditions(name, &status);
        let activity = context.streams.migration(name, now_ms).unwrap_or_default();
        self.add_members(name, ring, reports, now_ms);
        self.add_moves(labels, ring, wall_ms);
        let waiting = reports.movers.waiting_tasks(&view.state, ring, now_ms);
        set(&self.waiting_tasks, labels, waiting as f64);
        set(
            &self.movers,
            labels,
            reports.movers.connected().count() as f64,
        );
        if let Some(plan) = reports.loads().plan() {
            let ratio = api::balance::from_thousandths;
            set(&self.balance_skew, labels, ratio(plan.before_permille));
            set(
                &self.balance_expected_skew,
                labels,
                ratio(plan.after_permille),
            );
        }
        let backlog = progress.copies - progress.copied;
        let rate = activity.bytes_per_second as f64;
        let idle_seconds = activity.idle_ms as f64 / 1e3;
        set(&self.migration_backlog_ranges, labels, backlog);
        if ring.capabilities().has_agents || has_sizes(view, now_ms) {
            set(&self.migration_bytes_per_second, labels, rate);
        }
        set(&self.migration_idle_seconds, labels, idle_seconds);
    }

    fn add_conditions(&self, name: &RingName, status: &v1::RingStatus) {
        for (code, count, worst) in health::by_code(status).filter(|_| status.conditions_known) {
            let labels = &labels(name, &[("code", code.as_str())]);
            set(&self.conditions, labels, count as f64);
            set(&self.condition_severity, labels, i32::from(worst));
        }
    }

    fn add_moves(&self, labels: &Labels, ring: &RingState, wall_ms: u64) {
        let moves = &ring.external.moves;
        let failing = moves
            .values()
            .filter(|slot_move| slot_move.failure.is_some());
        let fenced_ms = moves
            .values()
            .filter_map(|slot_move| slot_move.fenced_ms(wall_ms));
        let fenced_seconds = fenced_ms.max().unwrap_or(0) as f64 / 1e3;
        set(&self.moves, labels, moves.len() as f64);
        set(&self.failing_moves, labels, failing.count() as f64);
        set(&self.fenced_seconds, labels, fenced_seconds);
    }

    fn add_members(&self, name: &RingName, ring: &RingState, reports: &Reports, now_ms: u64) {
        let states = ["up", "suspect", "down", "recovering", "maintenance"];
        let mut counts = BTreeMap::from(states.map(|liveness| (liveness, 0_u32)));
        for (node, member) in &ring.members {
            *counts
                .entry(api::liveness(ring, reports, member, now_ms))
                .or_default() += 1;
            let labels = &member_labels(name, member);
            let is_up = member.availability == Availability::Up;
            let in_maintenance = ring.maintenance.contains_key(node);
            set(&self.member_up, labels, is_up);
            set(&self.member_maintenance, labels, in_maintenance);
            let loss = reports
                .problem(node)
                .and_then(|problem| problem.data_loss.as_ref());
            set(&self.member_data_loss, labels, loss.is_some());
            if let Some(report) = reports.node(node)
                && report.linked
                && report.incarnation == member.incarnation
            {
                let lag = ring.epoch.0.saturating_sub(report.adopted.0);
                set(&self.member_epoch_lag, labels, lag as f64);
                set(&self.member_disk_full, labels, report.full);
                if let Some(free) = report.free() {
                    set(&self.member_disk_free_bytes, labels, free as f64);
                }
                if let Some(reserve) = report.reserve_bytes {
                    set(&self.member_disk_reserve_bytes, labels, reserve as f64);
                }
            }
        }
        for (liveness, count) in counts {
            let labels = &labels(name, &[("liveness", liveness)]);
            set(&self.members, labels, count);
        }
    }

    fn add_load(&self, name: &RingName, ring: &RingState, load: RingLoad) {
        for (node, load) in &load.nodes {
            let Some(member) = ring.members.get(node) else {
                continue;
            };
            let labels = &member_labels(name, member);
            let hottest = load
                .hot_ranges
                .first()
                .map(|range| range.requests_per_second);
            let idle = load.requests_per_second.filter(|rate| *rate == 0.0);
            let hottest = hottest.or(idle);
            for (gauges, value) in [
                (&self.member_keys, load.keys.map(|keys| keys as f64)),
                (&self.member_stored_bytes, load.bytes.map(|sum| sum as f64)),
                (&self.member_requests_per_second, load.requests_per_second),
                (&self.member_hottest_range_requests_per_second, hottest),
            ] {
                if let Some(value) = value {
                    set(gauges, labels, value);
                }
            }
        }
        for (resource, skew) in [
            ("keys", load.keys),
            ("bytes", load.bytes),
            ("requests", load.requests),
        ] {
            let Some(skew) = skew else { continue };
            let labels = &labels(name, &[("resource", resource)]);
            set(&self.load_max_over_mean, labels, skew.max_over_mean);
            set(&self.load_coefficient_of_variation, labels, skew.cv);
        }
    }
}
