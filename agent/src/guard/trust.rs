//! Which of this node's replicas hold everything that it acknowledged.
//!
//! After a start, a replica is *unproven* until enough peers have confirmed that the directory is
//! current. If a peer shows that it was restored from an earlier copy, the replica is *old* until it
//! matches an owner's digest, or an operator accepts it. Neither kind serves as owner, reports a fence, or
//! is a source of data.
//!
//! A process that has had no view from a leader takes part only in the slots that it has *resumed*.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_ring::{Epoch, Handle, Replication, Slot, admission::NodeView, copies::live_slots};

use crate::types::slot_set::SlotSet;

#[derive(Clone, Debug, Default)]
pub(crate) struct Trust {
    /// Counts how often the check with the peers has restarted.
    pub round: u64,
    /// The startup check for an old directory has not heard from the peers yet, so every replica is unproven.
    pub unasked: bool,
    pub unproven: SlotSet,
    pub old: SlotSet,
    /// Set while all views of this process have come from its disk or its peers.
    pub resumed: Option<Arc<Resumed>>,
    /// Whether the ring is durable, so that even a slot's only replica can be unproven or old.
    pub is_durable: bool,
    /// An operator has accepted the directory although no peer has answered in this round.
    pub needs_no_witness: bool,
    /// Whether the ring is a cache whose replicas the agent repairs.
    pub repairs_cache: bool,
    /// On such a ring, the last term for which this process has inherited each slot's earlier writes.
    pub inherited: BTreeMap<Slot, Epoch>,
    /// See [`super::EpochGuard::may_hold_revived_records`].
    pub is_ring_compared: bool,
}

/// The slots in which a restarted node takes part without a leader.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Resumed {
    /// The epoch in which the numbering of `slots` took effect.
    pub converted: Epoch,
    pub slots: BTreeSet<Slot>,
    /// Whether these are all of the node's slots.
    pub is_complete: bool,
}

impl Resumed {
    pub(crate) fn contains(&self, view: &NodeView, slot: Slot) -> bool {
        self.converted == view.converted && self.slots.contains(&slot)
    }
}

impl Trust {
    /// Whether the node may act as the slot's owner, replica or confirmer.
    pub(crate) fn takes_part(&self, view: &NodeView, slot: Slot) -> bool {
        (self.resumed.as_ref()).is_none_or(|resumed| resumed.contains(view, slot))
    }

    /// A cache's only replica is always trusted, because its loss would cost only misses.
    fn is_checked(&self, view: &NodeView, slot: Slot) -> bool {
        self.is_durable || has_peers(view, slot)
    }

    pub(crate) fn is_unproven(&self, view: &NodeView, slot: Slot) -> bool {
        (self.unasked || self.unproven.contains(view, slot)) && self.is_checked(view, slot)
    }

    /// The slots that cannot fail over, and that wait for the first answer of any peer.
    pub(crate) fn unwitnessed<'a>(&'a self, view: &'a NodeView) -> impl Iterator<Item = Slot> {
        let is_listed = !self.unasked && self.unproven.converted == view.converted;
        let slots = self.unproven.slots.iter().copied();
        slots.filter(move |slot| is_listed && acknowledges_alone(view, *slot))
    }

    pub(crate) fn is_old(&self, view: &NodeView, slot: Slot) -> bool {
        self.old.contains(view, slot) && self.is_checked(view, slot)
    }

    /// The old replicas among those that this node receives writes for, in order.
    pub(crate) fn old_slots<'a>(&'a self, view: &'a NodeView) -> impl Iterator<Item = Slot> {
        let slots = written_slots(view).into_iter();
        slots.filter(|slot| self.is_old(view, *slot))
    }

    /// Whether the slot's owner must fetch earlier writes from other replicas before it begins its term.
    pub(crate) fn is_inheritable(&self, view: &NodeView, slot: Slot) -> bool {
        self.repairs_cache && holders(view, slot).is_some_and(|(nodes, _)| nodes.len() > 1)
    }

    /// Whether this node owns the slot, and has yet to fetch those writes.
    pub(crate) fn must_inherit(&self, view: &NodeView, slot: Slot) -> bool {
        self.repairs_cache
            && view.owns(slot)
            && self.inherited.get(&slot) != Some(&view.reign(slot))
            && self.is_inheritable(view, slot)
    }

    /// Whether the replica counts as current, so that it may serve and be a source of data.
    pub(crate) fn is_in_use(&self, view: &NodeView, slot: Slot) -> bool {
        self.takes_part(view, slot) && !self.is_unproven(view, slot) && !self.is_old(view, slot)
    }

    /// Forgets which replicas are known to be current, so that the peers are asked again.
    pub(crate) fn reset(&mut self) {
        self.round += 1;
        (self.unasked, self.needs_no_witness) = (true, false);
    }
}

/// The replica set in which a write quorum has each acknowledged write of a cache's slot.
pub(crate) fn holders(view: &NodeView, slot: Slot) -> Option<(Vec<Handle>, Replication)> {
    let (sets, quorums) = (view.sets(slot), view.lookup.as_ref()?.snapshot().quorums());
    let stays = view.own.is_some_and(|own| sets.old.contains(&own));
    Some(match stays && sets.stayers_must_prove(quorums) {
        true => (sets.old.to_vec(), quorums.old),
        false => (sets.read_set().to_vec(), sets.read_quorum(quorums)),
    })
}

/// Whether this node owns the slot with a write quorum of 1, so that no other replica is sure to have its writes.
pub(crate) fn acknowledges_alone(view: &NodeView, slot: Slot) -> bool {
    view.owns(slot) && view.confirmations(slot) <= 1
}

fn has_peers(view: &NodeView, slot: Slot) -> bool {
    view.sets(slot).old.len() > 1
}

/// The slots that this node receives writes for, and that other nodes replicate, in order.
pub(crate) fn shared_slots(view: &NodeView) -> impl Iterator<Item = Slot> {
    (written_slots(view).into_iter()).filter(|slot| has_peers(view, *slot))
}

/// The slots that this node receives writes for.
pub(crate) fn written_slots(view: &NodeView) -> BTreeSet<Slot> {
    // A node of a large ring holds few of the slots, so only those are looked up.
    let mut slots = BTreeSet::new();
    if let (Some(lookup), Some(own)) = (&view.lookup, view.own) {
        let snapshot = lookup.snapshot();
        let changes = snapshot
            .transition
            .iter()
            .flat_map(|transition| &transition.target);
        let incoming = changes.filter(|change| change.to.contains(&own));
        slots.extend(live_slots(snapshot, own));
        slots.extend(incoming.map(|change| change.slot));
    }
    slots.retain(|slot| (view.own).is_some_and(|own| view.sets(*slot).write_set().contains(&own)));
    slots
}
