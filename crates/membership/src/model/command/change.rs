//! The membership and placement changes that operators request.

use annulus_ring::{NodeId, Replication, Slot, Strategy, Weight, Zone};
use serde::{Deserialize, Serialize};

use crate::model::{PinKind, Spans};

/// A change of membership or placement that an operator requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Make a registered node a member.
    Join {
        /// The node that joins.
        node: NodeId,
        /// The expected zone. If given, it must match the registration.
        zone: Option<Zone>,
        /// The expected weight. If given, it must match the registration.
        weight: Option<Weight>,
        /// Accept that the node gets a replica of every slot, as the first node of a new zone may.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        accept: bool,
    },
    /// Move every slot off a member, then remove the member.
    Drain {
        /// The member to drain.
        node: NodeId,
    },
    /// Change a member's weight. With weight 0 it stays a member but holds no slots.
    Weight {
        /// The member.
        node: NodeId,
        /// The new weight, which takes effect when the transition ends.
        weight: Weight,
    },
    /// Give exactly a member's slots to a registered node in the same zone, and remove the member.
    Replace {
        /// The member that leaves.
        node: NodeId,
        /// The node that replaces it.
        by: NodeId,
        /// Set if the replaced member is dead.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "burial")]
        removal: Option<ForcedRemoval>,
        /// Accept that the new node deletes keys that its store holds.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        accept: bool,
    },
    /// Force the removal of a dead member, and rebuild its replicas from the others. Once the change is
    /// accepted, the member's agent is refused.
    Remove {
        /// The dead member.
        node: NodeId,
        /// The risks that the operator has confirmed.
        #[serde(rename = "burial")]
        removal: ForcedRemoval,
    },
    /// Keep a member in the replica sets of these slots, regardless of balance.
    Pin {
        /// The member.
        node: NodeId,
        /// The slots to pin.
        slots: Spans,
        /// Whether the member must also own the slots.
        kind: PinKind,
    },
    /// Remove a node's pins, so that its slots are placed by balance again.
    Unpin {
        /// The node whose pins are removed.
        node: NodeId,
        /// The slots to unpin; `None` means all.
        slots: Option<Spans>,
    },
    /// Change a member's zone and rebalance replicas across zones.
    Zone {
        /// The member.
        node: NodeId,
        /// The new zone, which takes effect when the transition ends.
        zone: Zone,
        /// Accept that the node gets a replica of every slot, as the first node of a new zone may.
        accept: bool,
    },
    /// Change the replication factor or the quorums. The old write quorum applies until every node reads
    /// from the new replica sets.
    Replication {
        /// The new settings, which take effect when the transition ends.
        to: Replication,
        /// Accept quorums that break `w + r > rf` or `w > rf/2`.
        accept: bool,
    },
    /// Assign the slots by another strategy or token count.
    Layout {
        /// The new strategy.
        to: Strategy,
    },
    /// Drain every member of a zone in one transition.
    DrainZone {
        /// The zone to drain.
        zone: Zone,
        /// Accept that replica sets will span fewer zones.
        accept: bool,
    },
}

/// The risks that an operator confirms for a forced removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedRemoval {
    /// The slots that may lose acknowledged writes, because too few other replicas are up to rule that
    /// out.
    #[serde(default, skip_serializing_if = "Spans::is_empty")]
    pub lost: Spans,
    /// The slots without another live replica, whose data the operator gives up. They are recreated empty
    /// once all their replicas are declared dead.
    #[serde(default, skip_serializing_if = "Spans::is_empty")]
    pub empty: Spans,
    /// The operator's confirmation that the node's process is stopped, with who confirmed it and why; at
    /// most [`crate::MAX_REASON`] bytes. It replaces fencing where too few replicas remain (as with r =
    /// 1), and the wait for the safety window.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
    /// Accept that replica sets will span fewer zones, because the node is the last of its zone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_zone_loss: bool,
}

impl ForcedRemoval {
    /// Whether the operator accepts the loss of acknowledged writes in this slot.
    #[must_use]
    pub fn gives_up(&self, slot: Slot) -> bool {
        self.lost.contains(slot) || self.empty.contains(slot)
    }
}

impl Change {
    /// The node that the change concerns. For a replacement, this is the node that leaves.
    #[must_use]
    pub fn node(&self) -> Option<&NodeId> {
        match self {
            Self::Join { node, .. }
            | Self::Drain { node }
            | Self::Weight { node, .. }
            | Self::Remove { node, .. }
            | Self::Replace { node, .. }
            | Self::Pin { node, .. }
            | Self::Unpin { node, .. }
            | Self::Zone { node, .. } => Some(node),
            Self::DrainZone { .. } | Self::Layout { .. } | Self::Replication { .. } => None,
        }
    }

    /// The change's arguments other than the node, for display; may be empty.
    #[must_use]
    pub fn about(&self) -> String {
        match self {
            Self::Join { .. } | Self::Drain { .. } | Self::Remove { .. } => String::new(),
            Self::Weight { weight, .. } => format!("to {weight}"),
            Self::Replace { by, .. } => format!("by {by}"),
            Self::Zone { zone, .. } => format!("to {zone}"),
            Self::Layout { to } => format!("to {to}"),
            Self::DrainZone { zone, .. } => zone.to_string(),
            Self::Replication { to, .. } => format!("rf {} w {} r {}", to.rf, to.w, to.r),
            Self::Pin { slots, kind, .. } => match kind {
                PinKind::Member => format!("slots {slots}"),
                PinKind::Owner => format!("slots {slots} as owner"),
            },
            Self::Unpin { slots, .. } => match slots {
                Some(slots) => format!("slots {slots}"),
                None => String::new(),
            },
        }
    }

    /// The node that this change makes a member.
    #[must_use]
    pub fn joiner(&self) -> Option<&NodeId> {
        match self {
            Self::Join { node, .. } | Self::Replace { by: node, .. } => Some(node),
            Self::Drain { .. }
            | Self::Remove { .. }
            | Self::Weight { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::DrainZone { .. }
            | Self::Layout { .. }
            | Self::Replication { .. } => None,
        }
    }

    /// The [joiner](Self::joiner), unless the operator has accepted that it deletes the keys that it holds.
    #[must_use]
    pub fn unconfirmed_joiner(&self) -> Option<&NodeId> {
        let accepts = matches!(
            self,
            Self::Join { accept: true, .. } | Self::Replace { accept: true, .. }
        );
        self.joiner().filter(|_| !accepts)
    }

    /// The node that this change moves all slots off. `None` for a zone drain, whose nodes depend on the
    /// ring.
    #[must_use]
    pub fn vacates(&self) -> Option<&NodeId> {
        match self {
            Self::Drain { node } | Self::Replace { node, .. } | Self::Remove { node, .. } => {
                Some(node)
            }
            Self::Weight { node, weight } if weight.get() == 0 => Some(node),
            Self::Join { .. }
            | Self::Weight { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::DrainZone { .. }
            | Self::Layout { .. }
            | Self::Replication { .. } => None,
        }
    }

    /// The node that this change declares dead, and the risks that the operator confirmed.
    #[must_use]
    pub fn forced_removal(&self) -> Option<(&NodeId, &ForcedRemoval)> {
        match self {
            Self::Remove { node, removal } => Some((node, removal)),
            Self::Replace { node, removal, .. } => Some((node, removal.as_ref()?)),
            Self::Join { .. }
            | Self::Drain { .. }
            | Self::Weight { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::DrainZone { .. }
            | Self::Layout { .. }
            | Self::Replication { .. } => None,
        }
    }

    /// Whether this is a forced removal that may empty a zone.
    pub(crate) fn accepts_zone_loss(&self) -> bool {
        self.forced_removal()
            .is_some_and(|(_, removal)| removal.accepts_zone_loss)
    }

    /// The name of this kind of change, such as "join" or "drain zone".
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Join { .. } => "join",
            Self::Drain { .. } => "drain",
            Self::Weight { .. } => "weight",
            Self::Replace { .. } => "replace",
            Self::Remove { .. } => "remove",
            Self::Pin { .. } => "pin",
            Self::Unpin { .. } => "unpin",
            Self::Zone { .. } => "zone",
            Self::DrainZone { .. } => "drain zone",
            Self::Replication { .. } => "replication",
            Self::Layout { .. } => "layout",
        }
    }
}
