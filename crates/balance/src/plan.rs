//! The planner's input and output.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Slot, SlotTable};

/// The most moves in one plan.
pub const MAX_MOVES: usize = 4096;

/// A member of the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's handle in the slot table.
    pub handle: Handle,
    /// Shares are proportional to weights. A node of weight 0 gives up every slot.
    pub weight: u32,
    /// Whether the node may gain slots. False in maintenance, while lagging, and so on.
    pub receives: bool,
}

/// The current placement and its constraints.
#[derive(Clone, Copy, Debug)]
pub struct Ring<'a> {
    /// The replica sets, owner first.
    pub table: &'a SlotTable,
    /// Every member. A slot whose owner is missing here stays where it is.
    pub nodes: &'a [Node],
    /// The slots whose owner must not change.
    pub pinned: &'a BTreeSet<Slot>,
    /// True with one replica: any node may take any slot, and a move costs a copy. Otherwise only a
    /// slot's other replicas may take it.
    pub copies: bool,
}

/// Limits how much a plan copies to each node.
#[derive(Clone, Debug, Default)]
pub struct Room {
    /// Each slot's size. A missing one is 0.
    pub slot_bytes: Vec<u64>,
    /// How much each node may receive. A missing node has no limit.
    pub free_bytes: BTreeMap<Handle, u64>,
    /// How much the whole plan may copy. Its first move may exceed that.
    pub plan_bytes: Option<u64>,
    /// How much the plan copies so far.
    pub taken_bytes: u64,
}

impl Room {
    fn size(&self, slot: Slot) -> u64 {
        self.slot_bytes.get(slot.index()).copied().unwrap_or(0)
    }

    pub(crate) fn fits(&self, slot: Slot, node: Handle) -> bool {
        let total = self.taken_bytes.saturating_add(self.size(slot));
        (self.taken_bytes == 0 || self.plan_bytes.is_none_or(|limit| total <= limit))
            && (self.free_bytes.get(&node)).is_none_or(|free| self.size(slot) <= *free)
    }

    pub(crate) fn take(&mut self, slot: Slot, node: Handle) {
        let size = self.size(slot);
        self.taken_bytes = self.taken_bytes.saturating_add(size);
        if let Some(free) = self.free_bytes.get_mut(&node) {
            *free = free.saturating_sub(size);
        }
    }
}

/// One round's moves and their expected effect.
///
/// Loads are in thousandths of a cost unit per second. A skew is the highest ratio of a node's load to
/// its share, in thousandths; it leaves out nodes of weight 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Sorted by slot, each slot once.
    pub moves: Vec<Move>,
    /// In the order of [`Ring::nodes`].
    pub nodes: Vec<NodeLoad>,
    /// The skew before the moves.
    pub before_permille: u64,
    /// The skew after the moves.
    pub after_permille: u64,
    /// The lowest skew that any placement could reach, given the busiest slot and the load that cannot move.
    pub bound_permille: u64,
    /// The ring serves under 10 requests per second per node. The loads then follow the last busy round,
    /// fading toward slot counts.
    pub is_idle: bool,
    /// Before the moves, a node is above the trigger although its load is not one slot.
    pub is_uneven: bool,
}

/// A change of one slot's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The slot that moves.
    pub slot: Slot,
    /// The current owner.
    pub from: Handle,
    /// The new owner.
    pub to: Handle,
    /// The slot's load, in thousandths of a cost unit per second.
    pub load: u64,
}

/// One node's smoothed load, in thousandths of a cost unit per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLoad {
    /// The node.
    pub handle: Handle,
    /// The load before the moves.
    pub before: u64,
    /// The load after the moves.
    pub after: u64,
    /// The node's part of the total load, by weight.
    pub share: u64,
    /// The node answers much more slowly than the others, so it receives no slots.
    pub is_slow: bool,
}
