//! The reports of lost records that a ring keeps, because the directories that made them can be lost too.

use annulus_ring::{MemberState, NodeId};
use serde::{Deserialize, Serialize};

use super::{Birth, RingState};

/// The most reports that a ring keeps. Further ones last only as long as their nodes.
pub const MAX_LOSSES: usize = 256;

/// A data directory's report that it may have lost acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The node.
    pub node: NodeId,
    /// The ID of its data directory.
    pub birth: Birth,
    /// The node's description of the records.
    pub report: String,
}

impl Loss {
    pub(crate) fn is_from(&self, node: &NodeId, birth: Birth) -> bool {
        self.node == *node && self.birth == birth
    }
}

impl RingState {
    /// The stored report of a node's data directory.
    pub(crate) fn loss(&self, node: &NodeId, birth: Birth) -> Option<&str> {
        let loss = self.losses.iter().find(|loss| loss.is_from(node, birth))?;
        Some(&loss.report)
    }

    /// Whether the directory that reported `loss` has left the ring, so that only an operator can clear it.
    #[must_use]
    pub fn is_orphaned(&self, loss: &Loss) -> bool {
        let member = self.members.get(&loss.node);
        let has_left = member.is_none_or(|member| member.state == MemberState::Removed);
        let birth = self
            .registered(&loss.node)
            .map(|registered| registered.birth);
        has_left || self.is_force_removed(&loss.node) || birth != Some(loss.birth)
    }
}
