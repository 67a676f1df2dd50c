//! The loads at which a node starts and stops giving up or taking slots.

use crate::draft::{Draft, NodeState, PRESSURE_BITS};
use crate::saturate;

/// A node starts this far from its share, and stops at half the distance.
const START_PERCENT: u64 = 10;
/// The same for a node that one slot fills, as a part of that slot's load in thousandths.
const FULL_START_PERMILLE: u64 = 25;
/// A node that one slot nearly fills may keep this part of its share in other slots, if that leaves it
/// below the hottest such node. Its lightest slots would cost many moves for little relief.
const SLACK_PERCENT: u64 = 35;
/// A node starts only this many standard deviations of sampling noise from its share.
const DEVIATIONS: u64 = 5;
/// The same for a node that recently gave or took slots, whose imbalance is already established.
const ACTIVE_DEVIATIONS: u64 = 3;

impl NodeState {
    /// The load that remains if the node gives up all that it can, except for its heaviest slot.
    fn floor(&self) -> u64 {
        (self.immovable + self.heaviest).min(self.load)
    }
}

impl Draft<'_> {
    /// Computes the pressure at which nodes are balanced, by water-filling.
    ///
    /// A node that one slot fills cannot come down to its share, and one that does not receive cannot
    /// come up to it. The other nodes divide the remaining load.
    pub fn update_level(&mut self) {
        let weighted = self.nodes.iter().filter(|node| node.weight > 0);
        self.highest_floor = weighted
            .map(|node| node.pressure_at(node.floor()))
            .max()
            .unwrap_or(0);
        let total: u64 = self.nodes.iter().map(|node| node.load).sum();
        let absorbed = |level: u64| -> u128 {
            let loads = self
                .nodes
                .iter()
                .filter(|node| node.weight > 0)
                .map(|node| {
                    let load = self.target(node, node.load_at(level));
                    if node.receives {
                        load
                    } else {
                        load.min(node.load)
                    }
                });
            loads.map(u128::from).sum()
        };
        // Bisects for the lowest level at which the nodes absorb the total.
        let (mut low, mut high) = (0, saturate(u128::from(total) << PRESSURE_BITS));
        while low < high {
            let middle = low.midpoint(high);
            if absorbed(middle) >= total.into() {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        self.level = low;
    }

    /// The load of `node` in a balanced ring, unless one slot fills it.
    pub fn share(&self, node: &NodeState) -> u64 {
        node.load_at(self.level).min(1 << 48)
    }

    /// The load that `node` should come down to, given its share.
    fn target(&self, node: &NodeState, share: u64) -> u64 {
        let with_slack = node.floor() + share / 100 * SLACK_PERCENT;
        let needed = with_slack.min(node.load_at(self.highest_floor));
        share.max(node.floor()).max(needed.min(node.load))
    }

    /// Whether one slot, with the load that cannot move, exceeds the node's share.
    pub fn is_full(&self, node: &NodeState) -> bool {
        node.floor() > self.share(node)
    }

    /// The distance from its target at which a node starts, if there is no noise.
    fn tolerance(&self, node: &NodeState) -> u64 {
        (self.share(node) * START_PERCENT / 100).max(node.floor() * FULL_START_PERMILLE / 1000)
    }

    /// The largest deviation from `load` that sampling noise explains.
    fn noise(&self, node: &NodeState, load: u64) -> u64 {
        let deviations = if node.is_active {
            ACTIVE_DEVIATIONS
        } else {
            DEVIATIONS
        };
        deviations * saturate((u128::from(load) * u128::from(self.quantum)).isqrt())
    }

    /// Whether the node should start to give up slots.
    pub fn is_overloaded(&self, node: &NodeState) -> bool {
        let (share, floor) = (self.share(node), node.floor());
        // Noise in a slot that fills the node raises the target as much as the load.
        let noisy = if floor > share {
            node.load - floor
        } else {
            share
        };
        let margin = self.tolerance(node).max(self.noise(node, noisy));
        node.weight > 0 && node.load > self.target(node, share) + margin
    }

    /// Whether the node can stop giving up slots.
    pub fn is_relieved(&self, node: &NodeState) -> bool {
        node.load <= self.target(node, self.share(node)) + self.tolerance(node) / 2
    }

    /// Whether the node is far above its share, even if one slot is the cause.
    pub fn is_above_share(&self, node: &NodeState) -> bool {
        let share = self.share(node);
        let margin = (share * START_PERCENT / 100).max(self.noise(node, share));
        node.weight > 0 && node.load > share + margin
    }

    /// Whether the node should start to take slots.
    pub fn is_underloaded(&self, node: &NodeState) -> bool {
        let share = self.share(node);
        let margin = (share * START_PERCENT / 100).max(self.noise(node, share));
        // Owning nothing is no accident of sampling.
        node.receives
            && (node.load + margin < share || (node.slot_count == 0 && !self.is_refilled(node)))
    }

    /// Whether the node can stop taking slots.
    pub fn is_refilled(&self, node: &NodeState) -> bool {
        let share = self.share(node);
        node.load + share * START_PERCENT / 200 >= share
    }

    /// Whether two nodes differ enough for a move between them to be worth its cost.
    pub fn is_downhill(&self, from: &NodeState, to: &NodeState) -> bool {
        from.pressure.saturating_sub(to.pressure) > self.level / 200 * START_PERCENT
    }

    /// Whether one slot sets the ring's skew and every node is near its target, so that moves gain little.
    pub fn is_settled_around_hot_slot(&self) -> bool {
        let is_near = |node: &NodeState| {
            let (share, margin) = (self.share(node), self.tolerance(node) / 4 * 5);
            node.load <= self.target(node, share) + margin
                && (node.load + margin >= share || !node.receives)
        };
        self.highest_floor / 2 > self.level && self.nodes.iter().all(is_near)
    }

    pub fn is_uneven(&self) -> bool {
        self.nodes.iter().any(|node| self.is_overloaded(node))
    }
}
