//! When a task of an external ring may be claimed.

use std::{collections::BTreeMap, fmt};

use annulus_ring::NodeId;

use crate::{
    model::{
        RingState, State,
        external::{MAX_DELETIONS, Move, MoveId, Task},
    },
    rules::time_left,
};

/// Why a task cannot be claimed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A mover holds it.
    Claimed,
    /// Data movement is paused.
    Paused,
    /// It would erase a copy while deletion is on hold.
    Held,
    /// This much of the grace period is left, in ms.
    Grace(u64),
    /// This member has not confirmed its slots since the bootstrap or recovery.
    Unactivated(NodeId),
    /// It needs this member, which is marked down.
    Down(NodeId),
    /// This other move is fenced.
    Fenced(MoveId),
    /// It needs this member, which is in maintenance.
    Maintenance(NodeId),
    /// The limit of this many copies at a time is reached.
    Copies(usize),
    /// Enough other deletions are running.
    Deletions,
    /// It has failed, and is offered again in this many ms.
    Backoff(u64),
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claimed => f.write_str("a mover has claimed the task"),
            Self::Paused => f.write_str("the ring is paused"),
            Self::Held => f.write_str("the task would erase a copy, and deletion is on hold"),
            Self::Grace(ms) => write!(f, "the grace period ends in {}", time_left(*ms)),
            Self::Unactivated(node) => write!(f, "{node} has not been activated yet"),
            Self::Down(node) => write!(f, "{node} is marked down"),
            Self::Fenced(id) => write!(f, "move {id} is fenced"),
            Self::Maintenance(node) => write!(f, "{node} is in maintenance"),
            Self::Copies(limit) => write!(f, "{limit} other copies are running"),
            Self::Deletions => write!(f, "{MAX_DELETIONS} other deletions are running"),
            Self::Backoff(ms) => write!(f, "the next attempt is in {} s", ms.div_ceil(1_000)),
        }
    }
}

/// What all tasks of a ring may wait for. Building it is O(retained copies), so callers reuse it for every move.
pub(crate) struct Gate<'a> {
    ring: &'a RingState,
    unactivated: Option<&'a NodeId>,
    fenced: Option<(&'a MoveId, &'a Move)>,
    copies: usize,
    deletions: usize,
    grace_left_ms: BTreeMap<MoveId, u64>,
}

impl<'a> Gate<'a> {
    pub(crate) fn new(state: &State, ring: &'a RingState) -> Self {
        let moves = &ring.external.moves;
        let first = moves.first_activations();
        let mut unactivated = first.filter_map(|slot_move| slot_move.target.as_ref());
        let claimed = |task| {
            let active = moves.active().map(|(_, active)| active);
            active
                .filter(|active| active.task == task && active.claim.is_some())
                .count()
        };
        let graces = ring
            .retained
            .iter()
            .filter(|copies| !copies.kept.is_empty())
            .map(|copies| {
                let left_ms = copies.grace_left_ms(ring.config.grace_ms, state.ring_time_ms);
                (MoveId(copies.session.0), left_ms)
            });
        Self {
            ring,
            unactivated: unactivated.find(|node| !ring.is_force_removed(node)),
            fenced: ring
                .external
                .running()
                .find(|(_, slot_move)| slot_move.fenced_since_ms.is_some()),
            copies: claimed(Task::Copy),
            deletions: claimed(Task::Delete),
            grace_left_ms: graces.collect(),
        }
    }

    pub(crate) fn wait(&self, id: MoveId, slot_move: &Move) -> Option<Wait> {
        let ring = self.ring;
        if slot_move.claim.is_some() {
            return Some(Wait::Claimed);
        }
        if slot_move.task.restores_service() {
            let dead = slot_move
                .target
                .clone()
                .filter(|node| slot_move.is_first_activation() && ring.is_force_removed(node));
            return dead.map(Wait::Down);
        }
        if let Some(&left_ms @ 1..) = self.grace_left_ms.get(&id) {
            return Some(Wait::Grace(left_ms));
        }
        if ring.paused.is_some() && slot_move.task != Task::CatchUp {
            return Some(Wait::Paused);
        }
        // Until every member has accepted its slots, the map may be wrong.
        if let Some(node) = self.unactivated {
            return Some(Wait::Unactivated(node.clone()));
        }
        if ring.held.is_some()
            && (slot_move.task == Task::Delete || ring.overwrites_retained(slot_move))
        {
            return Some(Wait::Held);
        }
        if let Some(wait) = ring.absence(slot_move) {
            return Some(wait);
        }
        let limit = ring.external.concurrent_moves();
        match (slot_move.task, self.fenced) {
            (Task::Fence, Some((other, _))) => Some(Wait::Fenced(*other)),
            (Task::Delete, Some((other, fenced))) if slot_move.overlaps(&fenced.slots) => {
                Some(Wait::Fenced(*other))
            }
            (Task::Delete, _) if self.deletions >= MAX_DELETIONS => Some(Wait::Deletions),
            (Task::Copy, _) if self.copies >= limit => Some(Wait::Copies(limit)),
            _ => None,
        }
    }
}

impl RingState {
    /// Whether a move's target retains an old copy of any of its slots.
    pub(crate) fn overwrites_retained(&self, incoming: &Move) -> bool {
        let retained = self.retained.iter();
        retained
            .filter(|copies| Some(&copies.node) == incoming.target.as_ref())
            .any(|copies| incoming.slots.iter().any(|slot| copies.kept.contains(slot)))
    }

    /// The member that a move's next task waits for. A handover takes slots from a member in maintenance, so it
    /// does not wait for that.
    pub(crate) fn absence(&self, slot_move: &Move) -> Option<Wait> {
        if let Some(node) = self.needed(slot_move).find(|node| self.is_down(node)) {
            return Some(Wait::Down(node.clone()));
        }
        let is_maintained =
            |node: &&NodeId| !slot_move.is_handover && self.maintenance.contains_key(*node);
        self.needed(slot_move)
            .find(is_maintained)
            .cloned()
            .map(Wait::Maintenance)
    }

    /// A deletion needs its node and every replica. Other tasks need the target, and the old and new owners.
    pub(crate) fn needed<'a>(&'a self, slot_move: &'a Move) -> impl Iterator<Item = &'a NodeId> {
        let (node, per_set) = match slot_move.task {
            Task::Delete => (&slot_move.source, usize::MAX),
            _ => (&slot_move.target, 1),
        };
        let handles = self
            .sets_of(slot_move)
            .flat_map(move |set| set.iter().take(per_set));
        let members = handles.filter_map(move |handle| self.by_handle(*handle));
        node.iter().chain(members.map(|member| &member.node_id))
    }
}
