//! A set of slots that stays meaningful when a new hash or slot count renumbers them.

use std::collections::BTreeSet;

use annulus_ring::{Epoch, Slot, admission::NodeView};
use serde::{Deserialize, Serialize};

/// Slots under one numbering.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotSet {
    /// The epoch in which this numbering took effect.
    pub converted: Epoch,
    pub slots: BTreeSet<Slot>,
}

impl SlotSet {
    pub(crate) fn of(view: &NodeView, slots: impl IntoIterator<Item = Slot>) -> Self {
        Self {
            converted: view.converted,
            slots: slots.into_iter().collect(),
        }
    }

    /// Every slot, under any numbering.
    pub(crate) fn all() -> Self {
        Self {
            converted: Epoch(u64::MAX),
            slots: BTreeSet::from([Slot(0)]),
        }
    }

    /// Adds slots that are numbered as in `view`.
    pub(crate) fn add(&mut self, view: &NodeView, slots: impl IntoIterator<Item = Slot>) {
        if self.slots.is_empty() {
            *self = Self::of(view, slots);
        } else if self.converted == view.converted {
            self.slots.extend(slots);
        }
    }

    /// After a renumbering, a nonempty set contains every slot, because any may hold keys of the former
    /// ones.
    pub(crate) fn contains(&self, view: &NodeView, slot: Slot) -> bool {
        !self.slots.is_empty() && (self.converted != view.converted || self.slots.contains(&slot))
    }
}
