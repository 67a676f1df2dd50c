//! Ends the transition of an external ring, at its target or where it stands.

use std::collections::BTreeSet;

use annulus_ring::{MemberState, NodeId, SlotChange, Step};

use crate::{
    model::{Change, ChangeId, ChangePhase, Rejection, RingState},
    rules::external::has_same_members,
};

impl RingState {
    pub(super) fn settle_external(&mut self, now_ms: u64) {
        let leavers = self
            .transition
            .iter()
            .flat_map(|transition| &transition.draining);
        let is_gone = |node: &&NodeId| {
            self.is_force_removed(node) || self.external.deletions(node).next().is_none()
        };
        let gone: Vec<NodeId> = leavers.filter(is_gone).cloned().collect();
        self.enter(Step::Switched, now_ms);
        self.settle(now_ms);
        gone.iter().for_each(|node| self.dismiss(node));
        // The transition has rebalanced the owners, so earlier failures no longer matter.
        self.external.failed_heirs.clear();
        self.reset_progress();
    }

    pub(super) fn detour(&mut self, goals: &[SlotChange]) {
        let Some(transition) = &mut self.transition else {
            return;
        };
        self.external.detour_epoch = self.epoch;
        for SlotChange { slot, to } in goals {
            let planned = match has_same_members(to, self.slots.list(*slot)) {
                true => transition.target.remove(slot),
                false => transition.target.insert(*slot, to.clone()),
            };
            self.external.detoured |= planned.is_some_and(|set| !has_same_members(&set, to));
        }
    }

    /// Switched slots stay where they are. The changes that were not aborted continue in the next transition.
    pub(super) fn stop_external(&mut self) {
        let aborted = self.external.stopping.clone().unwrap_or_default();
        let joiners = self
            .transition
            .iter()
            .flat_map(|transition| transition.joining.clone());
        let holds = |node: &NodeId| {
            self.handle(node)
                .is_some_and(|handle| self.held_by(handle).next().is_some())
        };
        let (joined, empty): (BTreeSet<NodeId>, BTreeSet<NodeId>) = joiners.partition(holds);
        for node in &joined {
            if let Some(member) = self.members.get_mut(node) {
                member.state = MemberState::Active;
            }
        }
        let running = self
            .open_changes()
            .filter(|(_, record)| record.phase != ChangePhase::Queued);
        let first_new = self.next_change;
        for id in running.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.stop_change(id, aborted.contains(&id), &joined);
        }
        // A queued drain restores the balance by itself.
        let is_uneven = self.external.switched > 0
            && self.next_change == first_new
            && self.cache_round().is_none();
        if is_uneven || self.chained().next().is_some() {
            self.chain.get_or_insert_default();
        }
        if let Some(transition) = &mut self.transition {
            // The other joiners stay declared, since the deletion of their copies needs their addresses.
            transition.changes.clear();
            transition.joining.clone_from(&empty);
        }
        self.abort(None);
        for node in &empty {
            if self.is_force_removed(node) {
                self.dismiss(node);
            }
        }
        self.reset_progress();
    }

    /// Ends or requeues a running change. The joiners in `joined` already hold slots.
    fn stop_change(&mut self, id: ChangeId, is_aborted: bool, joined: &BTreeSet<NodeId>) {
        let mut record = self.changes[&id].clone();
        let joiner = record.change.joiner().cloned();
        let has_joined =
            record.is_chained() || joiner.as_ref().is_some_and(|node| joined.contains(node));
        match (joiner, record.change.clone()) {
            (Some(node), _) if self.is_force_removed(&node) => {
                record.phase = ChangePhase::Refused(Rejection::TakenForDead { node });
            }
            (joiner, _) if is_aborted => {
                record.phase = ChangePhase::Aborted;
                if let Some(node) = joiner.filter(|_| has_joined) {
                    self.accept(self.next_change, &Change::Drain { node }, None);
                }
            }
            (
                _,
                Change::Replace {
                    node, by, removal, ..
                },
            ) if has_joined => {
                self.pins.hand_on(&node, &by);
                record.phase = ChangePhase::Queued;
                record.change = match removal {
                    Some(removal) => Change::Remove { node, removal },
                    None => Change::Drain { node },
                };
            }
            // The join stays open until a later transition has given the member its share.
            (Some(node), _) if has_joined => record.undo = Some(Change::Drain { node }),
            _ => record.phase = ChangePhase::Queued,
        }
        self.changes.insert(id, record);
    }

    /// Removes a member that holds no slot, with its tasks, and completes its forced removal.
    fn dismiss(&mut self, node: &NodeId) {
        for record in self.changes.values_mut() {
            if matches!(&record.change, Change::Remove { node: dead, .. } if dead == node)
                && !record.phase.ended()
            {
                record.phase = ChangePhase::Done;
            }
        }
        self.remove_member(node);
        self.waive(node);
    }

    fn reset_progress(&mut self) {
        // A later transition restores the balance, once every member is up.
        if std::mem::take(&mut self.external.detoured) {
            self.chain.get_or_insert_default();
        }
        let external = &mut self.external;
        (
            external.switched,
            external.owners_planned,
            external.stopping,
        ) = (0, false, None);
    }
}
