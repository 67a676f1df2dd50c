//! Faults that last, and that the healthy members therefore stop waiting for.

use annulus_ring::NodeId;

use super::Purpose;
use crate::{model::RingState, reports::Reports, rules::removal};

/// How long rebalancing waits for a faulty member or a running transition, in ms. A restart or a small
/// change ends sooner, and would undo it.
pub const STANDING_MS: u64 = 30_000;

impl Reports {
    /// Notes since when each member has been unfit, and since when the transition has run.
    pub(crate) fn see_standing_faults(&mut self, ring: &RingState, now_ms: u64) {
        let members = ring.members.values();
        let unfit = members.filter(|member| !self.health(ring, member).allows(Purpose::Balancing));
        let since = |node: &NodeId| self.unfit_since.get(node).copied().unwrap_or(now_ms);
        self.unfit_since = unfit
            .map(|member| (member.node_id.clone(), since(&member.node_id)))
            .collect();
        self.transition_since = ring.transition.as_ref().map(|transition| {
            let known = self.transition_since.filter(|(id, _)| *id == transition.id);
            known.unwrap_or((transition.id, now_ms))
        });
    }

    /// Whether a member has been unfit for so long that the others are balanced without it.
    pub(crate) fn is_set_aside(&self, node: &NodeId) -> bool {
        self.unfit_since
            .get(node)
            .is_some_and(|since_ms| self.has_lasted(*since_ms))
    }

    /// Whether work that suspends rebalancing has lasted long, or waits for a faulty member.
    pub(crate) fn is_held_up(&self, ring: &RingState) -> bool {
        match self.transition_since {
            Some((_, since_ms)) => self.has_lasted(since_ms),
            None => {
                self.unfit_since.keys().any(|node| self.is_set_aside(node))
                    && (ring.repartition.is_some() || !removal::given_up(ring).is_empty())
            }
        }
    }

    fn has_lasted(&self, since_ms: u64) -> bool {
        self.refreshed_ms.saturating_sub(since_ms) >= STANDING_MS
    }
}
