//! Records a cache's losses, and starts and ends its [refills](crate::rules::refill).

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, List, NodeId, Slot, Step};

use crate::model::{
    PendingSettings, RingState, Spans, TransitionState,
    refill::{COLD_REPORT_MS, ColdReplicas, Loss, RefillCommand, Shortfall},
};

impl RingState {
    pub(super) fn evolve_refill(&mut self, command: &RefillCommand, now_ms: u64) {
        match command {
            RefillCommand::Enable => self.refills.is_supported = true,
            RefillCommand::EnableWithoutWarmUp => {
                (self.refills.is_supported, self.refills.needs_no_warm_up) = (true, true);
            }
            RefillCommand::Plan {
                losses,
                starts,
                avoided,
            } => self.plan_refill(losses, avoided, *starts, now_ms),
            RefillCommand::Finish { shortfalls, .. } => self.finish_refill(shortfalls, now_ms),
        }
    }

    /// Applies [`RefillCommand::Plan`].
    pub(crate) fn plan_refill(
        &mut self,
        losses: &BTreeMap<NodeId, Loss>,
        avoided: &BTreeMap<NodeId, Spans>,
        starts: bool,
        now_ms: u64,
    ) {
        for (node, loss) in losses {
            self.record_emptied(node, loss);
        }
        if starts && (self.transition.is_some() || self.open_changes().next().is_some()) {
            self.refills.interruptions = self.refills.interruptions.saturating_add(1);
        }
        if starts || self.must_stop_refill() {
            self.abort(None);
        }
        self.prune_refills();
        for slot in self.slots_of_unfilled_owners() {
            self.replace_unfilled_owner(slot, losses, avoided, now_ms);
        }
        if starts {
            self.start_refill(now_ms);
        }
        self.layout_epoch = self.epoch;
    }

    fn record_emptied(&mut self, node: &NodeId, loss: &Loss) {
        let Some(member) = self.handle(node) else {
            return;
        };
        self.refills.recorded.insert(node.clone(), loss.id);
        for slot in loss.slots.slots() {
            let sets = self.sets(slot);
            let mut emptied = vec![member];
            // The incoming replicas may have copied the slot after its entries were gone.
            if sets.owner() == Some(member) && sets.step < Some(Step::Switched) {
                emptied.extend(sets.gainers());
            }
            for handle in emptied {
                self.set_waiting(handle, slot, true);
            }
        }
    }

    fn set_waiting(&mut self, member: Handle, slot: Slot, waits: bool) {
        if let Some(node) = self.by_handle(member).map(|member| member.node_id.clone()) {
            let slots = self.refills.waiting.entry(node).or_default();
            match waits {
                true => slots.insert(slot),
                false => slots.remove(&slot),
            };
        }
    }

    /// Gives the slot to a filled replica. Without one, a replica opens cold and becomes the others' source. It is
    /// preferably not among the newest `losses`, because it may have been refilled in part.
    fn replace_unfilled_owner(
        &mut self,
        slot: Slot,
        losses: &BTreeMap<NodeId, Loss>,
        avoided: &BTreeMap<NodeId, Spans>,
        now_ms: u64,
    ) {
        let readers = List::from(self.sets(slot).read_set());
        let up = readers.iter().filter(|handle| self.is_up(**handle));
        let best = up
            .filter_map(|handle| self.by_handle(*handle))
            .min_by_key(|member| {
                (
                    self.awaits_refill(member.handle, slot),
                    losses
                        .get(&member.node_id)
                        .is_some_and(|loss| loss.slots.contains(slot)),
                    avoided
                        .get(&member.node_id)
                        .is_some_and(|slots| slots.contains(slot)),
                    self.maintenance.contains_key(&member.node_id),
                )
            });
        let Some((next, node)) = best.map(|member| (member.handle, member.node_id.clone())) else {
            return;
        };
        if self.awaits_refill(next, slot) {
            self.set_waiting(next, slot, false);
            let most = self.slots.slot_count() as u32;
            let cold = self.report_cold(node, now_ms);
            cold.without_source = most.min(cold.without_source + 1);
        }
        if next == readers[0] {
            return;
        }
        let mut old = List::from(self.slots.list(slot));
        if let Some(at) = old.iter().position(|handle| *handle == next) {
            old[..=at].rotate_right(1);
            self.slots.set(slot, &old);
        }
        self.begin_term(slot, next);
    }

    fn report_cold(&mut self, node: NodeId, now_ms: u64) -> &mut ColdReplicas {
        let cold = self.refills.cold.entry(node).or_default();
        cold.until_ms = now_ms + COLD_REPORT_MS;
        cold
    }

    fn start_refill(&mut self, now_ms: u64) {
        let (mut target, mut refilling) = (BTreeMap::new(), BTreeSet::new());
        for (member, slot) in self.refillable().collect::<Vec<_>>() {
            let mut list = List::from(self.slots.list(slot));
            target.entry(slot).or_insert_with(|| list.clone());
            list.retain(|handle| *handle != member);
            self.slots.set(slot, &list);
            self.last_changes[slot.index()] = self.epoch;
            self.set_waiting(member, slot, false);
            refilling.extend(self.by_handle(member).map(|member| member.node_id.clone()));
        }
        if target.is_empty() {
            return;
        }
        self.last_transition = self.last_transition.next();
        self.transition = Some(TransitionState {
            id: self.last_transition,
            changes: Vec::new(),
            step: Step::Writing,
            step_epoch: self.epoch,
            step_since_ms: now_ms,
            settle_now: false,
            withdrawn: None,
            target,
            joining: BTreeSet::new(),
            draining: BTreeSet::new(),
            weights: BTreeMap::new(),
            afterwards: PendingSettings::default(),
            requorum: None,
            origin: BTreeMap::new(),
            balances: false,
            refilling,
        });
    }

    /// Restores the placement after the abort of `refill`, whose replicas wait again.
    pub(super) fn undo_refill(&mut self, refill: &TransitionState) {
        for (slot, list) in &refill.target {
            for member in list {
                if !self.slots.list(*slot).contains(member) {
                    self.set_waiting(*member, *slot, true);
                }
            }
            self.slots.set(*slot, list);
        }
    }

    fn finish_refill(&mut self, shortfalls: &BTreeMap<NodeId, Shortfall>, now_ms: u64) {
        let Some(refill) = self.transition.take() else {
            return;
        };
        self.take_target(&refill, now_ms);
        self.layout_epoch = self.epoch;
        self.refills.cold.retain(|node, cold| {
            if refill.refilling.contains(node) {
                cold.shortfall = Shortfall::default();
            }
            cold.without_source > 0 || cold.shortfall != Shortfall::default()
        });
        for (node, shortfall) in shortfalls {
            let known = &mut self.report_cold(node.clone(), now_ms).shortfall;
            known.unfinished = known.unfinished.max(shortfall.unfinished);
            known.skipped_entries = known.skipped_entries.max(shortfall.skipped_entries);
        }
        if self.open_changes().next().is_none() {
            self.refills.interruptions = 0;
        }
    }

    /// Forgets former members, and replicas that have moved away.
    pub(super) fn prune_refills(&mut self) {
        let mut refills = std::mem::take(&mut self.refills);
        refills
            .recorded
            .retain(|node, _| self.members.contains_key(node));
        // Slots that opened cold stay so on their next node.
        for (node, cold) in &mut refills.cold {
            if !self.members.contains_key(node) {
                cold.shortfall.unfinished = 0;
            }
        }
        refills.waiting.retain(|node, slots| {
            let member = self.handle(node);
            slots.retain(|slot| {
                let sets = self.sets(*slot);
                member
                    .is_some_and(|handle| sets.old.contains(&handle) || sets.new.contains(&handle))
            });
            !slots.is_empty()
        });
        self.refills = refills;
    }
}
