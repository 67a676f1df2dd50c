//! The replica sets before and after a plan.

use std::collections::BTreeMap;

use annulus_ring::{Handle, Member, NodeId, Slot, SlotChange, SlotTable, Snapshot};

use crate::model::{Plan, RingState};

/// The layout that a plan was made on: the current ring, or a stored snapshot of the plan's layout epoch
/// if the ring has changed since.
#[derive(Clone, Debug)]
pub struct Base<'a> {
    pub(super) slots: &'a SlotTable,
    pub(super) rf: u8,
    pub(super) members: BTreeMap<Handle, &'a Member>,
}

impl<'a> Base<'a> {
    /// The ring's current layout.
    #[must_use]
    pub fn of(ring: &'a RingState) -> Self {
        let rf = ring.config.replication.rf;
        Self::new(&ring.slots, rf, ring.members.values())
    }

    /// The layout of an earlier snapshot.
    #[must_use]
    pub fn of_snapshot(snapshot: &'a Snapshot) -> Self {
        let rf = snapshot.layout.replication.rf;
        Self::new(&snapshot.layout.slots, rf, snapshot.members.iter())
    }

    /// A slot's replica set.
    #[must_use]
    pub fn list(&self, slot: Slot) -> &[Handle] {
        self.slots.list(slot)
    }

    /// The node that has this handle.
    #[must_use]
    pub fn node(&self, handle: Handle) -> Option<&NodeId> {
        self.members.get(&handle).map(|member| &member.node_id)
    }

    fn new(slots: &'a SlotTable, rf: u8, members: impl Iterator<Item = &'a Member>) -> Self {
        Self {
            slots,
            rf,
            members: members.map(|member| (member.handle, member)).collect(),
        }
    }
}

/// Every slot with its replica set before and after. O(slots).
pub(super) fn each<'a>(
    base: &'a Base<'_>,
    target: &'a [SlotChange],
) -> impl Iterator<Item = (Slot, &'a [Handle], &'a [Handle])> {
    let mut changes = target.iter().peekable();
    base.slots.slots().map(move |slot| {
        let old = base.slots.list(slot);
        let new = changes.next_if(|change| change.slot == slot);
        (slot, old, new.map_or(old, |change| change.to.as_slice()))
    })
}

/// The slot table after a plan, sized for the plan's replication factor.
pub(super) fn after(base: &Base<'_>, plan: &Plan) -> SlotTable {
    let longest = plan.target.iter().map(|change| change.to.len()).max();
    let longest = u8::try_from(longest.unwrap_or(0)).unwrap_or(annulus_ring::slots::MAX_RF);
    let mut table = SlotTable::empty(base.slots.bits(), plan.rf(base.rf).max(longest));
    for (slot, _, new) in each(base, &plan.target) {
        table.set(slot, new);
    }
    table
}
