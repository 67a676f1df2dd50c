//! A ring as it will be after some changes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{NodeId, Replication, Strategy, Weight, Zone};

use crate::model::Pins;

/// The projected membership and settings after some changes. Preflight checks run against it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expected {
    /// The zone and weight of each member that may hold slots.
    pub members: BTreeMap<NodeId, (Zone, Weight)>,
    /// The configured replication settings.
    pub replication: Replication,
    /// The slots that are pinned to nodes.
    pub pins: Pins,
    /// How slots are assigned.
    pub strategy: Strategy,
    /// Jump rings: the members in bucket order.
    pub buckets: Vec<NodeId>,
}

impl Expected {
    /// The members of a zone, in node ID order.
    pub(crate) fn members_in<'a>(&'a self, zone: &'a Zone) -> impl Iterator<Item = &'a NodeId> {
        let inside = self
            .members
            .iter()
            .filter(move |(_, member)| member.0 == *zone);
        inside.map(|(node, _)| node)
    }

    /// The zones that have a member with a nonzero weight.
    pub(crate) fn zones(&self) -> BTreeSet<&Zone> {
        let weighted = self.members.values().filter(|member| member.1.get() > 0);
        weighted.map(|member| &member.0).collect()
    }

    /// The number of members with a nonzero weight.
    pub(crate) fn weighted(&self) -> usize {
        self.members
            .values()
            .filter(|member| member.1.get() > 0)
            .count()
    }

    /// The most zones that a set of `rf` replicas can span.
    pub(crate) fn spread(&self, rf: u8) -> usize {
        usize::from(rf).min(self.zones().len())
    }

    /// Whether `node` would have to hold a replica of every slot.
    pub(crate) fn carries_all(&self, node: &NodeId, rf: u8) -> bool {
        let Some((zone, weight)) = self.members.get(node) else {
            return false;
        };
        let mut neighbours = self.members_in(zone).filter(|other| *other != node);
        let alone = neighbours.all(|other| self.members[other].1.get() == 0);
        let rf = usize::from(rf);
        weight.get() > 0 && (self.weighted() <= rf || (alone && self.zones().len() <= rf))
    }
}
