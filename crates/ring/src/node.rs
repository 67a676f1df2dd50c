//! Ring members, with their weights, handles and lifecycle states.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use crate::{Endpoint, Incarnation, NodeId, Zone};

/// Largest weight. Sums over the largest ring stay far below 2^64.
pub const MAX_WEIGHT: u32 = 1_000_000;
/// The maximum number of members in one ring.
pub const MAX_MEMBERS: usize = 10_000;

/// A node's relative share of the slots. A node of weight 0 holds nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Weight(u32);

impl Weight {
    /// The weight of a node that holds nothing.
    pub const ZERO: Self = Self(0);

    /// Returns `None` if `value` exceeds [`MAX_WEIGHT`].
    #[must_use]
    pub fn new(value: u32) -> Option<Self> {
        (value <= MAX_WEIGHT).then_some(Self(value))
    }

    /// The weight as an integer.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A member's 16-bit number, fixed for as long as it is a member. A new member gets the lowest free one,
/// which keeps tables compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Handle(pub u16);

impl Handle {
    /// Pads a replica set that is smaller than rf. No member has this handle.
    pub const NONE: Self = Self(u16::MAX);

    /// The handle as an index.
    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// A member's lifecycle state. It is a summary for operators: only a slot's read and write sets determine
/// what a node may do with that slot. External and exclusive rings switch a few slots at a time, so there a
/// `CatchingUp` member already serves the slots that have switched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// The join has started, but the node receives no data yet and serves nothing. It becomes `Copying`,
    /// or leaves the ring if the join is aborted.
    Joining,
    /// The node receives new writes for its slots and copies their existing data. It serves no reads and
    /// counts toward no quorum. It becomes `CatchingUp`, or leaves the ring if the join is aborted.
    Copying,
    /// The node has a complete copy, and catches up and is verified. It serves no reads, and counts
    /// toward the new write quorum from the joint step. It becomes `Active` at the switch, or leaves the
    /// ring if the join is aborted.
    CatchingUp,
    /// The node serves reads and writes for all its slots. A member enters this state at bootstrap or at
    /// its join's switch, and leaves it when a drain starts.
    Active,
    /// The node is giving up its slots. It serves reads until the switch and receives writes until the
    /// transition ends. It becomes `Removed` once its retained replicas are deleted, or `Active` if the
    /// drain is aborted.
    Draining,
    /// This incarnation has left permanently, and snapshots no longer list it.
    Removed,
}

impl MemberState {
    /// The state's name in the CLI, logs and docs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Copying => "copying",
            Self::CatchingUp => "catching_up",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Removed => "removed",
        }
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Whether the control plane has marked a member down. This does not affect placement.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Availability {
    /// The member is considered reachable.
    #[default]
    Up,
    /// The member is considered unreachable, so clients try it last.
    Down,
}

/// A ring member and its state, as recorded in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's name.
    pub node_id: NodeId,
    /// The lifetime of the node's data to which this entry refers.
    pub incarnation: Incarnation,
    /// The number that represents the node in replica sets.
    pub handle: Handle,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's relative share of the slots.
    pub weight: Weight,
    /// The node's advertised address.
    pub endpoint: Endpoint,
    /// The node's lifecycle state.
    pub state: MemberState,
    /// Whether the node is marked up or down.
    pub availability: Availability,
}

/// The addresses at which applications reach the members' services, such as Redis servers.
/// Members without one are absent.
pub type Services = BTreeMap<NodeId, Endpoint>;
