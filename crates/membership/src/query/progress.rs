//! Status queries about one change: what it moves, and what it waits for.

use annulus_ring::{Handle, List, Slot, SlotTable};

use crate::{
    condition::waiting_for,
    model::{ChangeId, ChangePhase, RingState, State},
    reports::Reports,
    rules::fold,
};

/// How many slots a target changes for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// The slots that are copied to the node.
    pub gained: u32,
    /// The slots that the node gives up.
    pub lost: u32,
    /// The slots whose ownership passes from the node to another.
    pub handed_over: u32,
    /// The slots whose ownership passes to the node.
    pub taken_over: u32,
}

/// Counts the slots that `target` changes for one member. O(changed slots x rf).
pub fn moved<'a>(
    slots: &SlotTable,
    target: impl Iterator<Item = (Slot, &'a List)>,
    handle: Handle,
) -> Moved {
    let mut moved = Moved::default();
    for (slot, new) in target {
        let old = slots.list(slot);
        let (held, holds) = (old.contains(&handle), new.contains(&handle));
        let owned = old.first() == Some(&handle);
        let owns = new.first() == Some(&handle);
        moved.gained += u32::from(holds && !held);
        moved.lost += u32::from(held && !holds);
        moved.handed_over += u32::from(owned && !owns);
        moved.taken_over += u32::from(owns && !owned);
    }
    moved
}

/// What a change waits for, one sentence each, with a command to run if one would help. Empty if the
/// change has ended, is unknown, or is not blocked.
#[must_use]
pub fn change_waits(
    state: &State,
    ring: &RingState,
    reports: &Reports,
    id: ChangeId,
    now_ms: u64,
) -> Vec<String> {
    let Some(record) = ring.changes.get(&id) else {
        return Vec::new();
    };
    match record.phase {
        ChangePhase::Done | ChangePhase::Aborted | ChangePhase::Refused(_) => Vec::new(),
        ChangePhase::Running(_) => waiting_for(state, ring, reports, now_ms),
        ChangePhase::Queued => {
            if !ring.founded {
                let what = record.change.joiner().map_or("change", |_| "join");
                return vec![format!(
                    "{what} recorded, waiting for `annulus ring bootstrap RING`"
                )];
            }
            let mut sentences = Vec::new();
            if let Some(transition) = &ring.transition {
                sentences.push(format!(
                    "queued behind transition {}, which is at step {} {}",
                    transition.id,
                    transition.step.number(),
                    transition.step
                ));
            }
            let fold = fold::fold(ring);
            if let Some((_, rejection)) = fold.refused.iter().find(|(other, _)| *other == id) {
                sentences.push(format!(
                    "the change will be rejected when it reaches the front of the queue: {rejection}"
                ));
            } else if !fold.accepted.contains(&id) {
                sentences.push(
                    "the change cannot share a transition with the preceding changes and will run \
                     after them"
                        .to_owned(),
                );
            }
            if ring.transition.is_none() {
                sentences.extend(waiting_for(state, ring, reports, now_ms));
            }
            sentences
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gained_lost_and_handed_over_slots_are_counted_per_node() {
        let mut slots = SlotTable::empty(2, 2);
        let [a, b, c] = [0, 1, 2].map(Handle);
        for (slot, list) in [(0, [a, b]), (1, [b, a]), (2, [a, b]), (3, [a, b])] {
            slots.set(Slot(slot), &list);
        }
        let target: Vec<(Slot, List)> = [(0, [b, c]), (1, [b, c]), (2, [a, c])]
            .map(|(slot, list)| (Slot(slot), List::from(&list)))
            .to_vec();
        let count = |handle| {
            moved(
                &slots,
                target.iter().map(|(slot, list)| (*slot, list)),
                handle,
            )
        };
        let of = |gained, lost, handed_over, taken_over| Moved {
            gained,
            lost,
            handed_over,
            taken_over,
        };
        assert_eq!(count(a), of(0, 2, 1, 0));
        assert_eq!(count(b), of(0, 1, 0, 1));
        assert_eq!(count(c), of(3, 0, 0, 0));
    }
}
