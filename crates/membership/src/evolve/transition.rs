//! Starts a transition, moves it through its steps, and ends it.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{MemberState, NodeId, Step};

use crate::model::{
    ChangeId, ChangePhase, Event, MAX_FORMER, PendingSettings, RetainedCopies, RingState,
    TransitionState,
};

impl RingState {
    pub(super) fn start_transition(&mut self, event: &Event, now_ms: u64) {
        let Event::TransitionStarted {
            id,
            changes,
            joiners,
            leavers,
            weights,
            afterwards,
            requorum,
            target,
        } = event
        else {
            return;
        };
        for id_of_change in changes.iter().chain(&self.chained().collect::<Vec<_>>()) {
            self.set_phase(*id_of_change, ChangePhase::Running(*id));
            if let Some(record) = self.changes.get_mut(id_of_change) {
                record.transition = Some(*id);
            }
        }
        self.members.extend(joiners.iter().cloned());
        for leaver in leavers {
            if let Some(member) = self.members.get_mut(leaver) {
                member.state = MemberState::Draining;
            }
        }
        self.last_transition = *id;
        self.layout_epoch = self.epoch;
        let switching = target
            .iter()
            .filter(|_| self.capabilities().switches_by_batch);
        let origin = switching.map(|change| (change.slot, self.slots.list(change.slot)[0]));
        let target = target.iter().map(|change| (change.slot, change.to.clone()));
        self.transition = Some(TransitionState {
            id: *id,
            changes: changes.clone(),
            step: Step::Prepared,
            step_epoch: self.epoch,
            step_since_ms: now_ms,
            settle_now: false,
            withdrawn: None,
            target: target.collect(),
            joining: joiners
                .iter()
                .map(|joiner| joiner.node_id.clone())
                .collect(),
            draining: leavers.iter().cloned().collect(),
            weights: weights.clone(),
            afterwards: afterwards.clone(),
            requorum: *requorum,
            origin: origin.collect(),
            balances: false,
            refilling: BTreeSet::new(),
        });
    }

    pub(super) fn unseal(&mut self, now_ms: u64) {
        self.enter(Step::Verified, now_ms);
        for slot in self
            .transition
            .iter()
            .flat_map(|transition| transition.target.keys())
        {
            self.last_changes[slot.index()] = self.epoch;
        }
    }

    pub(super) fn roll_back(&mut self, change: ChangeId, now_ms: u64) {
        if self.capabilities().switches_by_batch {
            self.reverse_target();
        }
        self.enter(Step::FlippingBack, now_ms);
        if let Some(transition) = &mut self.transition {
            transition.withdrawn = Some(change);
        }
    }

    pub(super) fn enter(&mut self, step: Step, now_ms: u64) {
        let Some(transition) = &mut self.transition else {
            return;
        };
        transition.step = step;
        transition.step_epoch = self.epoch;
        transition.step_since_ms = now_ms;
        if step.changes_sets() {
            for slot in transition.target.keys() {
                self.last_changes[slot.index()] = self.epoch;
            }
        }
        if matches!(step, Step::Switched | Step::FlippingBack)
            && !self.config.capabilities().switches_by_batch
        {
            // The owner changes here on a cache ring, and where no replica stays.
            for (slot, new) in &transition.target {
                if new.first() != self.slots.list(*slot).first() {
                    self.reigns[slot.index()] = self.epoch;
                }
            }
        }
        let state = match step {
            Step::Prepared => MemberState::Joining,
            Step::Writing | Step::Copying => MemberState::Copying,
            Step::CatchingUp | Step::Verified | Step::Joint | Step::FlippingBack => {
                MemberState::CatchingUp
            }
            Step::Switched => MemberState::Active,
        };
        for node in &transition.joining {
            if let Some(member) = self.members.get_mut(node) {
                member.state = state;
            }
        }
    }

    pub(crate) fn settle(&mut self, now_ms: u64) {
        let Some(transition) = self.transition.take() else {
            return;
        };
        self.finish_link(&transition);
        self.refills.interruptions = 0;
        let rf = transition.afterwards.replication.map_or(0, |new| new.rf);
        let widest = rf.max(self.slots.rf());
        if widest > self.slots.rf() {
            self.slots = self.slots.resized(widest);
        }
        self.take_target(&transition, now_ms);
        for (node, weight) in &transition.weights {
            if let Some(member) = self.members.get_mut(node) {
                member.weight = *weight;
            }
            if let Some(known) = self.registered_mut(node) {
                set_with_history(&mut known.former_weights, &mut known.weight, *weight);
            }
        }
        self.apply_settings(transition.afterwards);
        self.layout_epoch = self.epoch;
    }

    /// Writes the target of `transition` to the table. The outgoing replicas are retained.
    pub(crate) fn take_target(&mut self, transition: &TransitionState, now_ms: u64) {
        let mut kept: BTreeMap<NodeId, BTreeSet<annulus_ring::Slot>> = BTreeMap::new();
        for (slot, new) in &transition.target {
            let old = self.slots.list(*slot);
            for outgoing in old.iter().filter(|handle| !new.contains(handle)) {
                if let Some(member) = self.by_handle(*outgoing) {
                    let node = member.node_id.clone();
                    kept.entry(node).or_default().insert(*slot);
                }
            }
            if transition.balances && !self.capabilities().switches_by_batch {
                self.credit_round(*slot, new[0]);
            }
            self.slots.set(*slot, new);
            self.last_changes[slot.index()] = self.epoch;
        }
        for (node, slots) in kept {
            let Some(member) = self.members.get(&node) else {
                continue;
            };
            self.retained.push(RetainedCopies {
                incarnation: member.incarnation,
                node,
                session: transition.session(),
                since_ms: now_ms,
                since_epoch: self.epoch,
                discarded: false,
                kept: slots,
                permitted: BTreeSet::new(),
            });
        }
    }

    fn apply_settings(&mut self, afterwards: PendingSettings) {
        let PendingSettings {
            zones,
            replication,
            pins,
            strategy,
            buckets,
            transitions_left: _,
        } = afterwards;
        self.config.strategy = strategy.unwrap_or(self.config.strategy);
        if let Some(buckets) = buckets {
            self.buckets = buckets;
        }
        if let Some(replication) = replication {
            self.config.replication = replication;
            // The transition replaced every replica set, so none exceeds the new rf.
            self.slots = self.slots.resized(replication.rf);
        }
        for (node, zone) in zones {
            if let Some(member) = self.members.get_mut(&node) {
                member.zone = zone.clone();
            }
            if let Some(known) = self.registered_mut(&node) {
                set_with_history(&mut known.former_zones, &mut known.zone, zone);
            }
        }
        if let Some(pins) = pins {
            self.pins = pins;
        }
    }

    pub(crate) fn abort(&mut self, change: Option<ChangeId>) {
        let Some(transition) = self.transition.take() else {
            return;
        };
        // The table still holds the old replica sets. Only the write sets and quorums revert.
        if transition.step >= Step::Writing {
            for slot in transition.target.keys() {
                self.last_changes[slot.index()] = self.epoch;
            }
        }
        self.layout_epoch = self.epoch;
        for node in &transition.draining {
            if let Some(member) = self.members.get_mut(node) {
                member.state = MemberState::Active;
            }
        }
        for node in &transition.joining {
            self.members.remove(node);
            self.down_epochs.remove(node);
            self.maintenance.remove(node);
        }
        if transition.is_refill() {
            self.undo_refill(&transition);
        }
        let mut joiners = Vec::new();
        for id in &transition.changes {
            let Some(record) = self.changes.get_mut(id) else {
                continue;
            };
            let is_aborted = Some(*id) == change || record.unreadable_on.is_some();
            record.cold = record.cold.filter(|cold| cold.is_rollback && is_aborted);
            if is_aborted {
                record.phase = ChangePhase::Aborted;
            } else if !record.phase.ended() {
                record.phase = ChangePhase::Queued;
            }
            // The join was aborted or rejected, so no slot depends on the data that the node copied.
            if record.phase.ended() {
                joiners.extend(record.change.joiner().cloned());
            }
        }
        joiners
            .iter()
            .for_each(|node| self.end_registration(node, true));
    }
}

/// Sets `value` to `new`, and records its previous value in the bounded history `before`.
fn set_with_history<T: PartialEq>(before: &mut Vec<T>, value: &mut T, new: T) {
    let old = std::mem::replace(value, new);
    before.retain(|handle| *handle != old && *handle != *value);
    if old != *value {
        before.push(old);
    }
    if before.len() > MAX_FORMER {
        before.remove(0);
    }
}
