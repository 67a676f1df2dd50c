//! What a ring records about nodes that join, drain and restart by themselves.

use std::collections::BTreeMap;

use annulus_ring::NodeId;
use serde::{Deserialize, Serialize};

/// How long a loss of state is shown, in ms of the wall clock.
pub(crate) const STATE_LOSS_MS: u64 = 15 * 60 * 1000;
/// The longest ID of a service's process, in bytes.
pub const MAX_INSTANCE_BYTES: usize = 64;

/// Who asked for a change. Below feature level 4, every change counts as an operator's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Requester {
    /// An operator, or a program that acts as one.
    #[default]
    Operator,
    /// The node itself, because its process is stopping.
    Node,
    /// The leader, which removes a member that stayed down.
    Leader,
}

impl Requester {
    pub(super) fn is_operator(&self) -> bool {
        *self == Self::Operator
    }

    /// `operator`, `node` or `leader`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Node => "node",
            Self::Leader => "leader",
        }
    }
}

/// Slots of an exclusive ring that started without the state that a service held for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateLoss {
    /// How many slots.
    pub slots: u32,
    /// Whether the node was removed. Otherwise its service restarted.
    pub is_removal: bool,
    /// When, as Unix time in ms, for display.
    pub at_ms: u64,
}

impl StateLoss {
    /// Whether it is still shown at this Unix time in ms.
    #[must_use]
    pub fn is_recent(&self, wall_ms: u64) -> bool {
        wall_ms.abs_diff(self.at_ms) < STATE_LOSS_MS
    }
}

/// A ring's part of the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sidecars {
    /// Whether a node's own certificate may join and drain it.
    pub self_service: bool,
    /// For each registered node whose service has restarted: the process for which its terms were renewed.
    pub instances: BTreeMap<NodeId, String>,
    /// Each node's last loss. Recording one drops those that are no longer recent.
    pub losses: BTreeMap<NodeId, StateLoss>,
}

impl Sidecars {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}
