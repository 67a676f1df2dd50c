//! Conversions, which change the hash function or double the slots without moving replicas.
//!
//! ```text
//!   Convert ----> an epoch in which all members stop serving ----> FinishConversion: another epoch,
//!                       |   every member acks it                   every slot in a new term
//!                       '--> 5 s later, without all acks: AbortConversion, and nothing changes
//! ```
//!
//! A key has different slots before and after a conversion, so two nodes must never serve under different
//! settings. All members therefore stop before any of them continues. When slots are split, each half
//! keeps its parent's replica set and records. When a cache ring's hash changes, every node starts cold.
//! A durable ring stops in the same way for the cutover of a [`crate::repartition`].

use annulus_ring::{Availability, NodeId, Slot};

use crate::model::{Conversion, Coordinates, RingState, pins::Pins};

impl RingState {
    /// The current settings that map keys to slots.
    #[must_use]
    pub(crate) fn coordinates(&self) -> Coordinates {
        Coordinates {
            hash: self.config.hash,
            slot_bits: self.config.slot_bits,
        }
    }

    /// Applies the running conversion. `self.epoch` is already the new epoch.
    pub(crate) fn convert(&mut self, now_ms: u64) {
        let Some(Conversion { to, begun, .. }) = self.conversion.take() else {
            return;
        };
        if to.slot_bits > self.config.slot_bits {
            self.split();
        }
        if let Some(repartition) = self.repartition.take() {
            self.cut_over(&repartition, begun, now_ms);
        } else if to.hash != self.config.hash {
            // The retained cache entries are in the wrong slots under the new hash, so drop them.
            self.retained.clear();
        }
        self.config.hash = to.hash;
        // Every member has finished its earlier writes. Splitting a slot leaves gaps in its sequence
        // numbers, so every slot starts a new ownership term.
        let slots = self.slots.slot_count();
        self.reigns = vec![self.epoch; slots];
        self.last_changes = vec![self.epoch; slots];
        // These refer to the old slot numbers, and every member has acknowledged their epochs.
        self.plans.clear();
        self.balance.rounds.clear();
        self.begun_empty.clear();
        self.layout_epoch = self.epoch;
        self.converted = self.epoch;
    }

    /// Doubles the slots. Each half keeps its parent's replica set.
    pub(crate) fn split(&mut self) {
        let Some(slots) = self.slots.split() else {
            return;
        };
        self.slots = slots;
        self.config.slot_bits += 1;
        self.realign_later();
        self.pins = std::mem::take(&mut self.pins).split();
        for slots in self.refills.waiting.values_mut() {
            *slots = slots.iter().copied().flat_map(children).collect();
        }
        for copies in &mut self.retained {
            for slots in [&mut copies.kept, &mut copies.permitted] {
                *slots = slots.iter().copied().flat_map(children).collect();
            }
        }
    }
}

/// The two slots that a slot is split into.
pub(crate) fn children(slot: Slot) -> [Slot; 2] {
    [Slot(2 * slot.0), Slot(2 * slot.0 + 1)]
}

/// The first member that is not up.
pub(crate) fn absent(ring: &RingState) -> Option<&NodeId> {
    let mut members = ring.members.values();
    members
        .find(|member| member.availability != Availability::Up)
        .map(|member| &member.node_id)
}

impl Pins {
    /// Moves each pin to both halves of its slot when the slot count doubles.
    fn split(self) -> Self {
        let mut pins = Self::default();
        for (slot, node, kind) in self.iter() {
            let slots = crate::model::Spans::of(children(slot));
            pins.add(node, &slots, kind);
        }
        pins
    }
}
