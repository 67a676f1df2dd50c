//! Why a command proposed by the leader failed validation. Stored inside rejections.

use annulus_ring::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// What is wrong with a list of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TargetFault {
    /// Sorted, each once, of this table.
    #[error("slots must be sorted, unique and within the ring")]
    Order,
    /// A handle nobody has.
    #[error("unknown handle {0}")]
    UnknownHandle(u16),
    /// Twice in one list.
    #[error("duplicate handle {0}")]
    Twice(u16),
    /// A node without weight or that leaves.
    #[error("handle {0} is not eligible to receive slots")]
    NotEligible(u16),
    /// Shorter than it could be.
    #[error("found {found} replicas, expected {expected}")]
    Length {
        /// As is.
        found: usize,
        /// As possible.
        expected: usize,
    },
    /// Fewer zones than it could have.
    #[error("found {found} zones, expected {expected}")]
    Spread {
        /// As is.
        found: usize,
        /// As possible.
        expected: usize,
    },
    /// The owner stays but is not first, or a new owner that did not hold the range.
    #[error("the owner must stay first or be replaced by an existing replica")]
    Owner,
    /// Nothing changes there.
    #[error("the replica set is unchanged")]
    Unchanged,
    /// The replication changes, and the slot does not.
    #[error("the slot is missing, but a replication change must cover every slot")]
    Missing,
    /// A pin is not honoured.
    #[error("the replica set lacks pinned handle {0}")]
    Unpinned(u16),
    /// A leaving node still has a list.
    #[error("handle {0} is leaving, but would still hold the slot")]
    StillHeld(u16),
}

/// What is wrong with evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum EvidenceFault {
    /// A node of the barrier is missing, or one too many.
    #[error("the reporting nodes differ from those that the step requires")]
    Nodes,
    /// Another life.
    #[error("node {0} reported a different incarnation")]
    Incarnation(NodeId),
    /// Another session.
    #[error("node {0} reported a different session")]
    Session(NodeId),
    /// Not adopted.
    #[error("node {node} acknowledged epoch {found}, expected at least {wanted}")]
    Epoch {
        /// Who.
        node: NodeId,
        /// As acked.
        found: Epoch,
        /// As needed.
        wanted: Epoch,
    },
    /// Who copies, or how many ranges, is not as in the target.
    #[error("the reported copies do not match the target placement")]
    Copies,
    /// The two ends disagree.
    #[error("the report of {0} does not match those of its source owners")]
    Roots(NodeId),
}

/// What is wrong with a wave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WaveFault {
    /// Two batches would share a slot.
    #[error("the slot is already in another batch")]
    Busy,
    /// [`crate::MAX_WAVES`] or [`crate::MAX_SEALED`] would be exceeded.
    #[error("too many batches are running or too many slots are sealed")]
    TooMany,
    /// Sorted, unique, of this ring, 1 to 64; of a failover 1 to 1,024.
    #[error("expected 1 to 64 sorted, unique slots within the ring (1 to 1,024 in a failover)")]
    Order,
    /// Not the first of the list.
    #[error("the given node is not the owner")]
    NotOwner,
    /// Not in the list.
    #[error("the successor is not in the replica set")]
    NotMember,
    /// Not in the new list.
    #[error("the successor is not in the new replica set")]
    NotInTarget,
    /// Only before step 2 of a range whose owner leaves, or while nothing moves.
    #[error("a transition is moving the slot")]
    Moving,
    /// F differs between owner and successor, is of another reign, or some are missing.
    #[error("the successor has not caught up to the owner's sealed position")]
    NotHeld,
    /// Another life than the member's.
    #[error("the seal or confirmation came from a different incarnation")]
    Incarnation,
    /// Failover of an owner that is not committed as down.
    #[error("failover requires the owner to be down")]
    OwnerUp,
    /// Failover to a member that is committed as down.
    #[error("the successor is down")]
    SuccessorDown,
    /// A planned wave ends by what its owner sealed, a failover by what members refuse.
    #[error("the command does not match the batch's kind (planned handover or failover)")]
    OtherKind,
    /// Too few members refuse the old reign, or too few of their tails were read.
    #[error(
        "only {found} of {needed} required replicas have fenced the old ownership term and \
         supplied their latest writes"
    )]
    Quorum {
        /// Members that count.
        found: u8,
        /// n - w + 1.
        needed: u8,
    },
}

/// Why a copy may not be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PermitFault {
    /// Grace runs.
    #[error("the grace period has {0} ms left")]
    Grace(u64),
    /// A transition touches the range.
    #[error("a transition is moving the slot")]
    Moving,
    /// Evidence is not of the read set, too old, or of another life.
    #[error("not every replica in the read set has reported a verified copy")]
    Unverified,
    /// Fewer copies than min(rf, nodes with weight), or narrower spread.
    #[error("too few replicas would remain")]
    TooFew,
}
