//! The events that only an external ring has.

use annulus_ring::{Epoch, Handle, List, NodeId, Slot, SlotChange};

use super::{Claim, Move, MoveId};
use crate::model::ChangeId;

/// A fact about the moves of an external ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalEvent {
    /// Every initial member needs its first activation.
    Bootstrapped,
    /// A move was created.
    Opened(Box<Move>),
    /// A move's task was claimed.
    Claimed(MoveId, Claim),
    /// A move's task succeeded, possibly with a new cursor.
    Done(MoveId, Option<String>),
    /// A move's new replica sets entered the slot table.
    Switched(MoveId),
    /// The stores have saved the token with this counter as the activation of these slots.
    Activated(u64, Vec<Slot>),
    /// The fence with this token has switched slots to this member.
    Received(NodeId, super::Token),
    /// An attempt at a move's task failed.
    Failed {
        /// The move.
        id: MoveId,
        /// See [`super::Failure::error`].
        error: Option<String>,
        /// Whether the incoming copy must be replaced.
        copy_again: bool,
    },
    /// A move's task no longer fits the ring. An unswitched move is canceled, and another task is reissued.
    Outdated(MoveId),
    /// A move's claim ended without a failure. Its task stays.
    Interrupted(MoveId),
    /// The handover of these slots to this follower was given up, because it kept failing.
    HeirFailed(Handle, Vec<Slot>),
    /// An unswitched move got these new replica sets, which have the same members and other owners.
    HeirsChanged(MoveId, Vec<List>),
    /// The pause ended, so the moves that wait for their fence catch up again.
    Resumed,
    /// The tasks that concern only this node were dropped, because it has left the ring.
    Waived(NodeId),
    /// A replica became the owner of these slots.
    OwnerSet(Handle, Vec<Slot>),
    /// Primary rebalancing was added to the running transition.
    OwnersPlanned(Vec<(Slot, Handle)>),
    /// The running transition is being stopped, possibly to abort this change.
    Stopping(Option<ChangeId>),
    /// The running transition ended where it stood.
    Stopped,
    /// The running transition reached its target.
    Settled,
    /// A mover has begun to audit the stores.
    AuditsExpected,
    /// The store has reported this member as the owner of these slots.
    Elected(Handle, Vec<Slot>),
    /// From now on, a report of another owner for these slots must name at least this epoch.
    Confirmed(Epoch, Vec<Slot>),
    /// An epoch was published without a change.
    EpochRenewed,
    /// The number of concurrent moves was set.
    MoveLimitSet(u32),
    /// The leader begins or ceases to even out the owners.
    Evening(bool),
    /// Slots of the running transition got other goals.
    Detoured(Vec<SlotChange>),
}

impl ExternalEvent {
    pub(crate) fn publishes(&self) -> bool {
        match self {
            Self::Switched(_)
            | Self::Received(..)
            | Self::OwnerSet(..)
            | Self::OwnersPlanned(_)
            | Self::EpochRenewed
            | Self::Detoured(_)
            | Self::Stopped
            | Self::Settled => true,
            Self::Bootstrapped
            | Self::Opened(_)
            | Self::Claimed(..)
            | Self::Done(..)
            | Self::Activated(..)
            | Self::Failed { .. }
            | Self::Outdated(_)
            | Self::Interrupted(_)
            | Self::HeirFailed(..)
            | Self::HeirsChanged(..)
            | Self::Resumed
            | Self::AuditsExpected
            | Self::Elected(..)
            | Self::Confirmed(..)
            | Self::MoveLimitSet(_)
            | Self::Evening(_)
            | Self::Waived(_)
            | Self::Stopping(_) => false,
        }
    }
}

impl From<ExternalEvent> for crate::model::Event {
    fn from(event: ExternalEvent) -> Self {
        Self::External(event)
    }
}
