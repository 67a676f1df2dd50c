//! Stored plans.

use std::fmt;

use annulus_ring::{
    Candidate, Epoch, Handle, Incarnation, NodeId, SlotChange, Strategy, Weight, Zone,
    strategy::Node,
};
use serde::{Deserialize, Serialize};

use crate::model::{Change, ChangeId};

/// The most changes in one plan.
pub const MAX_PLAN_CHANGES: usize = 100;
/// The most plans that a ring stores. The oldest are evicted first.
pub const MAX_PLANS: usize = 32;
/// The memory limit for a ring's plans, as [`Plan::bytes`] counts it. The oldest are evicted first, and
/// the newest always stays. The size limit of a log entry bounds a single plan.
pub const MAX_PLAN_BYTES: usize = 16 << 20;

/// A plan's ID, counted from 1 within its ring and never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct PlanId(pub u64);

impl PlanId {
    /// Whether this is the zero ID, which means that no plan was ever stored.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.0 == 0
    }
}

impl fmt::Display for PlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A stored plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The planned changes in the requested order; 1 to [`MAX_PLAN_CHANGES`].
    pub changes: Vec<Change>,
    /// The only layout epoch at which the plan may be committed.
    pub base_layout_epoch: Epoch,
    /// The version of the placement algorithm that computed the target, for display.
    pub assigner_version: u32,
    /// The changed slots and their new replica sets, sorted.
    pub target: Vec<SlotChange>,
    /// The nodes that may hold slots afterward, as known when the plan was made, sorted by node.
    pub holders: Vec<Holder>,
    /// When the plan was stored, as Unix time in ms, for display.
    pub created_at_ms: u64,
    /// The changes that committing the plan created; empty until then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub committed: Vec<ChangeId>,
}

/// A node that may hold slots once a plan is carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The node's ID.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The node's handle. For a joining node, this is the handle that it will get.
    pub handle: Handle,
    /// Its zone.
    pub zone: Zone,
    /// Its weight.
    pub weight: Weight,
}

impl From<&Holder> for Node {
    fn from(holder: &Holder) -> Self {
        Self {
            node_id: holder.node.clone(),
            handle: holder.handle,
            zone: holder.zone.clone(),
            weight: holder.weight,
        }
    }
}

impl Plan {
    /// The layout after the plan, given the one `before`.
    #[must_use]
    pub fn strategy(&self, before: Strategy) -> Strategy {
        self.changes
            .iter()
            .fold(before, |strategy, change| match change {
                Change::Layout { to } => *to,
                _ => strategy,
            })
    }

    /// The plan's approximate size in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const HOLDER: usize = size_of::<Holder>() + 64;
        self.target.len() * size_of::<SlotChange>()
            + self.holders.len() * HOLDER
            + self.changes.len() * size_of::<Change>()
    }

    /// The replication factor after the plan, given the one `before`.
    #[must_use]
    pub fn rf(&self, before: u8) -> u8 {
        let replication = self.changes.iter().rev().find_map(|change| match change {
            Change::Replication { to, .. } => Some(to.rf),
            _ => None,
        });
        replication.unwrap_or(before)
    }

    /// The nodes that may hold slots, as input for placement and its checks.
    #[must_use]
    pub fn candidates(&self) -> Vec<Candidate> {
        let candidate = |holder: &Holder| Candidate {
            handle: holder.handle,
            zone: holder.zone.clone(),
            weight: holder.weight,
        };
        self.holders.iter().map(candidate).collect()
    }
}
