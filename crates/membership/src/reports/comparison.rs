//! The comparison of a durable ring's replicas after an upgrade from 0.7.0 or earlier, whose owners could serve a
//! record that other replicas lack.

use annulus_ring::{Epoch, FeatureLevel, Generation, Member, MemberState, NodeId};

use super::{Reports, current};
use crate::{model::RingState, rules::levels::Feature};

/// A node's progress in comparing its replicas with their owners'.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Whether these comparisons began after the last older owner had gone.
    pub is_finalized: bool,
    /// The epoch under which it counted `slots_left`.
    pub epoch: Epoch,
    /// The replicas that have yet to match in their current ownership terms. `None` if it has not counted them.
    pub slots_left: Option<u32>,
    /// Whether a leader has told it that the whole ring has passed.
    pub is_ring_compared: bool,
}

/// A member that has yet to compare its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingComparison {
    /// The member.
    pub node: NodeId,
    /// The replicas that have yet to match, if it has reported any.
    pub slots_left: Option<u32>,
    /// Whether it is connected, and has reported on its comparison.
    pub is_connected: bool,
}

/// What the leader has concluded from the members' reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct RingComparison {
    /// The generation in which the ring has passed.
    passed_in: Option<Generation>,
    /// The connected members that were comparing at the last refresh. A new owner could lose a record that they have
    /// yet to fetch. Others are left out, so that a dead member holds up neither restarts nor rebalancing.
    pub running: Vec<PendingComparison>,
}

impl Reports {
    /// Whether every member has passed, as of the last refresh. Never true below the level that ends the upgrade, or
    /// on a ring that is not durable.
    #[must_use]
    pub fn is_compared(&self, ring: &RingState) -> bool {
        self.comparison.passed_in == Some(ring.generation)
    }

    /// The members that have yet to compare their replicas at this feature level. Below the level that ends the
    /// upgrade, those are only the ones that say so. O(members).
    #[must_use]
    pub fn pending_comparisons(
        &self,
        ring: &RingState,
        level: FeatureLevel,
    ) -> Vec<PendingComparison> {
        if !needs_comparison(ring) || !ring.founded || self.is_compared(ring) {
            return Vec::new();
        }
        let is_finalized = Feature::FinalComparison.is_in(level);
        let report = |member: &Member| current(ring, self, &member.node_id);
        let comparison = |member: &Member| report(member)?.comparison;
        let members = ring.members.values();
        // One member that remembers an earlier leader's conclusion is enough, so a new leader waits for no other.
        let mut comparisons = members.clone().filter_map(comparison);
        if is_finalized && comparisons.any(|comparison| comparison.is_ring_compared) {
            return Vec::new();
        }
        let has_passed = |member: &Member| match comparison(member) {
            // A later epoch may have given a slot another owner, or the member another replica.
            Some(found) if is_finalized => {
                found.is_finalized && found.epoch == ring.epoch && found.slots_left == Some(0)
            }
            Some(found) => found.slots_left == Some(0),
            None => !is_finalized,
        };
        members
            .filter(|member| member.state != MemberState::Removed)
            .filter(|member| !ring.is_force_removed(&member.node_id) && !has_passed(member))
            .map(|member| PendingComparison {
                node: member.node_id.clone(),
                slots_left: comparison(member)
                    .and_then(|found| found.slots_left.filter(|left| *left > 0)),
                is_connected: report(member)
                    .is_some_and(|report| report.linked && report.comparison.is_some()),
            })
            .collect()
    }

    /// Concludes that the ring has passed once no member is pending. A ring that is not bootstrapped yet has none.
    pub(crate) fn see_comparisons(&mut self, ring: &RingState, level: FeatureLevel) {
        let mut pending = self.pending_comparisons(ring, level);
        if pending.is_empty() && needs_comparison(ring) && Feature::FinalComparison.is_in(level) {
            self.comparison.passed_in = Some(ring.generation);
        }
        pending.retain(|member| member.is_connected);
        self.comparison.running = pending;
    }

    /// Whether handovers for the sake of balance must wait.
    pub(crate) fn is_comparing(&self) -> bool {
        !self.comparison.running.is_empty()
    }
}

fn needs_comparison(ring: &RingState) -> bool {
    ring.capabilities().has_agents && ring.capabilities().fences_failovers
}
