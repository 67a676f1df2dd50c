//! Typed conditions: what is wrong with a ring, and what it waits for.
//!
//! Programs decide on a condition's [`Code`] and fields. Its `Display` form is for operators.

pub mod advice;
mod code;
mod copies;
mod detail;
mod external;
mod nodes;
mod ring;
mod sentence;
mod slot_count;
mod transition;

use std::collections::BTreeSet;

use annulus_ring::{Handle, NodeId, Slot, Step};

use self::detail::{Detail, Heartbeat};
pub use self::{
    code::Code,
    copies::{CacheCopies, cache_copies},
    external::store_notices,
    slot_count::suited_members,
};
use crate::{
    health::{Fault, Health, Purpose},
    model::{Loss, REMOVAL_NOTICE_MS, RingState, Spans, State},
    reports::Reports,
    rules::totals::SlotTotals,
};

/// One fact about a ring that an operator may need to act on or wait for.
#[derive(Clone, Debug)]
pub struct Condition {
    /// The node that it concerns, if there is one.
    pub node: Option<NodeId>,
    /// The slots that it concerns. Empty if there are none, or if only their number is known.
    pub slots: Spans,
    /// How many slots it concerns.
    pub slot_count: usize,
    /// When it began, if the state or the reports record that.
    pub since: Option<Since>,
    detail: Detail,
}

/// When a condition began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Since {
    /// The wall-clock time of a log entry, in ms since the Unix epoch.
    WallMs(u64),
    /// This many ms ago, by the leader's monotonic clock.
    AgoMs(u64),
}

impl Condition {
    /// The kind of condition.
    #[must_use]
    pub fn code(&self) -> Code {
        self.detail.code()
    }

    /// Whether this is an outage that a failover or a rollback will end.
    #[must_use]
    pub fn is_recoverable(&self) -> bool {
        matches!(
            self.detail,
            Detail::Outage {
                recoverable: true,
                ..
            }
        )
    }

    /// Whether this concerns only the deletions or the balance of an external ring, which no change waits for.
    #[must_use]
    pub fn is_cleanup(&self) -> bool {
        matches!(&self.detail, Detail::External(detail) if detail.is_cleanup())
    }

    /// Whether this reports a store's past restart or purge, which no change waits for.
    #[must_use]
    pub fn is_reset(&self) -> bool {
        matches!(self.detail, Detail::StoreReset { .. })
    }

    /// Whether this reports keys that a cache's serving replica lacks, which no change waits for.
    #[must_use]
    pub fn is_missing_keys(&self) -> bool {
        matches!(
            self.code(),
            Code::ReplicaCold | Code::ReplicaIncomplete | Code::ReplicaDroppedKeys
        )
    }

    fn new(detail: Detail) -> Self {
        Self {
            node: None,
            slots: Spans::default(),
            slot_count: 0,
            since: None,
            detail,
        }
    }

    fn at(node: &NodeId, detail: Detail) -> Self {
        Self {
            node: Some(node.clone()),
            ..Self::new(detail)
        }
    }

    fn with_slots(self, slots: impl IntoIterator<Item = Slot>) -> Self {
        self.with_spans(Spans::of(slots))
    }

    fn with_spans(self, slots: Spans) -> Self {
        Self {
            slot_count: slots.count(),
            slots,
            ..self
        }
    }

    fn with_count(self, slot_count: usize) -> Self {
        Self { slot_count, ..self }
    }

    fn with_since(self, since: Option<Since>) -> Self {
        Self { since, ..self }
    }
}

/// A ring's conditions: those of the whole ring first, and the running step's blockers last. Walks the slots only for
/// what agents report, such as a fault or the progress of a transition.
#[must_use]
pub fn conditions(
    state: &State,
    ring: &RingState,
    totals: &SlotTotals,
    reports: &Reports,
    now_ms: u64,
) -> Vec<Condition> {
    if let Some(recovery) = &ring.recovery {
        let reason = recovery.reason.clone();
        let since = Some(Since::WallMs(recovery.since_ms));
        return vec![Condition::new(Detail::RingRecovery { reason }).with_since(since)];
    }
    let observed = Observed {
        ring,
        totals,
        reports,
        now_ms,
    };
    let mut found = Vec::new();
    observed.operations(state, &mut found);
    if ring.capabilities().has_movers {
        observed.external(state, &mut found);
        return found;
    }
    for node in ring.members.keys() {
        observed.directory(node, &mut found);
        observed.node(node, &mut found);
        observed.refill(node, &mut found);
    }
    for node in ring.refills.cold.keys() {
        observed.cold(node, &mut found);
    }
    observed.gaps(&mut found);
    observed.batches(&mut found);
    observed.removals(&mut found);
    observed.outages(&mut found);
    observed.drained(&mut found);
    if let Some(transition) = &ring.transition {
        observed.transition(state, transition, &mut found);
    }
    found
}

/// The automatic removals that are still shown at this Unix time in ms, newest first. The ring waits for none of
/// them.
#[must_use]
pub fn removal_notices(ring: &RingState, wall_ms: u64) -> Vec<Condition> {
    let recent = ring
        .completed_auto_removals()
        .filter(|removal| wall_ms.abs_diff(removal.at_ms) < REMOVAL_NOTICE_MS);
    let mut notices: Vec<_> = recent
        .map(|removal| {
            Condition::at(&removal.node, Detail::NodeAutoRemoved)
                .with_since(Some(Since::WallMs(removal.at_ms)))
        })
        .collect();
    notices.reverse();
    notices
}

/// The stored reports of lost records that no connected member makes itself. The ring waits for none of them.
#[must_use]
pub fn stored_losses(ring: &RingState, reports: Option<&Reports>) -> Vec<Condition> {
    let is_live = |loss: &Loss| {
        !ring.is_orphaned(loss) && reports.is_some_and(|reports| reports.reports_loss(&loss.node))
    };
    let stored = ring.losses.iter().filter(|loss| !is_live(loss));
    stored
        .map(|loss| {
            let report = loss.report.clone();
            Condition::at(&loss.node, Detail::StoredLoss { report })
        })
        .collect()
}

/// One sentence for each condition, with the command that would help. A recoverable outage is
/// left out, because the failover batch that ends it has its own sentence. So is the fact that a node was
/// declared dead, which delays nothing.
#[must_use]
pub fn sentences(conditions: &[Condition]) -> Vec<String> {
    // A full cache evicts keys all the time.
    let hidden = [Code::NodeDeclaredDead, Code::ReplicaDroppedKeys];
    let is_shown =
        |condition: &&Condition| !condition.is_recoverable() && !hidden.contains(&condition.code());
    let shown = conditions.iter().filter(is_shown);
    shown.map(ToString::to_string).collect()
}

/// The [`sentences`] of a ring's [`conditions`], except those about cleanup. Empty when the ring waits for nothing.
#[must_use]
pub fn waiting_for(state: &State, ring: &RingState, reports: &Reports, now_ms: u64) -> Vec<String> {
    let mut found = conditions(state, ring, &SlotTotals::new(ring), reports, now_ms);
    found.retain(|condition| {
        !condition.is_reset() && !condition.is_cleanup() && !condition.is_missing_keys()
    });
    sentences(&found)
}

/// The replicas of `slots` that are marked down although they run. The rules do not count their
/// data, but an operator must not be advised to abandon it. Sorted. O(slots x rf).
#[must_use]
pub fn running_but_down(
    ring: &RingState,
    reports: &Reports,
    slots: impl IntoIterator<Item = Slot>,
    now_ms: u64,
) -> Vec<NodeId> {
    let observed = Observed {
        ring,
        totals: &SlotTotals::new(ring),
        reports,
        now_ms,
    };
    let mut replicas = observed.replicas(slots);
    replicas.retain(|node| ring.is_down(node) && observed.allows(node, Purpose::Running));
    replicas
}

/// A ring as its leader sees it at one instant.
#[derive(Clone, Copy)]
struct Observed<'a> {
    ring: &'a RingState,
    totals: &'a SlotTotals,
    reports: &'a Reports,
    now_ms: u64,
}

impl<'a> Observed<'a> {
    fn health(self, node: &NodeId) -> Option<Health<'a>> {
        let member = self.ring.members.get(node)?;
        Some(self.reports.health(self.ring, member).at(self.now_ms))
    }

    fn allows(self, node: &NodeId, purpose: Purpose) -> bool {
        self.health(node)
            .is_some_and(|health| health.allows(purpose))
    }

    fn is_connected(self, node: &NodeId) -> bool {
        self.health(node)
            .is_some_and(|health| !health.has(Fault::NotConnected))
    }

    fn is_stopped(self, node: &NodeId) -> bool {
        self.health(node).is_some_and(Health::is_lifeless)
    }

    /// Whether a member is stopped and could return. A member that was declared dead would be refused.
    fn can_restart(self, node: &NodeId) -> bool {
        self.is_stopped(node) && !self.ring.is_force_removed(node)
    }

    fn heard(self, node: &NodeId) -> Heartbeat {
        match self.reports.node(node) {
            None => Heartbeat::Never,
            Some(report) => Heartbeat::Last {
                ago_ms: self.now_ms.saturating_sub(report.heard_ms),
                connected: report.linked,
            },
        }
    }

    /// The last heartbeat of a node that has stopped sending them.
    fn unresponsive_since(self, node: &NodeId) -> Option<Since> {
        match self.heard(node) {
            Heartbeat::Last { ago_ms, .. } if !self.allows(node, Purpose::Running) => {
                Some(Since::AgoMs(ago_ms))
            }
            Heartbeat::Last { .. } | Heartbeat::Never => None,
        }
    }

    /// The members in the old and new replica sets of `slots`, sorted.
    fn replicas(self, slots: impl IntoIterator<Item = Slot>) -> Vec<NodeId> {
        let mut handles = BTreeSet::<Handle>::new();
        for slot in slots {
            let sets = self.ring.sets(slot);
            handles.extend(sets.old);
            if sets.step >= Some(Step::Joint) {
                handles.extend(sets.new);
            }
        }
        let members = self.ring.members.values();
        members
            .filter(|member| handles.contains(&member.handle))
            .map(|member| member.node_id.clone())
            .collect()
    }
}
