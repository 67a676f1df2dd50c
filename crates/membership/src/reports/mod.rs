//! The nodes' reports to the leader. They are kept in its memory and never enter the log.
//!
//! A node persists every fact before it reports it, and opens every control stream with a full report. A
//! new leader therefore needs nothing from its predecessor's memory. Code that drops a report which is
//! still valid must set [`NodeReport::is_incomplete`].

pub(crate) mod assignments;
pub(crate) mod backlog;
pub(crate) mod batches;
mod comparison;
pub(crate) mod derived;
mod foreign_keys;
pub(crate) mod gaps;
pub(crate) mod history;
mod intake;
pub(crate) mod loads;
mod movers;
mod node;
mod pace;
mod pings;
mod probes;
mod problems;
mod refusals;
mod repairs;
mod retries;
pub(crate) mod sizes;
mod stops;
mod store_probes;
mod stores;
pub(crate) mod tally;
mod warm_up;

use std::collections::BTreeMap;

use annulus_ring::{Availability, Epoch, NodeId, TransitionId};

pub(crate) use self::movers::MOVER_TIMEOUT_MS;
pub(crate) use self::movers::Unevenness;
use self::{
    assignments::Assignments,
    batches::Batches,
    history::{DownRecord, Restarts},
};
pub use self::{
    comparison::{Comparison, PendingComparison},
    gaps::Gaps,
    movers::Movers,
    node::{
        Digest, Held, MoveProgress, NodeReport, Progress, ReplicaProgress, Report, ServiceReport,
        SlotReport, StoreReset,
    },
    probes::{Address, Probe, ProbeFailure, Probes},
    problems::{Problem, Severity},
    store_probes::{STORE_PROBE_TTL_MS, StoreProbe, StoreProbes, UnreachableOwner},
    stores::{StoreSize, StoreSizes},
    warm_up::WarmUpLoss,
};
use crate::model::{ChangeId, Liveness, RingState};

/// What the leader keeps in memory about one ring's nodes. Its size is bounded by the number of
/// registered nodes and by slots x rf.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    /// The clocks of an external ring, which has no other reports.
    pub movers: Movers,
    pub(crate) nodes: BTreeMap<NodeId, NodeReport>,
    /// The time of the last refresh.
    pub(crate) refreshed_ms: u64,
    pub(crate) batches: Batches,
    pub(crate) pace: pace::Pace,
    pub(crate) exits: Exits,
    /// The ring's failure-detection times, as of the last refresh.
    pub(crate) liveness: Liveness,
    /// When rebalancing last found nothing to do.
    pub(crate) tidy_at: Option<TidyAt>,
    /// Since when each member that should carry load has been unfit for balancing.
    pub(crate) unfit_since: BTreeMap<NodeId, u64>,
    /// The running transition, and when this leader first saw it.
    pub(crate) transition_since: Option<(TransitionId, u64)>,
    /// The queued changes for which a restart of the running transition was considered, each with the
    /// transition that it stops, if any.
    pub(crate) overtaking: BTreeMap<ChangeId, Option<TransitionId>>,
    pub(crate) loads: loads::Loads,
    /// When this leader last proposed a deletion permit.
    pub(crate) last_permit_ms: u64,
    /// When this leader first examined the ring. Every member gets a full timeout from then.
    pub(crate) leader_since_ms: Option<u64>,
    pub(crate) stops: stops::Stops,
    /// A cutover's epoch, and the first slot that has not been verified since.
    pub(crate) proven_until: (Epoch, u32),
    /// The epoch of the last conversion. Reports from an older epoch use obsolete slot numbers.
    pub(crate) converted: Epoch,
    /// The members that are down or were down recently.
    pub(crate) watched: BTreeMap<NodeId, DownRecord>,
    /// When this leader first saw each change that declares a member dead. The safety window counts from
    /// then.
    pub(crate) declared_dead_since: BTreeMap<ChangeId, u64>,
    /// When this leader last saw each member in maintenance, its store busy or loading, or its forced removal
    /// end without removing it.
    pub(crate) spared: BTreeMap<NodeId, u64>,
    /// When each member was last seen in maintenance with nothing to hand over. Missed heartbeats count
    /// from then.
    pub(crate) excused: BTreeMap<NodeId, u64>,
    pub(crate) restarts: Restarts,
    pub(crate) refusals: BTreeMap<NodeId, refusals::Refusal>,
    /// When this leader first saw each registered non-member disconnected.
    pub(crate) departed: BTreeMap<NodeId, u64>,
    /// The number of members at the last refresh.
    pub(crate) member_count: usize,
    /// The lowest epoch that any member had adopted at the last refresh.
    pub(crate) everyone_adopted: Epoch,
    pub(crate) assignments: Assignments,
    /// Must be dropped whenever reports on single slots change, other than by [`Self::take`].
    pub(crate) tally: Option<tally::Tally>,
    pub(crate) probes: Probes,
    pub(crate) pings: pings::Pings,
    pub(crate) problems: problems::Problems,
    /// Whether the ring is a plain cache whose lost servers the leader works around.
    pub(crate) recovers_cache: bool,
    /// Whether the feature level keeps slots from a replica that has dropped writes.
    pub(crate) aborts_for_drops: bool,
    pub(crate) warm_up: warm_up::Attempts,
    pub(crate) repairs: repairs::Repairs,
    pub(crate) comparison: comparison::RingComparison,
    /// The last known number of keys in each node's store.
    pub(crate) stored_keys: BTreeMap<NodeId, u64>,
    pub(crate) foreign_keys: foreign_keys::ForeignKeys,
    /// Members that rebalancing gives no slots before this time.
    pub(crate) damped: BTreeMap<NodeId, u64>,
    /// When each member last reported a stalled disk.
    pub(crate) last_stall_ms: BTreeMap<NodeId, u64>,
    pub(crate) preferred_owners: crate::rules::strategy::PreferredOwners,
}

/// What the leader remembers about the drains of stopping members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exits {
    /// Since when the running transition has held one up.
    pub held_since_ms: Option<u64>,
    /// The members that did so, which they give no slots before this time.
    pub avoided: BTreeMap<NodeId, u64>,
    /// When this leader first saw each stopping member's drain.
    pub seen_ms: BTreeMap<NodeId, u64>,
    /// The members whose drain was requested while they were marked down, and until when that request counts.
    pub requested: BTreeMap<NodeId, u64>,
}

impl Exits {
    /// How long `node` has been stopping, or 0 if it is not.
    pub(crate) fn age_ms(&self, node: &NodeId, now_ms: u64) -> u64 {
        self.seen_ms
            .get(node)
            .map_or(0, |seen_ms| now_ms.saturating_sub(*seen_ms))
    }
}

impl Reports {
    /// The reachability probes of this ring.
    pub fn probes(&mut self) -> &mut Probes {
        &mut self.probes
    }

    /// A message with the address and the error, if probes of a connected node are failing.
    #[must_use]
    pub fn unreachable(&self, node: &NodeId) -> Option<String> {
        self.node(node).filter(|report| report.linked)?;
        self.probes.unreachable(node)
    }

    /// A message with the address, if a peer must reach the node before it is given slots.
    #[must_use]
    pub fn unverified(&self, node: &NodeId) -> Option<String> {
        self.probes.unverified(node)
    }

    /// How long ago this leader first saw that `change` declares a member dead, in ms.
    pub(crate) fn declared_dead_ms(&self, change: ChangeId, now_ms: u64) -> u64 {
        let since = self.declared_dead_since.get(&change);
        since.map_or(0, |since| now_ms.saturating_sub(*since))
    }

    /// The latest reports of one node.
    #[must_use]
    pub fn node(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node)
    }

    /// Every node that has connected to this leader, in node ID order.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeReport)> {
        self.nodes.iter()
    }
}

/// How much of a ring was found balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tidied {
    /// All replica sets are complete, and all owners balanced.
    Fully,
    /// The owners are as even as a change that is held up allows.
    Meanwhile,
}

/// All that the need for rebalancing depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TidyAt {
    pub(crate) extent: Tidied,
    pub(crate) layout_epoch: Epoch,
    /// The members that should own no slots. The availability tells whether that is because they are down.
    pub(crate) unavailable: Vec<(NodeId, Availability)>,
    pub(crate) by_load: bool,
}

/// A member's report, if it comes from the member's current incarnation.
pub(crate) fn current<'a>(
    ring: &RingState,
    reports: &'a Reports,
    node: &NodeId,
) -> Option<&'a NodeReport> {
    let member = ring.members.get(node)?;
    reports
        .node(node)
        .filter(|report| report.incarnation == member.incarnation)
}
