//! Drains that cannot wait for a hold-down, because a cache's member would stop with the only copy of its state.

use annulus_ring::NodeId;

use super::{Fault, LivenessState};
use crate::{
    model::{Change, Requester, RingState},
    reports::Reports,
};

/// How long a request for such a drain is remembered, in ms. A stopping sidecar repeats it sooner.
const REQUEST_MS: u64 = 5_000;

impl RingState {
    /// Whether a drain ends hold-downs. A stopping member of an exclusive ring may be waiting for an operator's drain.
    #[must_use]
    pub fn is_drain_urgent(&self, on_exit: bool) -> bool {
        self.capabilities().has_leases || (on_exit && self.capabilities().hurries_exits)
    }
}

impl Reports {
    /// Notes a request for an [urgent](RingState::is_drain_urgent) drain, which is rejected until `node` is marked up.
    pub fn request_drain(&mut self, node: &NodeId, now_ms: u64) {
        let requested = &mut self.exits.requested;
        requested.retain(|_, until_ms| now_ms < *until_ms);
        requested.insert(node.clone(), now_ms + REQUEST_MS);
    }

    /// The recovering members that an urgent drain may need, as its source or to take its slots.
    pub(super) fn needed_by_drains(&self, ring: &RingState, now_ms: u64) -> Vec<NodeId> {
        let is_open = || {
            ring.open_changes().any(|(_, record)| {
                matches!(record.change, Change::Drain { .. })
                    && ring.is_drain_urgent(record.by == Requester::Node)
            })
        };
        let is_requested = |node: &NodeId| self.exits.requested.get(node) > Some(&now_ms);
        let recovering = ring.members.values().filter(|member| {
            let health = self.health(ring, member);
            health.liveness() == LivenessState::Recovering && !health.has(Fault::DeclaredDead)
        });
        let needed = recovering.filter(|member| is_requested(&member.node_id) || is_open());
        needed.map(|member| member.node_id.clone()).collect()
    }
}
