//! The moves of an external ring. Its members run no agent: a mover performs each task, and the log records it.
//!
//! ```text
//!   copy --> catch_up --> fence ==switch==> activate --> (grace) delete the outgoing copy
//!               ^           | fails
//!               +------- unfence
//!
//!   before the switch: cancel --> delete the incoming copy
//! ```

mod command;
mod event;
mod move_table;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::RangeInclusive,
};

use annulus_ring::{Epoch, Generation, Handle, List, NodeId, SessionId, Slot};
use serde::{Deserialize, Serialize};

pub use self::{
    command::{ExternalCommand, TaskResult},
    event::ExternalEvent,
    move_table::MoveTable,
};
use crate::model::{ChangeId, RequestId, Spans};

/// The most slots in one move.
pub const MAX_MOVE_SLOTS: usize = 64;
/// The default of [`External::concurrent_moves`].
pub const CONCURRENT_MOVES: usize = 4;
/// The bounds of [`External::concurrent_moves`].
pub const MOVE_LIMITS: RangeInclusive<u32> = 1..=64;
/// The most moves that run beside a transition's, to change owners.
pub const MAX_HANDOVERS: usize = 4;
/// The most deletions that are claimed at a time.
pub(crate) const MAX_DELETIONS: usize = 2;
/// With at most this many slots waiting, a snapshot's target lists no finished ones.
pub const MAX_EXACT_TARGET: usize = 1_024;
/// The longest cursor or error text of a task, in bytes.
pub const MAX_TASK_TEXT: usize = 1_024;
/// How long a claim lasts without a renewal unless its mover asks for more, in ms.
pub const DEFAULT_LEASE_MS: u64 = 10_000;
/// The bounds of a claim's lease, in ms.
pub const LEASE_MS: RangeInclusive<u64> = DEFAULT_LEASE_MS..=7 * 24 * 60 * 60 * 1_000;

/// The state that only an external ring has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct External {
    /// The moves that have a task left.
    pub moves: MoveTable,
    /// The ID of the newest move.
    pub last_move: MoveId,
    /// The counter of the newest [`Token`].
    pub counter: u64,
    /// How many slot moves the running transition has switched.
    pub switched: u32,
    /// Whether the running transition has planned its primary rebalancing.
    pub owners_planned: bool,
    /// Set while the running transition is being stopped, to the changes that were aborted.
    pub stopping: Option<BTreeSet<ChangeId>>,
    /// Whether a mover has audited the stores in this generation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expects_audits: bool,
    /// For slots whose owner was confirmed since it last changed, the first epoch published after that. A reporter
    /// reads the epoch before it reads the store, so only a report that names such an epoch is known to be newer.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub confirmed: BTreeMap<Slot, Epoch>,
    /// For each slot, the latest owners that the store's elections have replaced, oldest first.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deposed: BTreeMap<Slot, Vec<Deposed>>,
    /// For each member, the token of the fence that last switched slots to it. Snapshots publish it, so that a
    /// store that was restored from before that move can tell, even if the slots were its own then too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub received: BTreeMap<NodeId, Token>,
    /// The operator's value for [`Self::concurrent_moves`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_limit: Option<u32>,
    /// Whether the leader is evening out the owners.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evens_owners: bool,
    /// The members to which the handovers of the last evening out kept failing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_heirs: BTreeSet<NodeId>,
    /// Whether the running transition has given up balance to avoid a member that is away.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub detoured: bool,
    /// The last epoch in which the running transition replaced goals.
    #[serde(default, skip_serializing_if = "Epoch::is_zero")]
    pub detour_epoch: Epoch,
    /// The goals that the running transition has reached, and that snapshots still list in their target. Each has
    /// the members of its slot's replica set, so it changes no read or write set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub finished: BTreeMap<Slot, List>,
    /// For each slot, the [`Token::counter`] of the activation that ended its last move in this generation, or 0.
    /// Empty until one is recorded. A recovery uses it to recognize stores that have gone back in time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub activations: Vec<u64>,
    /// The activations that the last recovery found on the replicas that it kept, each with its slots. They stand in
    /// for [`Self::activations`] until those replicas have had their first activations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub surveyed: Vec<(Token, Spans)>,
}

/// An owner that lost a slot in an election. Its own records may still say that it owns the slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deposed {
    /// The former owner.
    pub node: NodeId,
    /// The replica that was elected.
    pub by: NodeId,
    /// The newest token at that time. An activation with a higher one is newer than the election.
    pub token: Token,
}

impl External {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// The leader opens a transition's moves until this many are advancing. It is also the most copies that are
    /// claimed at a time.
    #[must_use]
    pub fn concurrent_moves(&self) -> usize {
        self.move_limit
            .map_or(CONCURRENT_MOVES, |moves| moves as usize)
    }

    /// The most moves of a transition that run at a time, including those that keep failing, and apart from deletions.
    #[must_use]
    pub fn max_running_moves(&self) -> usize {
        3 * self.concurrent_moves().max(CONCURRENT_MOVES)
    }

    /// The running moves that belong to the transition.
    pub fn in_transition(&self) -> impl Iterator<Item = &Move> {
        let running = self.running().map(|(_, slot_move)| slot_move);
        running.filter(|slot_move| !slot_move.is_handover)
    }

    /// The running moves that belong to no transition.
    pub fn handovers(&self) -> impl Iterator<Item = &Move> {
        let running = self.running().map(|(_, slot_move)| slot_move);
        running.filter(|slot_move| slot_move.is_handover)
    }

    /// The slots of the running moves.
    pub(crate) fn busy_slots(&self) -> BTreeSet<Slot> {
        let slots = self.running().flat_map(|(_, slot_move)| &slot_move.slots);
        slots.copied().collect()
    }

    /// The replica set that a slot had before its switch, while it waits for its activation.
    #[must_use]
    pub fn unactivated_set(&self, slot: Slot) -> Option<&List> {
        let mut switched = self
            .running()
            .filter(|(_, slot_move)| slot_move.task == Task::Activate);
        switched.find_map(|(_, slot_move)| {
            slot_move
                .other_sets
                .get(slot_move.slots.binary_search(&slot).ok()?)
        })
    }

    /// The moves that change a replica set or an owner, and are neither activated nor canceled yet.
    pub fn running(&self) -> impl Iterator<Item = (&MoveId, &Move)> {
        self.moves
            .active()
            .filter(|(_, active)| active.is_running())
    }

    /// The move whose current claim satisfies `is_wanted`.
    pub fn claimed(&self, is_wanted: impl Fn(&Claim) -> bool) -> Option<(MoveId, &Move)> {
        let mut moves = self.moves.active().map(|(id, active)| (*id, active));
        moves.find(|(_, slot_move)| slot_move.claim.as_ref().is_some_and(&is_wanted))
    }

    /// The moves that have yet to delete a copy from `node`.
    pub fn deletions<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = MoveId> + 'a {
        let moves = self
            .moves
            .iter()
            .filter(|(_, slot_move)| slot_move.deletes_from(node));
        moves.map(|(id, _)| *id)
    }
}

/// The ID of a move, counted from 1 within its ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MoveId(pub u64);

impl MoveId {
    /// The key of the move's record in [`crate::RingState::retained`].
    #[must_use]
    pub fn session(self) -> SessionId {
        SessionId(self.0)
    }
}

impl fmt::Display for MoveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Orders all claims of a ring. A member keeps the highest one per slot, and refuses tasks with a lower one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Token {
    /// The ring's generation.
    pub generation: Generation,
    /// Rises with every claim.
    pub counter: u64,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.counter)
    }
}

/// Slots that share their outgoing and incoming member, and switch together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// What created the move.
    pub origin: Origin,
    /// The outgoing member, if there is one. In [`Task::Delete`], the node that has the copy.
    pub source: Option<NodeId>,
    /// The incoming member, if there is one. After a bootstrap or recovery, the member to activate.
    pub target: Option<NodeId>,
    /// The slots, sorted.
    pub slots: Vec<Slot>,
    /// While the move runs, each slot's replica set that is not in the table: the new one before the switch, and
    /// the old one after it. Otherwise empty.
    pub other_sets: Vec<List>,
    /// The next or running task.
    pub task: Task,
    /// The current attempt at that task.
    pub claim: Option<Claim>,
    /// Whether any task was claimed, so that the stores may know of the move.
    pub is_started: bool,
    /// Whether the pending [`Task::Unfence`] leads back to the copy, instead of the catch-up.
    pub copies_again: bool,
    /// What the last finished task passed on.
    pub cursor: String,
    /// The last failure, until its task succeeds.
    pub failure: Option<Failure>,
    /// When the move reached this task, as Unix time in ms, for display.
    pub since_ms: u64,
    /// Set while the slots may be fenced: when that began, as Unix time in ms.
    pub fenced_since_ms: Option<u64>,
    /// Whether the move only changes the owner, and belongs to no transition.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_handover: bool,
}

impl Move {
    pub(crate) fn new(origin: Origin, task: Task, slots: Vec<Slot>) -> Self {
        Self {
            origin,
            source: None,
            target: None,
            slots,
            other_sets: Vec::new(),
            task,
            claim: None,
            is_started: false,
            copies_again: false,
            cursor: String::new(),
            failure: None,
            since_ms: 0,
            fenced_since_ms: None,
            is_handover: false,
        }
    }

    fn is_running(&self) -> bool {
        self.origin == Origin::Transition && self.task != Task::Delete
    }

    /// Whether this tells a member all its slots, after a bootstrap or recovery.
    #[must_use]
    pub fn is_first_activation(&self) -> bool {
        self.origin != Origin::Transition && self.task == Task::Activate
    }

    /// The new owner, if the move changes nothing else and has not switched.
    pub(crate) fn heir(&self) -> Option<Handle> {
        let keeps_members = self.source.is_none() && self.target.is_none();
        let heir = self.other_sets.first()?.first().copied();
        heir.filter(|_| keeps_members && self.task.precedes_switch())
    }

    /// Whether a mover is performing the fence.
    pub(crate) fn is_fencing(&self) -> bool {
        self.task == Task::Fence && self.claim.is_some()
    }

    /// Whether a retry has failed too.
    pub(crate) fn keeps_failing(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(|failure| failure.count >= 2)
    }

    pub(crate) fn deletes_from(&self, node: &NodeId) -> bool {
        self.task == Task::Delete && self.source.as_ref() == Some(node)
    }

    /// Whether the move includes any of `slots`.
    #[must_use]
    pub fn overlaps(&self, slots: &[Slot]) -> bool {
        slots
            .iter()
            .any(|slot| self.slots.binary_search(slot).is_ok())
    }
}

/// What created a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The ring's bootstrap.
    Bootstrap,
    /// A change of membership or placement, or a handover.
    Transition,
    /// The end of a recovery.
    Recovery,
}

impl Origin {
    /// The name in protobuf and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bootstrap => "bootstrap",
            Self::Transition => "transition",
            Self::Recovery => "recovery",
        }
    }
}

/// One step of a move. The most urgent sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Task {
    /// Serve on the old set again after a failed fence, and keep tracking changes.
    Unfence,
    /// Serve on the new set.
    Activate,
    /// Serve on the old set, and stop tracking changes.
    Cancel,
    /// Stop the source, and apply and verify its last changes.
    Fence,
    /// Apply the tracked changes, and verify the incoming copy.
    CatchUp,
    /// Track changes, and replace the incoming copy.
    Copy,
    /// Remove a copy that does not serve.
    Delete,
}

impl Task {
    /// The name in protobuf and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unfence => "unfence",
            Self::Activate => "activate",
            Self::Cancel => "cancel",
            Self::Fence => "fence",
            Self::CatchUp => "catch_up",
            Self::Copy => "copy",
            Self::Delete => "delete",
        }
    }

    /// Whether a move at this task is on its way to the switch, and can be canceled.
    #[must_use]
    pub fn precedes_switch(self) -> bool {
        matches!(
            self,
            Self::Copy | Self::CatchUp | Self::Fence | Self::Unfence
        )
    }

    /// Whether slots may be unavailable until this task is done. Nothing holds up such a task.
    #[must_use]
    pub fn restores_service(self) -> bool {
        matches!(self, Self::Unfence | Self::Activate | Self::Cancel)
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// One attempt at a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The only token that can finish the task.
    pub token: Token,
    /// The mover's name, for display.
    pub mover: String,
    /// How long the claim lasts without a renewal, in ms of the leader's clock.
    pub lease_ms: u64,
    /// How a mover that repeats its call finds this claim.
    pub key: ClaimKey,
}

/// The call that made a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimKey {
    /// [`ExternalCommand::Claim`] with this ID.
    Request(RequestId),
    /// The end of the fence that had this token.
    Fence(Token),
}

/// The failed attempts of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The task that failed last.
    pub task: Task,
    /// How many attempts have failed.
    pub count: u32,
    /// The mover's text, or `None` if the claim expired.
    pub error: Option<String>,
}
