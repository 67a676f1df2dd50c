//! Chooses new owners for slots that must move.

use std::cmp::Reverse;

use annulus_ring::{Handle, List, Slot};

use crate::draft::Draft;

impl Draft<'_> {
    /// See [`crate::Balancer::spread`].
    pub fn spread(mut self, mut slots: Vec<(Slot, List)>) -> Vec<(Slot, Handle)> {
        slots
            .retain(|(slot, candidates)| slot.index() < self.slots.len() && !candidates.is_empty());
        slots.sort_by_key(|(slot, _)| *slot);
        slots.dedup_by_key(|(slot, _)| *slot);
        for (slot, _) in &slots {
            let state = self.slots[slot.index()];
            if let Some(owner) = state.owner {
                self.nodes[usize::from(owner)].load -= state.load;
            }
        }
        // Among equal slots, those with the least choice go first.
        slots.sort_by_key(|(slot, candidates)| (Reverse(self.load(*slot)), candidates.len()));

        let mut owners = Vec::with_capacity(slots.len());
        for (slot, candidates) in slots {
            let load = self.load(slot);
            let members = candidates.iter().filter_map(|handle| self.index(*handle));
            let best = members.min_by_key(|&node| {
                let node = &self.nodes[node];
                (
                    !node.receives,
                    node.pressure_at(node.load + load),
                    node.load,
                )
            });
            let owner = best.map_or(candidates[0], |node| {
                self.nodes[node].load += load;
                self.nodes[node].handle
            });
            owners.push((slot, owner));
        }
        owners.sort_unstable();
        owners
    }
}
