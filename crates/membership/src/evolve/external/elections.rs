//! Remembers what the store has reported about its owners.

use annulus_ring::{Epoch, Handle, Slot};

use crate::{
    model::{
        RingState,
        external::{Deposed, Task},
    },
    rules::external::with_owner,
};

impl RingState {
    /// Runs before the table changes.
    pub(super) fn record_election(&mut self, owner: Handle, slots: &[Slot]) {
        for &slot in slots {
            let old = self
                .external
                .unactivated_set(slot)
                .map(|set| set.as_slice());
            let sets = old.into_iter().chain([self.slots.list(slot)]);
            let formers: Vec<_> = sets
                .filter(|set| set[1..].contains(&owner))
                .map(|set| set[0])
                .collect();
            for former in formers {
                self.depose(slot, former, owner);
            }
        }
        // An activation names the store's owner as the old one, which has the newest data.
        for slot_move in self
            .external
            .moves
            .values_mut()
            .filter(|slot_move| slot_move.task == Task::Activate)
        {
            for (slot, old) in slot_move.slots.iter().zip(&mut slot_move.other_sets) {
                if old.contains(&owner) && slots.contains(slot) {
                    *old = with_owner(old, owner);
                }
            }
        }
    }

    fn depose(&mut self, slot: Slot, former: Handle, owner: Handle) {
        let (Some(node), Some(by)) = (self.node_of(former), self.node_of(owner)) else {
            return;
        };
        let (token, limit) = (self.newest_token(), usize::from(self.slots.rf()));
        let deposed = self.external.deposed.entry(slot).or_default();
        deposed.retain(|earlier| earlier.node != node && earlier.node != by);
        if deposed.len() > limit {
            deposed.remove(0);
        }
        deposed.push(Deposed { node, by, token });
    }

    pub(super) fn confirm_owners(&mut self, epoch: Epoch, slots: &[Slot]) {
        for &slot in slots
            .iter()
            .filter(|slot| self.reigns[slot.index()] < epoch)
        {
            self.external.confirmed.insert(slot, epoch);
        }
    }
}
