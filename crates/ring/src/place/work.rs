//! The assigner's working state: replica sets as rows of node indexes, with counts and quotas.

use smallvec::SmallVec;

use super::{order::Order, pins::Pins, quota, scatter, spread::Spread};
use crate::{Handle, Slot, SlotTable};

/// A candidate with a nonzero weight. The assigner refers to it by its index among these nodes.
pub(super) struct Node {
    pub handle: Handle,
    /// The index of its zone.
    pub zone: usize,
    pub weight: u64,
}

/// A replica set as node indexes.
pub(super) type Row = SmallVec<u16, 8>;

/// Which current replicas must stay when the assigner changes a replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Keep {
    /// Keep the owner. If it has already left, keep another current replica to succeed it.
    Owner,
    /// Keep at least one current replica. This may need a handover, but never to an incoming replica.
    Successor,
    /// Any replica may leave. Used only with rf 1.
    Nothing,
}

pub(super) struct Work<'a> {
    pub nodes: &'a [Node],
    pub spread: &'a Spread,
    /// Replicas per node: the fair share (`quota`) and the number assigned so far (`count`).
    pub quota: Vec<u32>,
    pub count: Vec<u32>,
    /// Per slot: the current replicas that have a nonzero weight, in their current order.
    pub old: Vec<Row>,
    /// Per slot: whether the first of `old` is its owner.
    pub owned: Vec<bool>,
    /// Per slot: the replica set being built. It is ordered only at the end.
    pub rows: Vec<Row>,
    /// Per node: the slots that it holds, or held earlier in this run.
    holds: Vec<Vec<u32>>,
    order: Order,
    pub pins: &'a Pins,
    /// The current table has rf 1, so only an incoming replica can succeed an owner.
    pub single: bool,
}

impl<'a> Work<'a> {
    /// Starts from the current table's eligible replicas, and adds missing pinned nodes.
    pub fn new(table: &SlotTable, nodes: &'a [Node], spread: &'a Spread, pins: &'a Pins) -> Self {
        let index = index_by_handle(nodes);
        let mut count = vec![0; nodes.len()];
        let (mut old, mut owned) = (Vec::new(), Vec::new());
        for slot in table.slots() {
            let list = table.list(slot);
            let mut row = Row::new();
            for node in list.iter().filter_map(|handle| *index.get(handle.index())?) {
                if !row.contains(&node) {
                    row.push(node);
                    count[usize::from(node)] += 1;
                }
            }
            let first = list.first().and_then(|handle| *index.get(handle.index())?);
            owned.push(first.is_some());
            old.push(row);
        }
        let pinned = pins.counts(nodes.len());
        let quota = quota::replicas(nodes, spread, table.slot_count() as u64, &count, &pinned);
        let order = Order::new(nodes, &quota, &count, spread.zones.len());
        let mut holds = vec![Vec::new(); nodes.len()];
        for (slot, row) in (0..).zip(&old) {
            row.iter()
                .for_each(|node| holds[usize::from(*node)].push(slot));
        }
        let mut work = Self {
            nodes,
            spread,
            quota,
            count,
            rows: old.clone(),
            old,
            owned,
            holds,
            order,
            pins,
            single: table.rf() == 1,
        };
        for slot in pins.slots() {
            for node in pins.row(slot) {
                if !work.rows[slot].contains(node) {
                    work.give(slot, *node);
                }
            }
        }
        work
    }

    /// Removes replicas from replica sets that exceed a zone's limit.
    pub fn strip(&mut self) {
        for slot in 0..self.rows.len() {
            while let Some(node) = self.excess_replica(slot) {
                self.take(slot, node);
            }
        }
    }

    /// Picks an unpinned replica to remove from an overrepresented zone. Prefers a non-owner, and then
    /// the node furthest above its quota.
    fn excess_replica(&self, slot: usize) -> Option<u16> {
        let row = &self.rows[slot];
        let excess = |node: &&u16| {
            self.spread
                .excess(self.nodes, row, self.nodes[usize::from(**node)].zone)
        };
        let pinned = self.pins.row(slot);
        let free = row.iter().filter(|node| !pinned.contains(node));
        let candidates = free.filter(excess);
        candidates.copied().max_by_key(|node| {
            let at = usize::from(*node);
            let above = i64::from(self.count[at]) - i64::from(self.quota[at]);
            let tie = scatter(slot as u32, self.nodes[at].handle.0.into());
            (!self.owns(slot, *node), above, tie)
        })
    }

    /// Fills every short row with the nodes that are furthest below their quota.
    pub fn fill(&mut self) {
        for slot in 0..self.rows.len() {
            while self.rows[slot].len() < self.spread.length {
                let Some(node) = self.best(&self.rows[slot], false) else {
                    break;
                };
                self.give(slot, node);
            }
        }
    }

    /// The best node to add to `row`. With `under`, considers only nodes below their quota.
    pub fn best(&self, row: &[u16], under: bool) -> Option<u16> {
        self.order
            .first(row, under, |zone| self.spread.room(self.nodes, row, zone))
    }

    /// Whether `node` owns the slot in the current table.
    fn owns(&self, slot: usize, node: u16) -> bool {
        self.owned[slot] && self.old[slot].first() == Some(&node)
    }

    /// Whether `node` may be removed from the slot's replica set.
    pub fn may_lose(&self, slot: usize, node: u16, keep: Keep) -> bool {
        if self.pins.row(slot).contains(&node) {
            return false;
        }
        let old = &self.old[slot];
        if keep == Keep::Nothing || !old.contains(&node) {
            return true;
        }
        if keep == Keep::Owner && self.owns(slot, node) {
            return false;
        }
        self.rows[slot]
            .iter()
            .any(|other| *other != node && old.contains(other))
    }

    /// The slots that a node holds, sorted and without duplicates.
    pub fn held(&self, node: u16) -> Vec<u32> {
        let mut held = self.holds[usize::from(node)].clone();
        held.sort_unstable();
        held.dedup();
        held.retain(|slot| self.rows[*slot as usize].contains(&node));
        held
    }

    /// Replaces `from` by `to` in a slot's replica set.
    pub fn replace(&mut self, slot: usize, from: u16, to: u16) {
        self.take(slot, from);
        self.give(slot, to);
    }

    fn take(&mut self, slot: usize, node: u16) {
        self.rows[slot].retain(|other| *other != node);
        self.count[usize::from(node)] -= 1;
        self.order
            .update(self.nodes, &self.quota, &self.count, node.into());
    }

    fn give(&mut self, slot: usize, node: u16) {
        self.rows[slot].push(node);
        self.holds[usize::from(node)].push(slot as u32);
        self.count[usize::from(node)] += 1;
        self.order
            .update(self.nodes, &self.quota, &self.count, node.into());
    }

    /// How far a node is above its quota. Negative if it is below.
    pub fn surplus(&self, node: u16) -> i64 {
        let at = usize::from(node);
        i64::from(self.count[at]) - i64::from(self.quota[at])
    }

    /// The indexes of all nodes.
    pub fn indexes(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.nodes.len() as u16
    }

    /// The slot's replica set without `node`.
    pub fn without(&self, slot: usize, node: u16) -> Row {
        self.rows[slot]
            .iter()
            .copied()
            .filter(|other| *other != node)
            .collect()
    }
}

/// Maps each handle to its index in `nodes`.
pub(super) fn index_by_handle(nodes: &[Node]) -> Vec<Option<u16>> {
    let highest = nodes.last().map_or(0, |node| node.handle.index() + 1);
    let mut index = vec![None; highest];
    for (at, node) in (0..).zip(nodes) {
        index[node.handle.index()] = Some(at);
    }
    index
}

pub(super) fn slot(number: usize) -> Slot {
    Slot(number as u32)
}
