//! Estimates slot sizes, since nodes report only their totals. A slot counts as its node's bytes divided
//! by that node's slots, or as the ring's mean if the node has not reported.

use std::collections::BTreeMap;

use annulus_ring::{Handle, Incarnation, NodeId};

use super::Base;
use crate::{
    health::space::Disks,
    model::RingState,
    reports::{Held, NodeReport, Reports},
    rules::totals::SlotTotals,
};

/// The parts of the nodes' reports that plans need, small enough to copy cheaply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    nodes: BTreeMap<NodeId, Fact>,
    /// Each slot's size, if movers have estimated it.
    pub(super) slot_bytes: Vec<u64>,
}

/// One node's reported size, free space and copy limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fact {
    incarnation: Incarnation,
    pub linked: bool,
    pub held: Option<Held>,
    /// The size of a store that measures itself, whatever slots its keys are in. `None` means unknown.
    pub keys: Option<u64>,
    pub bytes: Option<u64>,
    /// Keys that the ring did not write, and that receiving their slots deletes.
    pub foreign_keys: u64,
    /// Free disk space in bytes. Unknown while the node is not connected.
    pub free_bytes: Option<u64>,
    /// The part of it that incoming copies may use.
    pub room_bytes: Option<u64>,
    /// The node's copy rate limit; 0 if unlimited.
    pub copy_bytes_per_second: u64,
}

impl Fact {
    /// The size that the store measured. A figure that it lacks counts as 0.
    pub fn usage(&self) -> Option<Held> {
        self.keys.or(self.bytes).map(|_| Held {
            bytes: self.bytes.unwrap_or(0),
            keys: self.keys.unwrap_or(0),
        })
    }
}

impl Facts {
    /// Extracts the facts from the current reports.
    #[must_use]
    pub fn of(reports: &Reports) -> Self {
        let fact = |report: &NodeReport| Fact {
            incarnation: report.incarnation,
            linked: report.linked,
            held: report.held,
            free_bytes: report.free().filter(|_| report.linked),
            room_bytes: report.room().filter(|_| report.linked),
            copy_bytes_per_second: report.copy_bytes_per_second,
            ..Fact::default()
        };
        let facts = reports
            .nodes()
            .map(|(node, report)| (node.clone(), fact(report)));
        Self {
            nodes: facts.collect(),
            slot_bytes: Vec::new(),
        }
    }

    /// The facts about an external ring's stores.
    #[must_use]
    pub fn of_stores(ring: &RingState, reports: &Reports, now_ms: u64) -> Self {
        let sizes = &reports.movers.sizes;
        let facts = Disks::of_stores(ring, &SlotTotals::new(ring), reports, now_ms)
            .0
            .into_iter()
            .filter_map(|(node, disk)| {
                let fact = Fact {
                    incarnation: ring.registered(&node)?.incarnation,
                    held: disk.held.map(|bytes| Held { bytes, keys: 0 }),
                    free_bytes: disk.room,
                    room_bytes: disk.room,
                    ..Fact::default()
                };
                Some((node, fact))
            });
        Self {
            nodes: facts.collect(),
            slot_bytes: sizes.slot_bytes(now_ms).to_vec(),
        }
    }

    /// Adds the totals of a node's store. Its size is used if the node reports none for its replicas.
    pub fn add_usage(
        &mut self,
        node: &NodeId,
        keys: Option<u64>,
        bytes: Option<u64>,
        foreign_keys: u64,
    ) {
        if let Some(fact) = self.nodes.get_mut(node) {
            fact.foreign_keys = foreign_keys;
            if fact.held.is_none() {
                (fact.keys, fact.bytes) = (keys, bytes);
            }
        }
    }

    /// The facts that this incarnation of the node reported.
    pub(super) fn get(&self, node: &NodeId, incarnation: Incarnation) -> Option<&Fact> {
        let fact = self.nodes.get(node)?;
        (fact.incarnation == incarnation).then_some(fact)
    }
}

/// The reported size and slot count of each node, and of all nodes together.
#[derive(Debug, Default)]
pub(super) struct Estimate {
    by_node: BTreeMap<NodeId, (Held, u32)>,
    all: Option<(Held, u64)>,
}

impl Estimate {
    /// Builds the estimate from the members' reports and each member's slot count.
    pub fn new(base: &Base<'_>, ranges: &BTreeMap<Handle, u32>, facts: Option<&Facts>) -> Self {
        let mut estimate = Self::default();
        for member in base.members.values() {
            let fact = facts.and_then(|facts| facts.get(&member.node_id, member.incarnation));
            let held = fact.and_then(|fact| fact.held.or(fact.usage()));
            let count = ranges.get(&member.handle).copied().unwrap_or(0);
            if let (Some(held), 1..) = (held, count) {
                let node = member.node_id.clone();
                estimate.by_node.insert(node, (held, count));
                let (sum, ranges) = estimate.all.get_or_insert_default();
                *sum = plus(*sum, held);
                *ranges += u64::from(count);
            }
        }
        estimate
    }

    /// The size that a node reported; `None` if it has not reported one.
    pub fn held(&self, node: &NodeId) -> Option<Held> {
        self.by_node.get(node).map(|(held, _)| *held)
    }

    /// The estimated size of `count` slots on `node`; `None` if no node has reported a size.
    pub fn ranges(&self, node: &NodeId, count: u32) -> Option<Held> {
        let (held, of) = match self.by_node.get(node) {
            Some((held, of)) => (*held, u64::from(*of)),
            None => self.all?,
        };
        Some(share(held, count, of))
    }
}

/// The size of `count` slots, if `of` slots hold `whole`.
pub(super) fn share(whole: Held, count: u32, of: u64) -> Held {
    Held {
        bytes: part(whole.bytes, count, of),
        keys: part(whole.keys, count, of),
    }
}

/// Computes `whole * count / of` without overflow.
fn part(whole: u64, count: u32, of: u64) -> u64 {
    let part = u128::from(whole) * u128::from(count) / u128::from(of.max(1));
    u64::try_from(part).unwrap_or(u64::MAX)
}

/// The saturating sum of two sizes.
fn plus(a: Held, b: Held) -> Held {
    Held {
        bytes: a.bytes.saturating_add(b.bytes),
        keys: a.keys.saturating_add(b.keys),
    }
}

/// The saturating difference of two sizes.
pub(super) fn minus(a: Held, b: Held) -> Held {
    Held {
        bytes: a.bytes.saturating_sub(b.bytes),
        keys: a.keys.saturating_sub(b.keys),
    }
}

/// The sum of all sizes; `None` if any is unknown.
pub(super) fn sum(mut parts: impl Iterator<Item = Option<Held>>) -> Option<Held> {
    parts.try_fold(Held::default(), |sum, part| Some(plus(sum, part?)))
}
