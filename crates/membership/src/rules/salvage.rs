//! Ends the soak of a cache with one replica slot by slot, when neither end suits every slot: a new owner has
//! failed, and a source no longer has its entries.
//!
//! The slots of the failed owners return to their sources, as in a rollback. The others stay with their new
//! owners, as at the end of the soak. What is left of the changes returns to the queue.

use std::collections::BTreeSet;

use annulus_ring::{Handle, MemberState, NodeId, Step, Strategy};

use crate::{
    model::{ChangePhase, RingState, TransitionState},
    rules::evidence::{self, Barrier},
};

/// The running transition, if it can be salvaged.
pub(crate) fn transition(ring: &RingState) -> Option<&TransitionState> {
    let is_single = !ring.capabilities().seals_handovers && ring.replication().rf == 1;
    let switched = ring.transition_at(Step::Switched)?;
    let stays_single = switched.target.values().all(|new| new.len() == 1);
    (is_single && stays_single && ring.batches.is_empty()).then_some(switched)
}

/// A source that is up may serve reads until it acknowledges the switch, so its writes must go on until then.
pub(crate) fn barrier(ring: &RingState, transition: &TransitionState) -> Barrier {
    let mut barrier = evidence::barrier(ring, transition);
    barrier.nodes.retain(|node, _| !ring.is_down(node));
    barrier
}

impl RingState {
    pub(crate) fn salvage(&mut self, failed: &[NodeId], now_ms: u64) {
        let Some(mut transition) = self.transition.clone() else {
            return;
        };
        self.return_slots(&mut transition, failed);
        self.take_target(&transition, now_ms);
        self.finish_departures(&transition);
        // The requeued changes restore the balance, and the slots that stay are as cold as they were.
        let (chain, changes) = (self.chain.clone(), self.changes.clone());
        self.interrupt(None);
        self.chain = chain;
        for (record, before) in self.changes.values_mut().zip(changes.values()) {
            record.cold = before.cold;
        }
        self.realign_later();
        self.retained
            .retain(|copies| self.members.contains_key(&copies.node));
        if self.config.strategy == Strategy::Jump {
            self.number_buckets(&transition.afterwards.buckets.unwrap_or_default());
        }
    }

    /// Reverses the moves to `failed` owners. If the source is down too, only the new owner can have the entries.
    fn return_slots(&mut self, transition: &mut TransitionState, failed: &[NodeId]) {
        let failed: BTreeSet<_> = failed.iter().filter_map(|node| self.handle(node)).collect();
        let up = self
            .members
            .values()
            .filter(|member| !self.is_down(&member.node_id));
        let up: BTreeSet<Handle> = up.map(|member| member.handle).collect();
        for (slot, new) in &mut transition.target {
            let source = self.slots.list(*slot)[0];
            if failed.contains(&new[0]) && up.contains(&source) {
                self.slots.set(*slot, new);
                new[0] = source;
                self.reigns[slot.index()] = self.epoch;
            }
        }
    }

    /// Completes the drains, replacements and removals whose members own no slot any more.
    fn finish_departures(&mut self, transition: &TransitionState) {
        let owners: BTreeSet<_> = self
            .slots
            .slots()
            .map(|slot| self.slots.list(slot)[0])
            .collect();
        for id in &transition.changes {
            let Some(change) = self.changes.get(id).map(|record| record.change.clone()) else {
                continue;
            };
            let owns = |node| {
                self.handle(node)
                    .is_some_and(|handle| owners.contains(&handle))
            };
            let leaver = change
                .vacates()
                .filter(|node| transition.draining.contains(*node));
            let Some(node) = leaver.filter(|_| change.joiner().is_none_or(owns)) else {
                continue;
            };
            let keeps_slots = owns(node);
            if let Some(replacement) = change.joiner() {
                self.pins.hand_on(node, replacement);
            }
            if keeps_slots || !self.pins.of(node).is_empty() {
                continue;
            }
            if self.is_force_removed(node)
                || !self.retained.iter().any(|copies| copies.node == *node)
            {
                self.remove_member(node);
            }
            // A queued forced removal of the member has nothing left to do either.
            let removals = self
                .open_changes()
                .filter(|(_, record)| record.removal().is_some_and(|(dead, _)| dead == node));
            for done in removals.map(|(id, _)| *id).chain([*id]).collect::<Vec<_>>() {
                self.set_phase(done, ChangePhase::Done);
            }
            if let Some(running) = &mut self.transition {
                running.draining.remove(node);
            }
        }
    }

    /// Gives each member its `planned` bucket. A member that was to leave keeps its bucket if its replacement has
    /// gone, and otherwise comes last, where it can be drained.
    fn number_buckets(&mut self, planned: &[NodeId]) {
        let former = std::mem::take(&mut self.buckets);
        let numbered = planned.iter().enumerate().filter_map(|(at, node)| {
            let is_member = self.members.contains_key(node);
            is_member.then_some(node).or(former.get(at))
        });
        let active = self
            .members
            .values()
            .filter(|member| member.state != MemberState::Draining);
        let mut unnumbered: BTreeSet<_> = active.map(|member| &member.node_id).collect();
        let all = numbered.chain(&former).chain(self.members.keys());
        self.buckets = all
            .filter(|node| unnumbered.remove(node))
            .cloned()
            .collect();
    }
}
