//! Why a command proposed by the leader failed validation. Stored inside rejections.

use annulus_ring::{Epoch, NodeId, Slot};
use serde::{Deserialize, Serialize};

use super::Rejection;

/// Why a replica set in a proposed target is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TargetFault {
    /// The slots are unsorted, repeated or outside the ring.
    #[error("slots must be sorted, unique and within the ring")]
    Order,
    /// No member has this handle.
    #[error("unknown handle {0}")]
    UnknownHandle(u16),
    /// The handle appears twice in one replica set.
    #[error("duplicate handle {0}")]
    Twice(u16),
    /// The node has weight 0 or is leaving.
    #[error("handle {0} is not eligible to receive slots")]
    NotEligible(u16),
    /// The replica set has the wrong size.
    #[error("found {found} replicas, expected {expected}")]
    Length {
        /// The proposed number of replicas.
        found: usize,
        /// The required number: rf, or the number of eligible nodes if that is lower.
        expected: usize,
    },
    /// The replica set spans fewer zones than it could.
    #[error("found {found} zones, expected {expected}")]
    Spread {
        /// The number of zones that the set spans.
        found: usize,
        /// The number of zones that it could span.
        expected: usize,
    },
    /// The owner stays but is no longer first, or the new owner is not a current replica.
    #[error("the owner must stay first or be replaced by an existing replica")]
    Owner,
    /// The target lists a slot whose replica set does not change.
    #[error("the replica set is unchanged")]
    Unchanged,
    /// The target of a replication change omits the slot.
    #[error("the slot is missing, but a replication change must cover every slot")]
    Missing,
    /// The replica set lacks a pinned node.
    #[error("the replica set lacks pinned handle {0}")]
    Unpinned(u16),
    /// A leaving node would remain in the replica set.
    #[error("handle {0} is leaving, but would still hold the slot")]
    StillHeld(u16),
}

/// Why the evidence for a step is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum EvidenceFault {
    /// The evidence omits a required node, or includes an extra one.
    #[error("the reporting nodes differ from those that the step requires")]
    Nodes,
    /// The node's report is from another incarnation.
    #[error("node {0} reported a different incarnation")]
    Incarnation(NodeId),
    /// The node's report is from another session.
    #[error("node {0} reported a different session")]
    Session(NodeId),
    /// The node has not acknowledged the required epoch.
    #[error("node {node} acknowledged epoch {found}, expected at least {wanted}")]
    Epoch {
        /// The node that lags.
        node: NodeId,
        /// The epoch that it acknowledged.
        found: Epoch,
        /// The lowest acceptable epoch.
        wanted: Epoch,
    },
    /// The receiving nodes or their slot counts differ from the target.
    #[error("the reported copies do not match the target placement")]
    Copies,
    /// A receiving node's reports differ from those of its source owners.
    #[error("the report of {0} does not match those of its source owners")]
    Roots(NodeId),
}

/// Why a step of a handover or failover batch is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BatchFault {
    /// Two batches would share a slot.
    #[error("the slot is already in another batch")]
    Busy,
    /// [`crate::MAX_BATCHES`] or [`crate::MAX_SEALED`] would be exceeded.
    #[error("too many batches are running or too many slots are sealed")]
    TooMany,
    /// The slots are unsorted, repeated or outside the ring, or there are none or too many.
    #[error(
        "expected 1 to 64 sorted, unique slots within the ring (1 to 1,024 in a failover or on an exclusive ring)"
    )]
    Order,
    /// The named node does not own the slot.
    #[error("the given node is not the owner")]
    NotOwner,
    /// The successor is not another replica of the slot.
    #[error("the successor is not in the replica set")]
    NotMember,
    /// The successor is not in the slot's new replica set, or a planned handover needs it to be first
    /// there.
    #[error("the successor is not in the new replica set")]
    NotInTarget,
    /// A transition is moving the slot, and has passed the first step, in which handovers are allowed.
    #[error("a transition is moving the slot")]
    Moving,
    /// The successor's position is missing, differs from the owner's sealed one, or is from another term.
    #[error("the successor has not caught up to the owner's sealed position")]
    NotHeld,
    /// A report came from another incarnation than the member's current one.
    #[error("the seal or confirmation came from a different incarnation")]
    Incarnation,
    /// A failover was proposed for an owner that is not marked down.
    #[error("failover requires the owner to be down")]
    OwnerUp,
    /// A failover was proposed to a successor that is marked down.
    #[error("the successor is down")]
    SuccessorDown,
    /// A failover's commit was proposed for a planned handover, or the reverse.
    #[error("the command does not match the batch's kind (planned handover or failover)")]
    OtherKind,
    /// Too few replicas have sealed the old term and supplied their tails.
    #[error(
        "only {found} of {needed} required replicas have fenced the old ownership term and \
         supplied their latest writes"
    )]
    Quorum {
        /// The number of replicas that have done both.
        found: u8,
        /// The required number, normally n - w + 1 of n replicas.
        needed: u8,
    },
}

impl BatchFault {
    /// The rejection of a batch that has this fault at `slot`.
    pub(crate) fn at(self, slot: Slot) -> Rejection {
        Rejection::BadWave { slot, reason: self }
    }
}

/// Why a retained replica may not be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PermitFault {
    /// The grace period has this many ms left.
    #[error("the grace period has {0} ms left")]
    Grace(u64),
    /// A transition is moving the slot.
    #[error("a transition is moving the slot")]
    Moving,
    /// The evidence does not match the read set, is too old, or is from another incarnation.
    #[error("not every replica in the read set has reported a verified copy")]
    Unverified,
    /// The slot has fewer replicas, or spans fewer zones, than the members allow.
    #[error("too few replicas would remain")]
    TooFew,
}
