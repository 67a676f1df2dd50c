//! Pins, which keep a node in a slot's replica set, or make it the owner, regardless of balance.

use std::collections::BTreeMap;

use annulus_ring::{
    AssignError, Candidate, Handle, NodeId, Slot, Weight, Zone,
    place::{self, Pin, Rules},
};
use serde::{Deserialize, Serialize};

use crate::model::{Rejection, Spans};

/// The role that a pin requires of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PinKind {
    /// The node must be a replica of the slot, but need not own it.
    Member,
    /// The node must own the slot. Primary rebalancing makes it the owner once it has a replica.
    Owner,
}

/// A ring's pins, by slot and node. A slot with rf pins has a fully fixed replica set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Pins(BTreeMap<Slot, BTreeMap<NodeId, PinKind>>);

/// Each member's zone and weight, as in `Expected::members`.
type Holders = BTreeMap<NodeId, (Zone, Weight)>;

impl Pins {
    /// Whether there are no pins.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of pinned (slot, node) pairs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    /// Every pin, by slot.
    pub fn iter(&self) -> impl Iterator<Item = (Slot, &NodeId, PinKind)> {
        self.0
            .iter()
            .flat_map(|(slot, row)| row.iter().map(move |(node, kind)| (*slot, node, *kind)))
    }

    /// Slots pinned to a node.
    #[must_use]
    pub fn of(&self, node: &NodeId) -> Spans {
        let slots = self.0.iter().filter(|(_, row)| row.contains_key(node));
        Spans::of(slots.map(|(slot, _)| *slot))
    }

    /// The pinned slots grouped by node and kind, for display.
    #[must_use]
    pub fn by_node(&self) -> BTreeMap<(&NodeId, PinKind), Spans> {
        let mut slots: BTreeMap<(&NodeId, PinKind), Vec<Slot>> = BTreeMap::new();
        for (slot, node, kind) in self.iter() {
            slots.entry((node, kind)).or_default().push(slot);
        }
        slots
            .into_iter()
            .map(|(key, slots)| (key, Spans::of(slots)))
            .collect()
    }

    /// The node that is pinned as the slot's owner, if any.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<&NodeId> {
        let mut row = self.0.get(&slot)?.iter();
        row.find(|(_, kind)| **kind == PinKind::Owner)
            .map(|(node, _)| node)
    }

    /// Pins slots to a node, replacing the kind of existing pins. Returns whether anything changed.
    pub fn add(&mut self, node: &NodeId, slots: &Spans, kind: PinKind) -> bool {
        let mut changed = false;
        for slot in slots.slots() {
            let row = self.0.entry(slot).or_default();
            changed |= row.insert(node.clone(), kind) != Some(kind);
        }
        changed
    }

    /// Removes a node's pins in `slots`, or all of its pins. Returns whether any was removed.
    pub fn remove(&mut self, node: &NodeId, slots: Option<&Spans>) -> bool {
        let all = self.of(node);
        let mut changed = false;
        for slot in slots.unwrap_or(&all).slots() {
            if let Some(row) = self.0.get_mut(&slot) {
                changed |= row.remove(node).is_some();
            }
        }
        self.0.retain(|_, row| !row.is_empty());
        changed
    }

    /// A replacement takes over the pins of the node that it replaces.
    pub(crate) fn hand_on(&mut self, node: &NodeId, by: &NodeId) {
        for row in self.0.values_mut() {
            if let Some(kind) = row.remove(node) {
                row.insert(by.clone(), kind);
            }
        }
    }

    /// Converts the pins to placement rules, skipping nodes that have no handle.
    #[must_use]
    pub fn rules(&self, handle: impl Fn(&NodeId) -> Option<Handle>) -> Rules {
        let mut rules = Rules::default();
        for (slot, node, kind) in self.iter() {
            let Some(handle) = handle(node) else {
                continue;
            };
            let pin = Pin { slot, handle };
            match kind {
                PinKind::Member => rules.pins.push(pin),
                PinKind::Owner => rules.owners.push(pin),
            }
        }
        rules
    }

    /// Checks that replica sets over these members can satisfy every pin. O(pins x rf + members).
    ///
    /// # Errors
    /// [`Rejection::Pinned`] if a pinned node will hold no slots, and [`Rejection::NoRoomForPin`] if a
    /// slot's pins conflict.
    pub(crate) fn check(&self, bits: u8, rf: u8, members: &Holders) -> Result<(), Rejection> {
        if self.is_empty() {
            return Ok(());
        }
        let holds = |node: &NodeId| members.get(node).is_some_and(|(_, w)| w.get() > 0);
        if let Some((_, node, _)) = self.iter().find(|(_, node, _)| !holds(node)) {
            return Err(Rejection::Pinned {
                node: node.clone(),
                slots: self.of(node),
            });
        }
        // Use temporary handles, because joining nodes have none yet.
        let handles: BTreeMap<&NodeId, Handle> = members.keys().zip((0..).map(Handle)).collect();
        let candidates: Vec<Candidate> = members
            .iter()
            .map(|(node, (zone, weight))| Candidate {
                handle: handles[node],
                zone: zone.clone(),
                weight: *weight,
            })
            .collect();
        let rules = self.rules(|node| handles.get(node).copied());
        match place::check_pins(bits, rf, &candidates, &rules) {
            Ok(()) => Ok(()),
            Err(AssignError::Pin { slot, handle }) => {
                let named = handles.iter().find(|(_, member)| member.0 == handle);
                let node = named.map(|(node, _)| (*node).clone());
                Err(node.map_or(Rejection::Assign(slot.to_string()), |node| {
                    Rejection::NoRoomForPin {
                        slot,
                        zone: members[&node].0.clone(),
                        node,
                    }
                }))
            }
            Err(error) => Err(error.into()),
        }
    }
}
