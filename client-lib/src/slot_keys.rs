//! Finds a key for each slot, for applications that compute slots themselves.

use annulus_ring::{HashName, Lookup, Slot};

use crate::error::LookupError;

/// Hashes 1, 2, 3 and so on, and remembers the first number of each slot. Digits contain no hash tag.
#[derive(Debug, Default)]
pub(crate) struct SlotKeys {
    hash: HashName,
    seed: u64,
    numbers: Vec<u32>,
    tried: u32,
}

impl SlotKeys {
    pub(crate) fn find(&mut self, table: &Lookup, slot: Slot) -> Result<u32, LookupError> {
        let layout = &table.snapshot().layout;
        let count = layout.slots.slot_count();
        if slot.index() >= count {
            let last = Slot(count as u32 - 1);
            return Err(LookupError::NoSuchSlot { slot, last });
        }
        if (self.hash, self.seed, self.numbers.len()) != (layout.hash, layout.seed, count) {
            *self = Self {
                hash: layout.hash,
                seed: layout.seed,
                numbers: vec![0; count],
                tried: 0,
            };
        }
        while self.numbers[slot.index()] == 0 {
            self.tried += 1;
            let found = table.slot(self.tried.to_string().as_bytes()).index();
            if self.numbers[found] == 0 {
                self.numbers[found] = self.tried;
            }
        }
        Ok(self.numbers[slot.index()])
    }
}
