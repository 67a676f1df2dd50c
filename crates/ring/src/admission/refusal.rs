//! Why a request was not admitted.

use super::Peer;
use crate::{Epoch, Generation, Incarnation, SessionId, Slot};

/// Why a request was not admitted. No part of it was executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The slot changed after the sender's epoch. The sender should refresh its snapshot and route again.
    #[error(
        "slot {slot} changed after the sender's epoch, and this node is at epoch {epoch}; refresh \
         the ring and retry"
    )]
    Stale {
        /// This node's generation.
        generation: Generation,
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
        /// The slot's read set, owner first.
        list: Vec<Peer>,
    },
    /// The sender has a newer epoch, which did not reach this node in time. The sender should retry.
    #[error("this node is at epoch {epoch}, behind the sender's epoch {asked}; retry shortly")]
    Behind {
        /// This node's generation.
        generation: Generation,
        /// This node's epoch.
        epoch: Epoch,
        /// The sender's epoch.
        asked: Epoch,
    },
    /// The slot is sealed for a handover or failover. The sender should retry shortly.
    #[error("slot {slot} is sealed for a handover at epoch {epoch}; retry shortly")]
    Sealed {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
    },
    /// The ring is stopped while its hash or slot count changes. The sender should retry shortly.
    #[error("slot {slot}: the ring is being converted at epoch {epoch}; retry shortly")]
    Converting {
        /// This node's generation.
        generation: Generation,
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
    },
    /// The slot number was computed before the ring's hash or slot count changed. The sender should locate
    /// the key again.
    #[error(
        "slot {slot} was computed before the ring was converted (now at epoch {epoch}); look up \
         the key again"
    )]
    Converted {
        /// This node's epoch.
        epoch: Epoch,
        /// The outdated slot number.
        slot: Slot,
    },
    /// Another node owns the slot or, for a stale read, this node is not in its read set.
    #[error(
        "slot {slot} is not served here at epoch {epoch}; its owner is {}",
        owner_of(list)
    )]
    NotOwner {
        /// This node's generation.
        generation: Generation,
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
        /// The slot's read set, owner first.
        list: Vec<Peer>,
    },
    /// This node, or the calling peer, is not a member of the ring or of the slot's write set.
    #[error("this node does not hold slot {slot} at epoch {epoch}; refresh the ring and retry")]
    NotMember {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
    },
    /// A newer incarnation has replaced this node in the ring.
    #[error(
        "incarnation {own} of this node was replaced by incarnation {member}; restart it with an \
         empty directory"
    )]
    Removed {
        /// This node's incarnation.
        own: Incarnation,
        /// The incarnation that is now the member.
        member: Incarnation,
    },
    /// The sender's ownership term is not the slot's current one.
    #[error(
        "slot {slot}: the request has ownership term {asked}, expected {reign} at epoch {epoch}; \
         refresh the ring"
    )]
    Deposed {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
        /// The slot's current ownership term.
        reign: Epoch,
        /// The sender's ownership term.
        asked: Epoch,
    },
    /// The request's session has ended or is unknown.
    #[error(
        "transfer session {asked:?} is closed (current session at epoch {epoch}: {running:?}); \
         drop the packet"
    )]
    SessionClosed {
        /// This node's epoch.
        epoch: Epoch,
        /// The request's session.
        asked: Option<SessionId>,
        /// The running session, if any.
        running: Option<SessionId>,
    },
    /// One of the slot's replica sets is smaller than its write quorum.
    #[error(
        "slot {slot} has {found} replicas at epoch {epoch}, but a write needs {w}; join a node"
    )]
    UnderReplicated {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
        /// The size of that replica set.
        found: usize,
        /// Replicas needed.
        w: usize,
    },
    /// The slot is assigned to this node, but the node has no live replica to serve it from.
    #[error(
        "slot {slot} is assigned to this node at epoch {epoch}, but its data is missing; check the \
         node's log"
    )]
    NoCopy {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
    },
    /// The node has no contact with the control plane, and may not serve the slot without it. Either the
    /// ring forbids that, or the node has restarted and its peers have not confirmed its saved view.
    #[error(
        "slot {slot}: this node has no contact with the control plane at epoch {epoch}, and either it \
         restarted and may not resume the slot, or the ring forbids serving while isolated; try \
         another replica or restore the connection"
    )]
    Isolated {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
    },
    /// The safety window has expired, because no leader confirmed this node's heartbeats in time.
    #[error(
        "slot {slot}: this node's safety window expired because no leader has renewed it since \
         epoch {epoch}; try another replica or restore the control-plane connection"
    )]
    WindowOver {
        /// This node's epoch.
        epoch: Epoch,
        /// The requested slot.
        slot: Slot,
    },
}

/// The category of a refusal, which selects the client's retry rule in [`crate::forward`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The client's epoch is too old for the slot, and the node names no owner.
    Stale,
    /// The node has not reached the client's epoch.
    Behind,
    /// The slot is briefly unavailable, during a handover, a failover or a change of the hash or slot count.
    Sealed,
    /// Another node is the owner.
    NotOwner,
    /// The request is valid, but this node cannot serve it now.
    Unavailable,
}

impl Reason {
    /// The name used in response headers.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stale => "stale",
            Self::Behind => "behind",
            Self::Sealed => "sealed",
            Self::NotOwner => "not-owner",
            Self::Unavailable => "unavailable",
        }
    }
}

impl Refusal {
    /// The category that tells a client how to retry.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            // Name the owner, so that a client that cannot refresh its snapshot can follow the redirect.
            Self::Stale { list, .. } if !list.is_empty() => Reason::NotOwner,
            Self::Stale { .. }
            | Self::Converted { .. }
            | Self::NotMember { .. }
            | Self::Deposed { .. }
            | Self::SessionClosed { .. } => Reason::Stale,
            Self::Behind { .. } => Reason::Behind,
            Self::Sealed { .. } | Self::Converting { .. } => Reason::Sealed,
            Self::NotOwner { .. } => Reason::NotOwner,
            Self::Removed { .. }
            | Self::UnderReplicated { .. }
            | Self::NoCopy { .. }
            | Self::Isolated { .. }
            | Self::WindowOver { .. } => Reason::Unavailable,
        }
    }

    /// The node's epoch, or 0 for [`Refusal::Removed`].
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        match self {
            Self::Stale { epoch, .. }
            | Self::Behind { epoch, .. }
            | Self::Sealed { epoch, .. }
            | Self::Converting { epoch, .. }
            | Self::Converted { epoch, .. }
            | Self::NotOwner { epoch, .. }
            | Self::NotMember { epoch, .. }
            | Self::Deposed { epoch, .. }
            | Self::SessionClosed { epoch, .. }
            | Self::UnderReplicated { epoch, .. }
            | Self::NoCopy { epoch, .. }
            | Self::Isolated { epoch, .. }
            | Self::WindowOver { epoch, .. } => *epoch,
            Self::Removed { .. } => Epoch(0),
        }
    }

    /// A short name for metrics and wire enums.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Stale { .. } => "stale",
            Self::Behind { .. } => "behind",
            Self::Sealed { .. } => "sealed",
            Self::Converting { .. } => "converting",
            Self::Converted { .. } => "converted",
            Self::NotOwner { .. } => "not_owner",
            Self::NotMember { .. } => "not_member",
            Self::Removed { .. } => "removed",
            Self::Deposed { .. } => "deposed",
            Self::SessionClosed { .. } => "session_closed",
            Self::UnderReplicated { .. } => "under_replicated",
            Self::NoCopy { .. } => "no_copy",
            Self::Isolated { .. } => "isolated",
            Self::WindowOver { .. } => "window_over",
        }
    }

    /// The owner to forward to, where the refusal names one.
    #[must_use]
    pub fn owner(&self) -> Option<&Peer> {
        match self {
            Self::Stale { list, .. } | Self::NotOwner { list, .. } => list.first(),
            _ => None,
        }
    }
}

fn owner_of(list: &[Peer]) -> String {
    match list.first() {
        Some(owner) => format!("{} at {}", owner.node_id, owner.endpoint),
        None => "not assigned".to_owned(),
    }
}
