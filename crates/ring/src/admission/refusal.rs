//! Why a request was not admitted.

use super::Peer;
use crate::{Epoch, Generation, Incarnation, SessionId, Slot};

/// Why a request was not admitted. Nothing of it was done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The slot changed after the sender's epoch: refresh, then route anew.
    #[error(
        "slot {slot} changed after the sender's epoch, and this node is at epoch {epoch}; refresh \
         the ring and retry"
    )]
    Stale {
        /// This node's.
        generation: Generation,
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
        /// Its read set, owner first.
        list: Vec<Peer>,
    },
    /// The sender knows a newer epoch, and it did not come here in time: try again.
    #[error("this node is at epoch {epoch}, behind the sender's epoch {asked}; retry shortly")]
    Behind {
        /// This node's.
        generation: Generation,
        /// This node's.
        epoch: Epoch,
        /// The sender's.
        asked: Epoch,
    },
    /// A hand-over of the slot is under way: try again soon.
    #[error("slot {slot} is sealed for a handover at epoch {epoch}; retry shortly")]
    Sealed {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
    },
    /// The ring is being converted, and nobody serves: try again soon.
    #[error("slot {slot}: the ring is being converted at epoch {epoch}; retry shortly")]
    Converting {
        /// This node's.
        generation: Generation,
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
    },
    /// The ring was converted after the slot was named: locate the key again.
    #[error(
        "slot {slot} was computed before the ring was converted (now at epoch {epoch}); look up \
         the key again"
    )]
    Converted {
        /// This node's.
        epoch: Epoch,
        /// As named.
        slot: Slot,
    },
    /// Another node owns the slot (or, for reads of any kind, this one is not in its read set).
    #[error(
        "slot {slot} is not served here at epoch {epoch}; its replicas are: {}",
        owner_of(list)
    )]
    NotOwner {
        /// This node's.
        generation: Generation,
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
        /// Its read set, owner first.
        list: Vec<Peer>,
    },
    /// This node is no member of the ring, or not in the slot's write set.
    #[error("this node does not hold slot {slot} at epoch {epoch}; refresh the ring and retry")]
    NotMember {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
    },
    /// Another incarnation of this node's id is the member: this one is over.
    #[error(
        "incarnation {own} of this node was replaced by incarnation {member}; restart it with an \
         empty directory"
    )]
    Removed {
        /// This node's.
        own: Incarnation,
        /// The member's.
        member: Incarnation,
    },
    /// The sender's reign is over, or is not the slot's.
    #[error(
        "slot {slot}: the request has ownership term {asked}, expected {reign} at epoch {epoch}; \
         refresh the ring"
    )]
    Deposed {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
        /// The reign that runs.
        reign: Epoch,
        /// The sender's.
        asked: Epoch,
    },
    /// A packet of a session that is closed, or that never was.
    #[error(
        "transfer session {asked:?} is closed (current session at epoch {epoch}: {running:?}); \
         drop the packet"
    )]
    SessionClosed {
        /// This node's.
        epoch: Epoch,
        /// The packet's.
        asked: Option<SessionId>,
        /// The one that runs.
        running: Option<SessionId>,
    },
    /// A list of the slot is shorter than w.
    #[error(
        "slot {slot} has {found} replicas at epoch {epoch}, but a write needs {w}; join a node"
    )]
    UnderReplicated {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
        /// Replicas in the shortest list.
        found: usize,
        /// Replicas needed.
        w: usize,
    },
    /// The list names this node, but it holds no live copy: it never serves what it has not got.
    #[error(
        "slot {slot} is assigned to this node at epoch {epoch}, but its data is missing; check the \
         node's log"
    )]
    NoCopy {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
    },
    /// The control plane is not heard, and the ring's nodes then serve nobody.
    #[error(
        "slot {slot}: this node lost contact with the control plane at epoch {epoch}, and the ring \
         forbids serving while isolated; try another replica or restore the connection"
    )]
    Isolated {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
    },
    /// No leader confirmed this node for as long as the ring's safety window.
    #[error(
        "slot {slot}: this node's safety window expired because no leader has renewed it since \
         epoch {epoch}; try another replica or restore the control-plane connection"
    )]
    WindowOver {
        /// This node's.
        epoch: Epoch,
        /// Which slot.
        slot: Slot,
    },
}

/// What a client is to make of a refusal; each is a row of its table ([`crate::forward`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The client's epoch is too old for the slot, and the node cannot say whose it is.
    Stale,
    /// The client's epoch is too new for the node.
    Behind,
    /// Soon there is an owner again.
    Sealed,
    /// Another node is the owner.
    NotOwner,
    /// Nothing is wrong with the request.
    Unavailable,
}

impl Reason {
    /// As it is written in headers.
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
    /// What a client is to make of it.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            // Whoever cannot refresh goes where the node says.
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

    /// The node's epoch; 0 where the node is over.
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

    /// A short word for counters and wire enums.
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
        None => "none (the slot has no owner)".to_owned(),
    }
}
