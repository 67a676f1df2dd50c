//! Records automatic removals, and drops those whose nodes are back.

use annulus_ring::{MemberState, NodeId};

use crate::model::{AutoRemoval, MAX_AUTO_REMOVALS, REMOVAL_COUNTS_MS, RingState};

impl RingState {
    pub(super) fn record_auto_removal(&mut self, node: &NodeId, now_ms: u64, wall_ms: u64) {
        let Some(member) = self.members.get(node) else {
            return;
        };
        self.auto_removals.retain(|removal| removal.node != *node);
        self.auto_removals.push(AutoRemoval {
            node: node.clone(),
            zone: member.zone.clone(),
            at_ms: wall_ms,
            counts_until_ms: now_ms + REMOVAL_COUNTS_MS,
        });
        if self.auto_removals.len() > MAX_AUTO_REMOVALS {
            self.auto_removals.remove(0);
        }
    }

    /// Drops the records of nodes that were spared, have joined again or were forgotten.
    pub(super) fn trim_auto_removals(&mut self) {
        let mut removals = std::mem::take(&mut self.auto_removals);
        removals.retain(|AutoRemoval { node, .. }| {
            match self.members.get(node).map(|member| member.state) {
                None => self.roster.contains_key(node),
                Some(MemberState::Active) => self.is_force_removed(node),
                Some(MemberState::Draining) => self.is_force_removed(node) || self.is_down(node),
                // Its join can still be aborted.
                Some(_) => true,
            }
        });
        self.auto_removals = removals;
    }
}
