//! Recognizes records that are older than what the servers have seen. A store that was restored from a backup knows
//! nothing of later moves, so its records can look complete.

use std::collections::BTreeMap;

use annulus_ring::{Handle, List, NodeId, Slot};

use super::survey::{SlotState, Surveys};
use crate::model::{
    RingState,
    external::{Task, Token},
};

/// The activations that the servers have not seen finish.
#[derive(Default)]
pub(super) struct Pending<'a> {
    /// The slots of which a replica awaits its first activation, each with the activation that the last recovery found.
    first: BTreeMap<Slot, Option<Token>>,
    /// The slots that have switched, with their old replica sets.
    switched: BTreeMap<Slot, &'a List>,
}

impl<'a> Pending<'a> {
    pub(super) fn of(ring: &'a RingState) -> Self {
        let mut pending = Self::default();
        for slot_move in ring.external.moves.values() {
            let slots = slot_move.slots.iter().copied();
            if slot_move.is_first_activation() {
                pending.first.extend(slots.map(|slot| (slot, None)));
            } else if slot_move.task == Task::Activate {
                pending.switched.extend(slots.zip(&slot_move.other_sets));
            }
        }
        for (token, slots) in &ring.external.surveyed {
            for slot in slots.slots() {
                if let Some(found) = pending.first.get_mut(&slot) {
                    *found = Some(*token);
                }
            }
        }
        pending
    }
}

impl Surveys<'_> {
    /// Whether the servers know of a later state of `slot` than the newest records, which name the replica set `last`.
    pub(super) fn is_outdated(&self, slot: Slot, last: &[&NodeId]) -> bool {
        let records = self.by_slot[slot.index()].values();
        match records.filter_map(|record| record.activation).max() {
            Some(newest) if self.known.is_behind(newest) => false,
            // The servers issued this token, so their map cannot be the older one.
            Some(newest) => {
                Some(newest) < self.last_activation(slot)
                    || self.misses_switch(slot, last, |_| true)
                    || self.has_lost_fence(slot, last)
            }
            // A survey that was written by hand may lack the tokens. Nothing then shows that it is newer than an
            // absent store.
            None => self.misses_switch(slot, last, |node| self.absent.contains(node)),
        }
    }

    /// The lowest token that an up-to-date replica can have as its activation. The first activations differ between
    /// the replicas, so only their generation counts.
    fn last_activation(&self, slot: Slot) -> Option<Token> {
        if let Some(surveyed) = self.pending.first.get(&slot) {
            return *surveyed;
        }
        let known = self.known;
        let counter = known.external.activations.get(slot.index());
        known.founded.then(|| Token {
            generation: known.generation,
            counter: counter.copied().unwrap_or(0),
        })
    }

    /// Whether the map has a replica that no record accounts for. This needs no recorded activation, so it also covers
    /// the moves of earlier feature levels. Until a switch is activated, the stores may have either set.
    fn misses_switch(
        &self,
        slot: Slot,
        last: &[&NodeId],
        counts: impl Fn(&NodeId) -> bool,
    ) -> bool {
        let (known, records) = (self.known, &self.by_slot[slot.index()]);
        let is_unaccounted = |node: &NodeId| {
            let activated = records.get(node).and_then(|record| record.activated());
            activated.is_none() && !last.contains(&node) && counts(node)
        };
        let differs = |set: &[Handle]| {
            let mut members = set.iter().filter_map(|handle| known.by_handle(*handle));
            members.any(|member| is_unaccounted(&member.node_id))
        };
        let old = self.pending.switched.get(&slot);
        differs(known.slots.list(slot)) && old.is_none_or(|old| differs(old))
    }

    /// Whether the only replica still serves a slot that has switched away from it. No task lifts such a fence.
    fn has_lost_fence(&self, slot: Slot, last: &[&NodeId]) -> bool {
        let (known, records) = (self.known, &self.by_slot[slot.index()]);
        let old = self.pending.switched.get(&slot);
        let source = old.and_then(|old| known.by_handle(*old.first()?));
        known.slots.rf() == 1
            && source.is_some_and(|source| {
                let record = records.get(&source.node_id);
                last == [&source.node_id]
                    && record.is_some_and(|record| record.state == SlotState::Serving)
            })
    }
}
