//! How many members a slot count suits.

use crate::{model::MAX_MEMBERS, rules::strategy::MIN_SLOTS_PER_NODE};

/// The slots layout balances to within one slot, which is then at most a quarter of a member's share.
const MIN_ASSIGNED_SLOTS_PER_NODE: usize = 4;

/// The most members of equal weight that 2^`slot_bits` slots spread over evenly, and at least 1. No smaller ring gets
/// a warning about too few slots.
#[must_use]
pub fn suited_members(slot_bits: u8, is_slots_layout: bool) -> usize {
    let per_member = match is_slots_layout {
        true => MIN_ASSIGNED_SLOTS_PER_NODE,
        false => MIN_SLOTS_PER_NODE,
    };
    ((1_usize << slot_bits) / per_member).clamp(1, MAX_MEMBERS)
}
