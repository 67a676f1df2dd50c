//! Why a command proposed by the leader failed validation. Stored inside rejections.

use annulus_ring::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// What is wrong with a list of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TargetFault {
    /// Sorted, each once, of this table.
    #[error("slots are not sorted, unique and of this ring")]
    Order,
    /// A handle nobody has.
    #[error("unknown handle {0}")]
    UnknownHandle(u16),
    /// Twice in one list.
    #[error("handle {0} twice")]
    Twice(u16),
    /// A node without weight or that leaves.
    #[error("handle {0} may not gain ranges")]
    NotEligible(u16),
    /// Shorter than it could be.
    #[error("{found} replicas, {expected} are possible")]
    Length {
        /// As is.
        found: usize,
        /// As possible.
        expected: usize,
    },
    /// Fewer zones than it could have.
    #[error("{found} zones, {expected} are possible")]
    Spread {
        /// As is.
        found: usize,
        /// As possible.
        expected: usize,
    },
    /// The owner stays but is not first, or a new owner that did not hold the range.
    #[error("its owner must stay first, or be replaced by a member of the old list")]
    Owner,
    /// Nothing changes there.
    #[error("the list is the one it has")]
    Unchanged,
    /// The replication changes, and the slot does not.
    #[error("it is not in the target, though the replication of every range changes")]
    Missing,
    /// A pin is not honoured.
    #[error("it is pinned to handle {0}, which the list lacks")]
    Unpinned(u16),
    /// A leaving node still has a list.
    #[error("handle {0} leaves, but would still hold the range")]
    StillHeld(u16),
}

/// What is wrong with evidence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum EvidenceFault {
    /// A node of the barrier is missing, or one too many.
    #[error("nodes are not those of the barrier")]
    Nodes,
    /// Another life.
    #[error("node {0} is of another incarnation")]
    Incarnation(NodeId),
    /// Another session.
    #[error("node {0} speaks of another session")]
    Session(NodeId),
    /// Not adopted.
    #[error("node {node} acked epoch {found}, {wanted} is needed")]
    Epoch {
        /// Who.
        node: NodeId,
        /// As acked.
        found: Epoch,
        /// As needed.
        wanted: Epoch,
    },
    /// Who copies, or how many ranges, is not as in the target.
    #[error("copies are not those of the target")]
    Copies,
    /// The two ends disagree.
    #[error("{0} and the owners it copies from do not agree")]
    Roots(NodeId),
}

/// What is wrong with a wave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WaveFault {
    /// Sorted, unique, of this ring, 1 to 64; of a failover 1 to 1,024.
    #[error("slots are not sorted, unique, of this ring, and 1 to 64 (1 to 1,024 in a failover)")]
    Order,
    /// Not the first of the list.
    #[error("the named owner does not own it")]
    NotOwner,
    /// Not in the list.
    #[error("the successor is no member of its list")]
    NotMember,
    /// Not in the new list.
    #[error("the successor is no member of its new list")]
    NotInTarget,
    /// Only before step 2 of a range whose owner leaves, or while nothing moves.
    #[error("a running transition moves it")]
    Moving,
    /// F differs between owner and successor, is of another reign, or some are missing.
    #[error("the successor does not hold what the owner sealed")]
    NotHeld,
    /// Another life than the member's.
    #[error("sealed or confirmed in another incarnation")]
    Incarnation,
    /// Failover of an owner that is not committed as down.
    #[error("the owner is not down; a living owner hands over by itself")]
    OwnerUp,
    /// Failover to a member that is committed as down.
    #[error("the successor is down")]
    SuccessorDown,
    /// A planned wave ends by what its owner sealed, a failover by what members refuse.
    #[error("the wave is of the other kind: planned, or of a silent owner")]
    OtherKind,
    /// Too few members refuse the old reign, or too few of their tails were read.
    #[error("{found} of the {needed} members that must refuse the old reign and give their tails")]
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
    #[error("its grace has {0} ms of ring time left")]
    Grace(u64),
    /// A transition touches the range.
    #[error("a transition touches the range")]
    Moving,
    /// Evidence is not of the read set, too old, or of another life.
    #[error("the read set has not all reported verified copies")]
    Unverified,
    /// Fewer copies than min(rf, nodes with weight), or narrower spread.
    #[error("too few copies elsewhere")]
    TooFew,
}
