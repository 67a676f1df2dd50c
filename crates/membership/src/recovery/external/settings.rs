//! Compares the settings of a ring that was created again with what the stores' records imply.

use std::collections::BTreeSet;

use super::{
    cannot_adopt,
    survey::{Records, SlotState, Surveys},
};
use crate::model::Rejection;

/// Refuses too many slots or replicas. Too few already make a record invalid. A missing store can explain either
/// difference, and its slots then need their own confirmation.
pub(super) fn check(surveys: &Surveys<'_>) -> Result<(), Rejection> {
    if surveys.known.founded || !surveys.absent.is_empty() {
        return Ok(());
    }
    let mismatch = |what: &str, recorded: usize, own: usize| {
        Err(cannot_adopt(format!(
            "the stores record {recorded} {what}, but the ring has {own}; delete the ring and create it again with \
             its original settings, or name a store that is gone for good as absent"
        )))
    };
    let slots = &surveys.by_slot;
    let count = slots
        .iter()
        .take_while(|records| !records.is_empty())
        .count();
    let recorders: BTreeSet<_> = slots.iter().flat_map(Records::keys).collect();
    if count.is_power_of_two()
        && count < slots.len()
        && slots[count..].iter().all(Records::is_empty)
        && recorders.len() == surveys.by_node.len()
    {
        return mismatch("slots", count, slots.len());
    }
    let current = || {
        let records = slots.iter().flatten();
        records.filter(|(_, record)| record.state >= SlotState::Fenced)
    };
    let longest = current().map(|(_, record)| record.replicas.len()).max();
    let holders: BTreeSet<_> = current().map(|(node, _)| node).collect();
    let rf = usize::from(surveys.known.slots.rf());
    match longest {
        // A ring with fewer members than replicas has short sets too.
        Some(longest @ 1..) if longest < rf.min(holders.len()) => {
            mismatch("replica(s) per slot", longest, rf)
        }
        _ => Ok(()),
    }
}
