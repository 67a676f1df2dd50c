//! The waiting slots of an external ring's transition, grouped by the move that each needs next.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Handle, Slot};

use super::derived::Unexamined;

/// The most urgent sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The move replaces a replica that is down or missing.
    Repair {
        live_replicas: usize,
    },
    Routine,
    /// The move needs a member that is away, or would overwrite a copy while deletion is on hold.
    Blocked,
}

/// What the slots of one move have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    pub urgency: Urgency,
    /// The outgoing and the incoming member. If there is neither, the new owner.
    pub members: [Option<Handle>; 3],
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    groups: BTreeMap<Group, BTreeSet<Slot>>,
    group_of: BTreeMap<Slot, Group>,
    /// The slots that may be in the wrong group.
    pub unexamined: Unexamined,
    /// The copies that a deletion hold protected when the slots were grouped, by member and slot.
    pub held: BTreeSet<(Handle, Slot)>,
    /// The members to which moves kept failing at that time.
    pub failing: BTreeSet<Handle>,
}

impl Backlog {
    /// Moves a slot to `group`, or removes it.
    pub(crate) fn file(&mut self, slot: Slot, group: Option<Group>) {
        if let Some(former) = self.group_of.remove(&slot)
            && let Some(slots) = self.groups.get_mut(&former)
        {
            slots.remove(&slot);
            if slots.is_empty() {
                self.groups.remove(&former);
            }
        }
        if let Some(group) = group {
            self.group_of.insert(slot, group);
            self.groups.entry(group).or_default().insert(slot);
        }
    }

    /// The groups in order, each with its slots.
    pub(crate) fn groups(&self) -> impl Iterator<Item = (&Group, &BTreeSet<Slot>)> {
        self.groups.iter()
    }
}
