//! Takes a move from one task to the next.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, List, NodeId, Slot};

use crate::model::{
    RetainedCopies, RingState,
    external::{Claim, Failure, Move, MoveId, Origin, Task},
};

impl Move {
    pub(super) fn enter(&mut self, task: Task, wall_ms: u64) {
        (self.task, self.since_ms, self.claim) = (task, wall_ms, None);
        if task == Task::Copy {
            self.cursor.clear();
        }
    }
}

impl RingState {
    pub(crate) fn add_move(&mut self, slot_move: Move, since_ms: u64) -> MoveId {
        let external = &mut self.external;
        external.last_move.0 += 1;
        external.moves.insert(
            external.last_move,
            Move {
                since_ms,
                ..slot_move
            },
        );
        external.last_move
    }

    /// Creates each member's first activation.
    pub(crate) fn activate_members(&mut self, origin: impl Fn(&NodeId) -> Origin, wall_ms: u64) {
        let mut held: BTreeMap<Handle, Vec<Slot>> = BTreeMap::new();
        for slot in self.slots.slots() {
            for handle in self.slots.list(slot) {
                held.entry(*handle).or_default().push(slot);
            }
        }
        for (node, member) in &self.members.clone() {
            let slots = held.remove(&member.handle).unwrap_or_default();
            let activation = Move {
                target: Some(node.clone()),
                ..Move::new(origin(node), Task::Activate, slots)
            };
            self.add_move(activation, wall_ms);
        }
    }

    /// Starts the grace period of the copy that a move will delete.
    pub(crate) fn retain_source(&mut self, id: MoveId, now_ms: u64) {
        let slot_move = &self.external.moves[&id];
        if let Some(member) = slot_move
            .source
            .as_ref()
            .and_then(|node| self.members.get(node))
        {
            self.retained.push(RetainedCopies {
                node: member.node_id.clone(),
                incarnation: member.incarnation,
                session: id.session(),
                since_ms: now_ms,
                since_epoch: self.epoch,
                discarded: false,
                kept: slot_move.slots.iter().copied().collect(),
                permitted: BTreeSet::new(),
            });
        }
    }

    pub(super) fn claim(&mut self, id: MoveId, claim: &Claim, wall_ms: u64) {
        self.external.counter = claim.token.counter;
        let Some(slot_move) = self.external.moves.get_mut(&id) else {
            return;
        };
        (slot_move.claim, slot_move.is_started) = (Some(claim.clone()), true);
        match (slot_move.task, slot_move.target.clone()) {
            (Task::Fence, _) => slot_move.fenced_since_ms = Some(wall_ms),
            (Task::Copy, Some(target)) => {
                let slots = slot_move.slots.clone();
                self.drop_deletions(&target, &slots);
            }
            (Task::Delete, _) => {
                for copies in self
                    .retained
                    .iter_mut()
                    .filter(|copies| copies.session == id.session())
                {
                    copies.permitted.append(&mut copies.kept);
                }
            }
            _ => {}
        }
    }

    /// A store keeps a slot's live and retained rows in one place, so a slot that returns must not be deleted.
    fn drop_deletions(&mut self, node: &NodeId, slots: &[Slot]) {
        let stays = |slot: &Slot| !slots.contains(slot);
        self.external.moves.retain(|_, slot_move| {
            if !slot_move.deletes_from(node) || !slot_move.overlaps(slots) {
                return true;
            }
            slot_move.claim = None;
            slot_move.slots.retain(stays);
            !slot_move.slots.is_empty()
        });
        for copies in self
            .retained
            .iter_mut()
            .filter(|copies| copies.node == *node)
        {
            copies.kept.retain(stays);
            copies.permitted.retain(stays);
        }
        self.retained
            .retain(|copies| !copies.kept.is_empty() || !copies.permitted.is_empty());
    }

    pub(super) fn complete(
        &mut self,
        id: MoveId,
        cursor: Option<&String>,
        now_ms: u64,
        wall_ms: u64,
    ) {
        let Some(mut slot_move) = self.external.moves.remove(&id) else {
            return;
        };
        let done = slot_move.task;
        if let Some(cursor) = cursor {
            slot_move.cursor.clone_from(cursor);
        }
        slot_move
            .failure
            .take_if(|failure| failure.task == done || done == Task::Fence);
        if done.restores_service() {
            slot_move.fenced_since_ms = None;
        }
        let next = match done {
            Task::Unfence if slot_move.copies_again => Task::Copy,
            Task::Copy | Task::Unfence => Task::CatchUp,
            Task::CatchUp => Task::Fence,
            Task::Fence => Task::Activate,
            Task::Activate | Task::Cancel => Task::Delete,
            Task::Delete => {
                return self
                    .retained
                    .retain(|copies| copies.session != id.session());
            }
        };
        slot_move.enter(next, wall_ms);
        if next == Task::Delete {
            let target = slot_move.target.take();
            if done == Task::Cancel {
                slot_move.source = target;
            }
            if slot_move.source.is_none() {
                return;
            }
            slot_move.other_sets.clear();
        }
        self.external.moves.insert(id, slot_move);
        if done == Task::Activate {
            self.retain_source(id, now_ms);
        }
    }

    pub(super) fn switch(&mut self, id: MoveId) {
        let Some(mut slot_move) = self.external.moves.remove(&id) else {
            return;
        };
        for (slot, set) in slot_move.slots.iter().zip(&mut slot_move.other_sets) {
            let new = std::mem::replace(set, List::from(self.slots.list(*slot)));
            if self.cache_round().is_some() {
                self.credit_round(*slot, new[0]);
            }
            self.set_replicas(*slot, &new);
        }
        // A member that was declared dead may still await its first activation, and its removal may be aborted.
        for other in self.external.moves.values_mut() {
            if other.is_first_activation() && other.target == slot_move.source {
                other.slots.retain(|slot| !slot_move.slots.contains(slot));
            }
        }
        if !slot_move.is_handover {
            self.external.switched += slot_move.slots.len() as u32;
        }
        self.external.moves.insert(id, slot_move);
    }

    pub(super) fn record_activation(&mut self, counter: u64, slots: &[Slot]) {
        let activations = &mut self.external.activations;
        activations.resize(self.slots.slot_count(), 0);
        for slot in slots {
            activations[slot.index()] = counter;
        }
    }

    pub(super) fn fail(
        &mut self,
        id: MoveId,
        error: Option<String>,
        copy_again: bool,
        wall_ms: u64,
    ) {
        let Some(slot_move) = self.external.moves.get_mut(&id) else {
            return;
        };
        let count = slot_move
            .failure
            .as_ref()
            .map_or(1, |last| last.count.saturating_add(1));
        slot_move.failure = Some(Failure {
            task: slot_move.task,
            count,
            error,
        });
        slot_move.claim = None;
        match slot_move.task {
            Task::Fence => {
                slot_move.copies_again = copy_again;
                slot_move.enter(Task::Unfence, wall_ms);
            }
            Task::CatchUp if copy_again => slot_move.enter(Task::Copy, wall_ms),
            _ => {}
        }
    }

    pub(super) fn outdate(&mut self, id: MoveId, wall_ms: u64) {
        let Some(slot_move) = self.external.moves.get_mut(&id) else {
            return;
        };
        (slot_move.claim, slot_move.failure) = (None, None);
        if slot_move.task.precedes_switch() {
            slot_move.enter(Task::Cancel, wall_ms);
            if !slot_move.is_started {
                self.external.moves.remove(&id);
            }
        }
    }

    pub(super) fn end_claim(&mut self, id: MoveId) {
        if let Some(interrupted) = self.external.moves.get_mut(&id) {
            interrupted.claim = None;
        }
    }

    pub(super) fn record_failed_heir(&mut self, heir: Handle, slots: &[Slot]) {
        let Some(heir) = self.node_of(heir) else {
            return;
        };
        for slot in slots {
            let owner = self.node_of(self.slots.list(*slot)[0]);
            if let Some(maintenance) = owner.and_then(|owner| self.maintenance.get_mut(&owner)) {
                maintenance.failed_heirs.insert(heir.clone());
            } else if self.external.evens_owners {
                self.external.failed_heirs.insert(heir.clone());
            }
        }
    }

    pub(super) fn change_heirs(&mut self, id: MoveId, sets: &[List]) {
        if let Some(running) = self.external.moves.get_mut(&id) {
            running.other_sets = sets.to_vec();
        }
    }

    pub(super) fn set_evening(&mut self, is_on: bool) {
        self.external.evens_owners = is_on;
        if is_on {
            self.external.failed_heirs.clear();
        }
    }

    pub(super) fn waive(&mut self, node: &NodeId) {
        let activates = |slot_move: &Move| {
            slot_move.is_first_activation() && slot_move.target.as_ref() == Some(node)
        };
        self.external
            .moves
            .retain(|_, slot_move| !slot_move.deletes_from(node) && !activates(slot_move));
    }
}
