//! The difference between two slot tables: changed slots and their incoming and outgoing replicas.

use serde::{Deserialize, Serialize};

use crate::{Handle, List, Slot, SlotTable, ranges::without};

/// A slot's new replica set. Log entries and snapshots carry these for changed slots only, sorted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotChange {
    /// The changed slot.
    pub slot: Slot,
    /// The new replica set, owner first.
    pub to: List,
}

/// The incoming and outgoing replicas of a changed slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The changed slot.
    pub slot: Slot,
    /// The incoming replicas, which copy the slot.
    pub gainers: List,
    /// The outgoing replicas, which give the slot up.
    pub losers: List,
    /// Whether the owner changes. A handover by itself moves no data.
    pub owner_changes: bool,
}

/// The slots whose replica set differs in `new`, in order. One pass over both tables.
///
/// # Panics
/// If the tables differ in k.
#[must_use]
pub fn diff(old: &SlotTable, new: &SlotTable) -> Vec<SlotChange> {
    assert_eq!(
        old.bits(),
        new.bits(),
        "both tables must have the same number of slots"
    );
    let change = |slot| SlotChange {
        slot,
        to: List::from(new.list(slot)),
    };
    changed_slots(old, new).into_iter().map(change).collect()
}

/// The slots whose replica sets differ between two tables of equal k, in order.
pub(crate) fn changed_slots(old: &SlotTable, new: &SlotTable) -> Vec<Slot> {
    // Most blocks are equal, and one comparison of their memory shows that.
    const BLOCK: usize = 256;
    let old_blocks = old.flat().chunks(BLOCK * usize::from(old.rf()));
    let new_blocks = new.flat().chunks(BLOCK * usize::from(new.rf()));
    let mut changed = Vec::new();
    for (at, (old_block, new_block)) in old_blocks.zip(new_blocks).enumerate() {
        // A loop that never exits early is vectorized.
        let pairs = old_block.iter().zip(new_block);
        let differences = pairs.fold(0, |bits, (before, after)| bits | (before.0 ^ after.0));
        if differences != 0 || old.rf() != new.rf() {
            let slots = (at * BLOCK..old.slot_count()).take(BLOCK);
            let slots = slots.map(|slot| Slot(slot as u32));
            changed.extend(slots.filter(|slot| old.list(*slot) != new.list(*slot)));
        }
    }
    changed
}

/// Writes the changed replica sets into `table`: `apply(old, diff(old, new)) == new`.
pub fn apply(table: &mut SlotTable, changes: &[SlotChange]) {
    for change in changes {
        table.set(change.slot, &change.to);
    }
}

/// Computes the incoming and outgoing replicas of one slot.
#[must_use]
pub fn movement(slot: Slot, old: &[Handle], new: &[Handle]) -> Move {
    Move {
        slot,
        gainers: without(new, old),
        losers: without(old, new),
        owner_changes: old.first() != new.first(),
    }
}
