//! A ring as it will be once its queued and running changes have ended.

use crate::output::views::ChangeKind;
use crate::output::views::NodeState;
use std::collections::{BTreeMap, BTreeSet};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, ProjectedMember};
use annulus_ring::RingName;

use crate::{
    exit::{Failure, Result},
    output::views::{ChangeView, NodeView, RingView},
};

/// A ring's status, and where its open changes lead.
pub struct Projection {
    /// The ring now.
    pub view: RingView,
    /// The members and settings after the open changes. Before the bootstrap, the members are the
    /// recorded joins.
    pub next: v1::ProjectedRing,
    /// The time until a dead member is removed; 0 is never. `None` if the server does not report it.
    pub auto_remove_ms: Option<u64>,
    /// Whether nodes may join and drain themselves. `None` if the ring or its feature level has no such setting.
    pub self_service: Option<bool>,
    /// How many keys that the ring did not write each node holds.
    foreign_keys: BTreeMap<String, u64>,
}

impl Projection {
    /// Reads a ring through the leader. Fails during a recovery, when the status may be outdated.
    pub async fn read(admin: &AdminClient, name: &RingName) -> Result<Self> {
        let ring = Self::from(admin.ring(name, Read::Linearizable).await?);
        match &ring.view.recovery {
            None => Ok(ring),
            Some(reason) => Err(Failure::rejected(
                "Recovering",
                &format!("ring {name} is in recovery: {reason}"),
                "run `annulus ring recover RING`",
            )),
        }
    }

    /// The member of this name, unless it is leaving.
    pub fn member(&self, node: &str) -> Option<&ProjectedMember> {
        self.next.members.iter().find(|member| member.node == node)
    }

    /// The member or registered node of this name.
    pub fn node(&self, node: &str) -> Option<&NodeView> {
        self.view.nodes.iter().find(|known| known.node == node)
    }

    /// The queued and running changes, oldest first.
    pub fn open_changes(&self) -> impl Iterator<Item = &ChangeView> {
        self.view.changes.iter().filter(|change| change.is_open())
    }

    /// Describes the keys that the join of `node` would delete, if there are any.
    pub fn deletion(&self, node: &str) -> Option<String> {
        let keys = self.foreign_keys.get(node).filter(|keys| **keys > 0)?;
        Some(format!(
            "{node} holds {keys} key(s) that the ring did not write, and would delete those in the \
             slots that it receives"
        ))
    }

    /// Names the nodes that would get a replica of every slot as the only node of a zone that is new to
    /// them, if the members became `after`. A plan does not ask for this confirmation of a join.
    pub fn overloaded(&self, after: &[ProjectedMember], rf: u32) -> Vec<String> {
        let weighted = || after.iter().filter(|member| member.weight > 0);
        let zones: BTreeSet<&str> = weighted().map(|member| member.zone.as_str()).collect();
        // With at most rf nodes, every node holds every slot anyway.
        if weighted().count() <= rf as usize || zones.len() > rf as usize {
            return Vec::new();
        }
        let is_alone = |zone: &str| weighted().filter(|other| other.zone == zone).count() == 1;
        let is_new = |member: &ProjectedMember| match self.member(&member.node) {
            Some(before) => before.zone != member.zone,
            None => !(self.next.members.iter())
                .any(|other| other.zone == member.zone && other.weight > 0),
        };
        weighted()
            .filter(|member| is_new(member) && is_alone(&member.zone))
            .map(|ProjectedMember { node, zone, .. }| {
                format!(
                    "{node} would hold a replica of every slot, as the only node in zone {zone}"
                )
            })
            .collect()
    }
}

impl From<v1::RingStatus> for Projection {
    fn from(mut status: v1::RingStatus) -> Self {
        let (next, auto_remove_ms) = (status.projected.take(), status.auto_remove_ms);
        let foreign_keys = (status.node_load.iter())
            .map(|(node, load)| (node.clone(), load.foreign_keys))
            .collect();
        let self_service = status.self_service;
        let view = RingView::from(status);
        Self {
            next: next.unwrap_or_else(|| estimate(&view)),
            view,
            auto_remove_ms,
            self_service,
            foreign_keys,
        }
    }
}

/// The projection for a server that sends none. It follows only the changes that add or remove a node,
/// because the arguments of the others are text. It is exact when no change is open.
fn estimate(view: &RingView) -> v1::ProjectedRing {
    let stays = |node: &&NodeView| {
        let mut stays = node.member && node.state != NodeState::Draining;
        for change in view.changes.iter().filter(|change| change.is_open()) {
            match change.kind {
                ChangeKind::Join if change.node == node.node => stays = true,
                ChangeKind::Drain | ChangeKind::Remove | ChangeKind::Replace
                    if change.node == node.node =>
                {
                    stays = false
                }
                _ => stays |= change.replacement.as_ref() == Some(&node.node),
            }
        }
        stays
    };
    v1::ProjectedRing {
        members: view.nodes.iter().filter(stays).map(as_member).collect(),
        rf: view.rf,
        w: view.w,
        r: view.r,
        layout: view.strategy.clone(),
        tokens: view.tokens,
    }
}

/// The member that a node is, or would be if it joined.
pub fn as_member(node: &NodeView) -> ProjectedMember {
    ProjectedMember {
        node: node.node.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
    }
}
