//! The commands that only an external ring accepts.

use annulus_ring::{
    Endpoint, Epoch, Generation, Handle, NodeId, Slot, SlotChange, TransitionId, Weight, Zone,
};
use serde::{Deserialize, Serialize};

use super::{MoveId, Task, Token};
use crate::model::{RequestId, RingConfig};

/// A command of an operator, a mover or the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExternalCommand {
    /// Registers a node by its address. Safe to repeat.
    Declare {
        /// The node.
        node: NodeId,
        /// Where clients and movers reach its store.
        address: Endpoint,
        /// Its zone.
        zone: Zone,
        /// Its weight.
        weight: Weight,
    },
    /// Gives a node another address, such as that of its promoted standby. Its unswitched moves start again.
    SetAddress {
        /// The node.
        node: NodeId,
        /// Its current address.
        old: Endpoint,
        /// Its next address.
        new: Endpoint,
        /// The operator's confirmation that nothing serves at `old` any more.
        stopped: String,
    },
    /// Records that the store has elected a replica as the owner of slots, and has fenced their old owners.
    SetOwner {
        /// The new owner.
        node: NodeId,
        /// The slots.
        slots: Vec<Slot>,
        /// The epoch that the reporter read before it read the store. See [`super::External::confirmed`].
        expected_term: Epoch,
    },
    /// Freezes the ring until its members are surveyed. During a recovery, it can raise the survey's token.
    Recover {
        /// Why, for display.
        reason: String,
        /// The highest generation that a member is known to hold.
        generation: Generation,
    },
    /// Creates a ring that the servers have lost. It starts in recovery, so that clients keep their maps.
    Recreate {
        /// The ring's original settings.
        config: RingConfig,
    },
    /// Gives a move's task to a mover, under a new token.
    Claim {
        /// The move.
        id: MoveId,
        /// The task that it must be at.
        task: Task,
        /// The mover's name.
        mover: String,
        /// See [`super::Claim::lease_ms`].
        lease_ms: u64,
        /// The call's ID. It holds at most one claim at a time.
        request: RequestId,
    },
    /// Ends a claim.
    Finish {
        /// The claim's token.
        token: Token,
        /// How the task ended.
        result: TaskResult,
    },
    /// Creates a move for slots of the running transition. Only the leader proposes this and the following.
    Open {
        /// The slots, sorted. Their next steps must have the same outgoing and incoming member.
        slots: Vec<Slot>,
    },
    /// Adds primary rebalancing to a transition that has moved all its replicas.
    PlanOwners {
        /// The running transition.
        transition: TransitionId,
        /// Each slot with the replica that becomes its owner.
        owners: Vec<(Slot, Handle)>,
    },
    /// Begins to stop a transition that is in the way of a queued change.
    Stop {
        /// The running transition.
        transition: TransitionId,
    },
    /// Ends a transition that is complete or being stopped, and has no running move.
    End {
        /// The running transition.
        transition: TransitionId,
    },
    /// Records that a mover audits the stores, so that later leaders notice when none does. Safe to repeat.
    ExpectAudits,
    /// Publishes an epoch unless the ring has reached this one, so that a refused report of an owner can be made again.
    RenewEpoch {
        /// The epoch that the report needs.
        needed: Epoch,
    },
    /// Sets how many moves advance at a time.
    SetMoveLimit {
        /// The number, within [`super::MOVE_LIMITS`].
        moves: u32,
    },
    /// Asks the leader to even out the owners.
    EvenOwners,
    /// Records that no more owners can be evened out. Only the leader proposes this and the following.
    OwnersEven,
    /// Creates a move that only changes the owner of slots. It belongs to no transition.
    OpenHandover {
        /// The follower that becomes the owner.
        owner: Handle,
        /// The slots, sorted.
        slots: Vec<Slot>,
    },
    /// Gives up a move's new owners that are down. An activation gets other owners, and an earlier task is canceled.
    /// Also cancels a move that keeps slots on an owner in maintenance.
    Redirect {
        /// The move.
        id: MoveId,
    },
    /// Gives slots other goals, because theirs need a member that is away.
    Detour {
        /// The running transition.
        transition: TransitionId,
        /// The new goals. A slot whose goal is its current set stays as it is.
        goals: Vec<SlotChange>,
    },
}

/// How an attempt at a task ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResult {
    /// The task is complete.
    Done {
        /// Passed to the move's next task. `None` keeps the previous cursor.
        cursor: Option<String>,
    },
    /// The task failed, and may have done any part of its work.
    Failed {
        /// The mover's text.
        error: String,
        /// Whether the incoming copy must be replaced. Only a catch-up or a fence can ask for that.
        copy_again: bool,
    },
    /// The claim was not renewed. Its mover may still be running.
    Expired,
}
