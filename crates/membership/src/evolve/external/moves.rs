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
    pub(crate) fn add_move(&mut self, one: Move, since_ms: u64) -> MoveId {
        let external = &mut self.external;
        external.last_move.0 += 1;
        external
            .moves
            .insert(external.last_move, Move { since_ms, ..one });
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
        let one = &self.external.moves[&id];
        if let Some(member) = one.source.as_ref().and_then(|node| self.members.get(node)) {
            self.retained.push(RetainedCopies {
                node: member.node_id.clone(),
                incarnation: member.incarnation,
                session: id.session(),
                since_ms: now_ms,
                since_epoch: self.epoch,
                discarded: false,
                kept: one.slots.iter().copied().collect(),
                permitted: BTreeSet::new(),
            });
        }
    }

    pub(super) fn claim(&mut self, id: MoveId, claim: &Claim, wall_ms: u64) {
        self.external.counter = claim.token.counter;
        let Some(one) = self.external.moves.get_mut(&id) else {
            return;
        };
        (one.claim, one.is_started) = (Some(claim.clone()), true);
        match (one.task, one.target.clone()) {
            (Task::Fence, _) => one.fenced_since_ms = Some(wall_ms),
            (Task::Copy, Some(target)) => {
                let slots = one.slots.clone();
                self.drop_deletions(&target, &slots);
            }
            (Task::Delete, _) => {
                for copies in self
                    .retained
                    .iter_mut()
                    .filter(|it| it.session == id.session())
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
        self.external.moves.retain(|_, one| {
            if !one.deletes_from(node) || !one.overlaps(slots) {
                return true;
            }
            one.claim = None;
            one.slots.retain(stays);
            !one.slots.is_empty()
        });
        for copies in self.retained.iter_mut().filter(|it| it.node == *node) {
            copies.kept.retain(stays);
            copies.permitted.retain(stays);
        }
        self.retained
            .retain(|it| !it.kept.is_empty() || !it.permitted.is_empty());
    }

    pub(super) fn complete(
        &mut self,
        id: MoveId,
        cursor: Option<&String>,
        now_ms: u64,
        wall_ms: u64,
    ) {
        let Some(mut one) = self.external.moves.remove(&id) else {
            return;
        };
        let done = one.task;
        if let Some(cursor) = cursor {
            one.cursor.clone_from(cursor);
        }
        one.failure
            .take_if(|failure| failure.task == done || done == Task::Fence);
        if done.restores_service() {
            one.fenced_since_ms = None;
        }
        let next = match done {
            Task::Unfence if one.copies_again => Task::Copy,
            Task::Copy | Task::Unfence => Task::CatchUp,
            Task::CatchUp => Task::Fence,
            Task::Fence => Task::Activate,
            Task::Activate | Task::Cancel => Task::Delete,
            Task::Delete => return self.retained.retain(|it| it.session != id.session()),
        };
        one.enter(next, wall_ms);
        if next == Task::Delete {
            let target = one.target.take();
            if done == Task::Cancel {
                one.source = target;
            }
            if one.source.is_none() {
                return;
            }
            one.other_sets.clear();
        }
        self.external.moves.insert(id, one);
        if done == Task::Activate {
            self.retain_source(id, now_ms);
        }
    }

    pub(super) fn switch(&mut self, id: MoveId) {
        let Some(mut one) = self.external.moves.remove(&id) else {
            return;
        };
        for (slot, set) in one.slots.iter().zip(&mut one.other_sets) {
            let new = std::mem::replace(set, List::from_slice(self.slots.list(*slot)));
            if self.cache_round().is_some() {
                self.credit_round(*slot, new[0]);
            }
            self.set_replicas(*slot, &new);
        }
        // A member that was declared dead may still await its first activation, and its removal may be aborted.
        for other in self.external.moves.values_mut() {
            if other.is_first_activation() && other.target == one.source {
                other.slots.retain(|slot| !one.slots.contains(slot));
            }
        }
        if !one.is_handover {
            self.external.switched += one.slots.len() as u32;
        }
        self.external.moves.insert(id, one);
    }

    pub(super) fn fail(
        &mut self,
        id: MoveId,
        error: Option<String>,
        copy_again: bool,
        wall_ms: u64,
    ) {
        let Some(one) = self.external.moves.get_mut(&id) else {
            return;
        };
        let count = one
            .failure
            .as_ref()
            .map_or(1, |last| last.count.saturating_add(1));
        one.failure = Some(Failure {
            task: one.task,
            count,
            error,
        });
        one.claim = None;
        match one.task {
            Task::Fence => {
                one.copies_again = copy_again;
                one.enter(Task::Unfence, wall_ms);
            }
            Task::CatchUp if copy_again => one.enter(Task::Copy, wall_ms),
            _ => {}
        }
    }

    pub(super) fn outdate(&mut self, id: MoveId, wall_ms: u64) {
        let Some(one) = self.external.moves.get_mut(&id) else {
            return;
        };
        (one.claim, one.failure) = (None, None);
        if one.task.precedes_switch() {
            one.enter(Task::Cancel, wall_ms);
            if !one.is_started {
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
        let activates = |one: &Move| one.is_first_activation() && one.target.as_ref() == Some(node);
        self.external
            .moves
            .retain(|_, one| !one.deletes_from(node) && !activates(one));
    }
}
