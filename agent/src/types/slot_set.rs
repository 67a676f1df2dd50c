//! A set of slots that stays meaningful when a conversion renumbers them.

use std::collections::BTreeSet;

use annulus_ring::{Epoch, Slot, admission::NodeView};
use serde::{Deserialize, Serialize};

/// Slots under one numbering.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotSet {
    /// The epoch of the conversion that established this numbering.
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

    /// After a conversion, any slot may hold keys of the former ones.
    pub(crate) fn contains(&self, view: &NodeView, slot: Slot) -> bool {
        !self.slots.is_empty() && (self.converted != view.converted || self.slots.contains(&slot))
    }
}
