//! The load that members report, in the leader's memory.

use std::collections::{BTreeMap, BTreeSet};

use annulus_balance::{Balancer, Plan, Sample};
use annulus_ring::{Epoch, Handle, NodeId};

use crate::{
    model::{
        PlanId, RingState,
        balance::{Measure, Mode},
    },
    reports::{Reports, sizes::Sizes},
    rules::balancing::Unsupported,
};

/// The rounds that a leader measures before it plans.
pub(crate) const WARM_UP_ROUNDS: u64 = 2;
/// The highest skew that counts as balanced, in thousandths.
pub const EVEN_PERMILLE: u64 = 1_100;
/// A member whose last sample is older than this has an unknown load, in ms.
const SAMPLE_TIMEOUT_MS: u64 = 10_000;
/// Balancing by count returns once a running member's load has been unknown for this long, in ms. Otherwise no
/// node that joins or restarts would get slots.
pub const UNMEASURED_LIMIT_MS: u64 = 10 * 60 * 1000;
/// How long the balancer leaves the layout alone so that a stored plan can be committed, in ms.
pub const PLAN_HOLD_MS: u64 = 15 * 60 * 1000;
/// The same after a plan was dropped, in ms. A caller whose plan the balancer outdated then makes another.
const REPLAN_HOLD_MS: u64 = 15_000;
/// How long after a transition samples may still cover a part of it, in ms.
const SAMPLE_DELAY_MS: u64 = 3_000;

/// One sample of a member's load.
#[derive(Clone, Debug, Default)]
pub struct LoadReport {
    /// The sample's number. A repeated sample has the same one.
    pub sequence: u64,
    /// The load.
    pub sample: Sample,
    /// The member serves requests that it cannot attribute to slots.
    pub unknown: bool,
    /// Its store keeps state that a handover would not carry over.
    pub immovable: bool,
    /// The sizes of its slots, if it estimates them.
    pub sizes: Option<Sizes>,
}

/// Why the balancer stands still.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A change is planned, queued or running, or the ring is not bootstrapped.
    Change,
    /// An operator has paused the ring.
    Paused,
    /// This member is down, is recovering, or has a problem.
    Degraded(NodeId),
    /// This stored plan may still be committed, which a move would prevent.
    Plan(PlanId),
    /// This member's load is unknown.
    Unmeasured(NodeId),
    /// This member of an external ring has no declared capacity.
    NoCapacity(NodeId),
}

/// What the balancer is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    /// It is turned off.
    #[default]
    Off,
    /// It cannot work on this ring, which is balanced by count.
    Unsupported(Unsupported),
    /// It stands still.
    Waiting(Wait),
    /// It has not measured enough rounds to plan.
    Measuring,
    /// There are too few requests or keys to judge the load.
    Idle,
    /// No node has too much load.
    Balanced,
    /// The load is uneven, and no move would help.
    Limited,
    /// Every member that could take slots is near its memory limit.
    Full,
    /// It has a plan that it does not carry out.
    Suggesting,
    /// Its latest round moves slots.
    Moving,
}

#[derive(Clone, Debug)]
pub(crate) struct LastSample {
    sequence: u64,
    at_ms: u64,
    unknown: bool,
    immovable: bool,
    sizes: Option<Sizes>,
}

/// One ring's measurements. A new leader starts without any.
#[derive(Clone, Debug, Default)]
pub struct Loads {
    pub(crate) planner: Balancer,
    pub(crate) last_samples: BTreeMap<NodeId, LastSample>,
    /// The conversion under whose slot numbers the planner measures.
    pub(crate) converted: Epoch,
    measure: Measure,
    pub(crate) round_began_ms: Option<u64>,
    /// Whether a round has ended since the last plan.
    pub(crate) is_due: bool,
    pub(crate) plan: Option<Plan>,
    /// The round that this leader proposed and still carries out.
    pub(crate) own_round: Option<u64>,
    /// Since when the load of a running member has been unknown.
    pub(crate) unmeasured_since_ms: Option<u64>,
    /// That member, once [`UNMEASURED_LIMIT_MS`] has passed.
    pub(crate) long_unmeasured: Option<NodeId>,
    /// The newest stored plan, and until when it holds the balancer.
    pub(crate) stored_plan: (PlanId, u64),
    pub(crate) replan_until_ms: u64,
    /// The members that get their share by count, because a change holds up the balancer.
    pub(crate) refilling: BTreeSet<Handle>,
    pub(crate) activity: Activity,
    pub(crate) activity_since_ms: u64,
}

impl Loads {
    /// The latest round's plan.
    #[must_use]
    pub fn plan(&self) -> Option<&Plan> {
        self.plan.as_ref()
    }

    /// What the balancer was doing at the last refresh.
    #[must_use]
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// How long it has been doing that, in ms.
    #[must_use]
    pub fn activity_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.activity_since_ms)
    }

    /// Why the ring cannot be balanced, by its settings or by what its members report.
    #[must_use]
    pub fn unsupported(&self, ring: &RingState) -> Option<Unsupported> {
        Unsupported::of(ring).or_else(|| self.immovable(ring))
    }

    /// The reason that only the members' reports show.
    #[must_use]
    pub fn immovable(&self, ring: &RingState) -> Option<Unsupported> {
        let mut samples = self.last_samples.iter();
        let counts = |node| {
            !ring.capabilities().switches_by_batch
                && (!ring.founded || ring.members.contains_key(node))
        };
        let immovable = samples.find(|(node, last)| last.immovable && counts(*node));
        immovable.map(|(node, _)| Unsupported::Immovable(node.clone()))
    }

    /// Why the ring is balanced by count, whatever the mode.
    pub(crate) fn obstacle(&self, ring: &RingState) -> Option<Unsupported> {
        let unmeasured = || self.long_unmeasured.clone().map(Unsupported::Unmeasured);
        self.unsupported(ring).or_else(unmeasured)
    }

    /// Whether balancing by load replaces balancing by count.
    pub(crate) fn replaces_counts(&self, ring: &RingState) -> bool {
        ring.balances_load() && self.obstacle(ring).is_none()
    }

    pub(crate) fn sizes(&self, node: &NodeId) -> Option<&Sizes> {
        self.last_samples.get(node)?.sizes.as_ref()
    }

    /// Whether the balancer needs sizes that `node` does not report.
    #[must_use]
    pub fn lacks_sizes(&self, node: &NodeId) -> bool {
        self.sizes(node)
            .map_or(self.measure != Measure::Requests, |sizes| sizes.failed)
    }

    pub(crate) fn is_measured(&self, node: &NodeId, now_ms: u64) -> bool {
        self.last_samples.get(node).is_some_and(|last| {
            (self.measure != Measure::Requests || !last.unknown)
                && !self.lacks_sizes(node)
                && now_ms.saturating_sub(last.at_ms) <= SAMPLE_TIMEOUT_MS
        })
    }

    /// Starts the hold of a newly stored plan. `wall_ms` is the time of the last log entry.
    pub(crate) fn see_stored_plan(&mut self, ring: &RingState, wall_ms: u64, now_ms: u64) {
        if self.stored_plan.0 == ring.last_plan {
            return;
        }
        let mut hold_ms = PLAN_HOLD_MS;
        if self.round_began_ms.is_some() {
            self.replan_until_ms = now_ms + REPLAN_HOLD_MS;
        } else {
            // A new leader may find a plan that is old, or can no longer be committed.
            let plan = ring.plans.get(&ring.last_plan);
            let current = plan.filter(|plan| plan.base_layout_epoch == ring.layout_epoch);
            let age_ms =
                current.map_or(u64::MAX, |plan| wall_ms.saturating_sub(plan.created_at_ms));
            hold_ms = hold_ms.saturating_sub(age_ms);
        }
        self.stored_plan = (ring.last_plan, now_ms + hold_ms);
    }

    /// Ends the round if its time is up, and forgets measurements that no longer apply.
    pub(crate) fn advance(&mut self, ring: &RingState, now_ms: u64) {
        self.last_samples
            .retain(|node, _| ring.registered(node).is_some());
        let is_off = ring.balance.settings.mode == Mode::Off || !ring.founded;
        if is_off || self.converted != ring.converted || self.measure != ring.balance_measure() {
            (self.converted, self.measure) = (ring.converted, ring.balance_measure());
            self.planner = Balancer::default();
            (self.round_began_ms, self.is_due) = (None, false);
            (self.plan, self.own_round) = (None, None);
            return;
        }
        // Writes to a moving slot count on both of its nodes, so the next round begins after the transition.
        if ring.balances_by_copying() && ring.transition.is_some() {
            (self.round_began_ms, self.is_due) = (Some(now_ms + SAMPLE_DELAY_MS), false);
            return;
        }
        let began_ms = *self.round_began_ms.get_or_insert(now_ms);
        if ring.balances_by_copying() && now_ms < began_ms {
            self.plan = None;
        }
        if now_ms.saturating_sub(began_ms) >= ring.balance_round_ms() {
            self.planner.end_round(&ring.slots);
            self.round_began_ms = Some(now_ms);
            self.is_due = self.planner.rounds() >= WARM_UP_ROUNDS;
        }
    }
}

impl Reports {
    /// The ring's measured load.
    #[must_use]
    pub fn loads(&self) -> &Loads {
        &self.loads
    }

    /// Records a sample of a node's load.
    pub fn take_load(&mut self, ring: &RingState, node: &NodeId, report: &LoadReport, now_ms: u64) {
        // A node that has not adopted the last conversion uses obsolete slot numbers.
        if self
            .node(node)
            .is_none_or(|report| report.adopted < ring.converted)
        {
            return;
        }
        let last = self.loads.last_samples.get(node);
        if last.is_some_and(|last| last.sequence == report.sequence) {
            return;
        }
        let sample = LastSample {
            sequence: report.sequence,
            at_ms: now_ms,
            unknown: report.unknown,
            immovable: report.immovable,
            sizes: report.sizes.clone(),
        };
        self.loads.last_samples.insert(node.clone(), sample);
        let has_begun = self
            .loads
            .round_began_ms
            .is_some_and(|began_ms| began_ms <= now_ms);
        let is_wanted = !report.unknown && has_begun && self.loads.measure == Measure::Requests;
        if let Some(handle) = ring.handle(node).filter(|_| is_wanted) {
            self.loads.planner.record(handle, &report.sample);
        }
    }
}
