//! Applies the events of an external ring.

mod elections;
mod moves;
mod transition;

use annulus_ring::Epoch;

use crate::{
    model::{
        Event, RingState,
        external::{ExternalEvent, MAX_EXACT_TARGET, Origin, Task},
    },
    rules::{
        external::{has_same_members, with_owner},
        levels::Rules,
    },
};

impl RingState {
    pub(super) fn evolve_external(&mut self, event: &ExternalEvent, now_ms: u64, wall_ms: u64) {
        match event {
            ExternalEvent::Bootstrapped => self.activate_members(|_| Origin::Bootstrap, wall_ms),
            ExternalEvent::Opened(slot_move) => {
                self.add_move(slot_move.as_ref().clone(), wall_ms);
            }
            ExternalEvent::Claimed(id, claim) => self.claim(*id, claim, wall_ms),
            ExternalEvent::Done(id, cursor) => self.complete(*id, cursor.as_ref(), now_ms, wall_ms),
            ExternalEvent::Switched(id) => self.switch(*id),
            ExternalEvent::Activated(counter, slots) => self.record_activation(*counter, slots),
            ExternalEvent::Received(node, fence) => {
                let received = &mut self.external.received;
                received.retain(|node, _| self.members.contains_key(node));
                received.insert(node.clone(), *fence);
            }
            ExternalEvent::Failed {
                id,
                error,
                copy_again,
            } => self.fail(*id, error.clone(), *copy_again, wall_ms),
            ExternalEvent::Outdated(id) => self.outdate(*id, wall_ms),
            ExternalEvent::Interrupted(id) => self.end_claim(*id),
            ExternalEvent::HeirFailed(heir, slots) => self.record_failed_heir(*heir, slots),
            ExternalEvent::HeirsChanged(id, sets) => self.change_heirs(*id, sets),
            ExternalEvent::Resumed => {
                let moves = self.external.moves.values_mut();
                for slot_move in moves
                    .filter(|slot_move| slot_move.task == Task::Fence && slot_move.claim.is_none())
                {
                    slot_move.enter(Task::CatchUp, wall_ms);
                }
            }
            ExternalEvent::Waived(node) => self.waive(node),
            ExternalEvent::OwnerSet(owner, slots) => {
                for &slot in slots {
                    self.set_replicas(slot, &with_owner(self.slots.list(slot), *owner));
                }
            }
            ExternalEvent::OwnersPlanned(owners) => {
                self.external.owners_planned = true;
                if let Some(transition) = &mut self.transition {
                    let set =
                        |&(slot, owner): &(_, _)| (slot, with_owner(self.slots.list(slot), owner));
                    transition.target.extend(owners.iter().map(set));
                }
            }
            ExternalEvent::Stopping(aborted) => self
                .external
                .stopping
                .get_or_insert_default()
                .extend(*aborted),
            ExternalEvent::Stopped => self.stop_external(),
            ExternalEvent::Settled => self.settle_external(now_ms),
            ExternalEvent::AuditsExpected => self.external.expects_audits = true,
            ExternalEvent::Elected(owner, slots) => self.record_election(*owner, slots),
            ExternalEvent::Confirmed(epoch, slots) => self.confirm_owners(*epoch, slots),
            ExternalEvent::EpochRenewed => {}
            ExternalEvent::MoveLimitSet(moves) => self.external.move_limit = Some(*moves),
            ExternalEvent::Evening(is_on) => self.set_evening(*is_on),
            ExternalEvent::Detoured(goals) => self.detour(goals),
        }
    }

    /// A copy of the ring after the `events` of an abort, once movers have canceled the unswitched moves.
    pub(crate) fn after_abort(&self, events: &[Event]) -> Self {
        let mut ring = self.clone();
        for event in events {
            ring.evolve(event, 0, 0);
        }
        if ring.external.stopping.is_some() {
            ring.stop_external();
        }
        ring
    }

    /// Writes one replica set to the table. The slot leaves the target once it has the right members.
    fn set_replicas(&mut self, slot: annulus_ring::Slot, set: &[annulus_ring::Handle]) {
        if self.slots.list(slot).first() != set.first() {
            self.reigns[slot.index()] = self.epoch;
            self.external.confirmed.remove(&slot);
        }
        self.slots.set(slot, set);
        self.last_changes[slot.index()] = self.epoch;
        self.layout_epoch = self.epoch;
        let finished = &mut self.external.finished;
        if let Some(transition) = &mut self.transition
            && let Some(goal) = transition.target.get(&slot)
            && has_same_members(goal, set)
        {
            finished.extend(transition.target.remove_entry(&slot));
        } else if finished
            .get(&slot)
            .is_some_and(|goal| !has_same_members(goal, set))
        {
            finished.remove(&slot);
        }
    }

    /// Runs after each entry. Dropping finished slots changes the published target, which must then be sent and
    /// stored again. Doing so only when half are finished keeps the total within twice the first target's size.
    pub(super) fn trim_finished_slots(&mut self, rules: &Rules) {
        let running = self
            .transition
            .as_ref()
            .filter(|_| rules.keeps_finished_slots);
        if running.is_none() {
            self.external.detour_epoch = Epoch(0);
        }
        let waiting = running.map_or(0, |running| running.target.len());
        if waiting <= MAX_EXACT_TARGET.max(self.external.finished.len()) {
            self.external.finished.clear();
        }
    }
}
