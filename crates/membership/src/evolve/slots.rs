//! Changes of the slot table outside transitions: the bootstrap, batches, and slots that restart empty.

use annulus_ring::{Handle, List, Member, NodeId, Slot, SlotChange};

use crate::model::{BatchId, ChangeId, ChangePhase, HandoverBatch, RingState};

impl RingState {
    pub(super) fn bootstrap(
        &mut self,
        members: &[Member],
        target: &[SlotChange],
        buckets: &[NodeId],
        changes: &[ChangeId],
    ) {
        self.buckets = buckets.to_vec();
        self.members.extend(members.iter().cloned());
        annulus_ring::placement::apply(&mut self.slots, target);
        self.reigns.fill(self.epoch);
        self.last_changes.fill(self.epoch);
        self.founded = true;
        self.layout_epoch = self.epoch;
        changes
            .iter()
            .for_each(|id| self.set_phase(*id, ChangePhase::Done));
    }

    pub(super) fn start_batch(&mut self, batch: &HandoverBatch) {
        self.last_batch = batch.id;
        self.batches.0.insert(batch.id, batch.clone());
    }

    pub(super) fn begin_failover(&mut self, batch: &HandoverBatch) {
        for slot in &batch.slots {
            self.last_changes[slot.index()] = self.epoch;
        }
        self.last_batch = batch.id;
        let mut batch = batch.clone();
        batch.intent = Some(self.epoch);
        self.batches.0.insert(batch.id, batch);
    }

    pub(super) fn commit_batch(&mut self, batch: BatchId, lists: &[(Slot, List)]) {
        for (slot, list) in lists {
            self.slots.set(*slot, list);
            if let Some(transition) = self
                .transition
                .as_mut()
                .filter(|_| self.config.capabilities().switches_by_batch)
            {
                transition.target.remove(slot);
                self.begun_empty.remove(slot);
            }
            self.begin_term(*slot, list[0]);
        }
        self.layout_epoch = self.epoch;
        let ended = self.batches.0.remove(&batch);
        if let Some(ended) = ended.filter(|ended| self.may_be_balancing(ended)) {
            self.balance
                .note_handover(&ended.owner, &ended.successor, &ended.slots, self.epoch);
        }
    }

    pub(super) fn promote_incoming(&mut self, successor: Handle, slots: &[Slot]) {
        for slot in slots {
            self.begin_term(*slot, successor);
        }
        self.layout_epoch = self.epoch;
    }

    /// Starts an ownership term. An owner that is in the slot's new replica set must come first there.
    pub(super) fn begin_term(&mut self, slot: Slot, owner: Handle) {
        if let Some(transition) = &mut self.transition
            && let Some(new) = transition.target.get_mut(&slot)
            && let Some(at) = new.iter().position(|handle| *handle == owner)
        {
            new[..=at].rotate_right(1);
        }
        self.reigns[slot.index()] = self.epoch;
        self.last_changes[slot.index()] = self.epoch;
    }

    pub(super) fn begin_empty(&mut self, lists: &[SlotChange]) {
        self.realign_later();
        annulus_ring::placement::apply(&mut self.slots, lists);
        for SlotChange { slot, .. } in lists {
            self.reigns[slot.index()] = self.epoch;
            self.last_changes[slot.index()] = self.epoch;
            self.begun_empty.insert(*slot, self.epoch);
        }
        self.layout_epoch = self.epoch;
    }
}
