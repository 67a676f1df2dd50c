//! The sizes of a cache's slots, as their owners estimate them for the load balancer.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Handle, Slot, SlotTable};

use super::Held;

/// One member's estimate.
#[derive(Clone, Debug, Default)]
pub struct Sizes {
    /// The epoch in which it sampled its keys, or 0 if it has no estimate yet.
    pub epoch: Epoch,
    /// Its largest slots.
    pub slots: BTreeMap<Slot, Held>,
    /// The sum of its other slots.
    pub rest: Held,
    /// The bytes that it can add now without dropping or evicting keys. `None` without a limit.
    pub room_bytes: Option<u64>,
    /// Whether it cannot sample its keys.
    pub failed: bool,
}

impl Sizes {
    /// Whether the member has too little room to be given slots.
    pub(crate) fn is_full(&self) -> bool {
        self.has_less_room_than(10)
    }

    /// Whether a running copy to the member must stop.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.has_less_room_than(2)
    }

    /// Compares the room with a percentage of the member's data.
    fn has_less_room_than(&self, percent: u64) -> bool {
        let listed = self.slots.values().map(|size| size.bytes);
        let bytes = listed.fold(self.rest.bytes, u64::saturating_add);
        self.room_bytes
            .is_some_and(|room| room <= bytes / 100 * percent)
    }
}

/// One `part` of each slot's size. The slots that their owner does not list share its rest equally.
pub(crate) fn by_slot(
    table: &SlotTable,
    members: &BTreeMap<Handle, &Sizes>,
    part: fn(&Held) -> u64,
) -> Vec<u64> {
    let mut found = vec![0; table.slot_count()];
    let mut unlisted = BTreeMap::<Handle, Vec<Slot>>::new();
    for slot in table.slots() {
        let Some((owner, sizes)) = table
            .list(slot)
            .first()
            .and_then(|owner| members.get_key_value(owner))
        else {
            continue;
        };
        match sizes.slots.get(&slot) {
            Some(size) => found[slot.index()] = part(size),
            None => unlisted.entry(*owner).or_default().push(slot),
        }
    }
    for (owner, slots) in unlisted {
        let (rest, count) = (part(&members[&owner].rest), slots.len() as u64);
        for (at, slot) in (0..).zip(slots) {
            found[slot.index()] = rest / count + u64::from(at < rest % count);
        }
    }
    found
}
