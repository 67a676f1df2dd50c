//! Which replicas of a cache are unfilled, and which of them a refill can serve.
//!
//! A refill is a transition whose old replica sets omit the unfilled replicas, and whose new ones are the
//! placement. It starts in the writing step, so no replica ever leaves a write set or misses a write. It can
//! therefore stop in any step, and needs no switch or soak.

use std::{borrow::Cow, collections::BTreeSet};

use annulus_ring::{Handle, NodeId, Slot, SlotTable, Step};

use crate::model::{RingState, TransitionState, WarmUp};

/// The time limit of a refill on a ring without a warm-up.
const DEFAULT_WARM_UP: WarmUp = WarmUp::Time { time_ms: 600_000 };

impl TransitionState {
    /// Whether the transition refills replicas, instead of changing the placement.
    #[must_use]
    pub fn is_refill(&self) -> bool {
        !self.refilling.is_empty()
    }
}

impl RingState {
    /// Whether the ring is a plain cache with several replicas.
    pub(crate) fn has_refillable_replicas(&self) -> bool {
        let quorums = self.quorums();
        !self.capabilities().seals_handovers && quorums.old.rf.max(quorums.new.rf) > 1
    }

    /// Whether the members should report the slots whose entries they lose.
    #[must_use]
    pub fn wants_losses(&self) -> bool {
        self.has_refillable_replicas()
            && (!self.config.warm_up.is_none() || self.refills.needs_no_warm_up)
    }

    /// The warm-up of the running transition, or else of the next change.
    #[must_use]
    pub fn current_warm_up(&self) -> WarmUp {
        let warm_up = self.config.warm_up;
        match warm_up.is_none() && self.refills.needs_no_warm_up && self.running_refill().is_some()
        {
            true => DEFAULT_WARM_UP,
            false => warm_up,
        }
    }

    /// Whether the leader knows which replicas are filled, and refills the others.
    #[must_use]
    pub fn refills_replicas(&self) -> bool {
        self.refills.is_supported && self.wants_losses()
    }

    /// The running transition, if it is a refill.
    #[must_use]
    pub fn running_refill(&self) -> Option<&TransitionState> {
        self.transition.as_ref().filter(|refill| refill.is_refill())
    }

    /// The slot table, including the replicas that the running refill has set aside.
    #[must_use]
    pub fn full_table(&self) -> Cow<'_, SlotTable> {
        let mut table = Cow::Borrowed(&self.slots);
        for (slot, list) in self
            .running_refill()
            .iter()
            .flat_map(|refill| &refill.target)
        {
            table.to_mut().set(*slot, list);
        }
        table
    }

    /// Whether some replica of `node` waits for a refill, or is in one.
    pub(crate) fn is_unfilled(&self, node: &NodeId) -> bool {
        self.refills.waiting.contains_key(node)
            || self
                .running_refill()
                .is_some_and(|refill| refill.refilling.contains(node))
    }

    /// Whether the last refill of `node` recently ran out of time.
    pub(crate) fn is_partly_filled(&self, node: &NodeId) -> bool {
        let cold = self.refills.cold.get(node);
        cold.is_some_and(|cold| cold.shortfall.unfinished > 0)
    }

    /// The slots that the running refill copies to `member`.
    pub(crate) fn refilling_slots(&self, member: Handle) -> impl Iterator<Item = Slot> {
        let slots = self
            .running_refill()
            .into_iter()
            .flat_map(|refill| refill.target.keys().copied());
        slots.filter(move |slot| self.sets(*slot).gainers().any(|handle| handle == member))
    }

    /// Whether this replica waits for a refill to start.
    pub(crate) fn awaits_refill(&self, member: Handle, slot: Slot) -> bool {
        let waiting = &self.refills.waiting;
        !waiting.is_empty()
            && self
                .by_handle(member)
                .and_then(|member| waiting.get(&member.node_id))
                .is_some_and(|slots| slots.contains(&slot))
    }

    fn waiting_replicas(&self) -> impl Iterator<Item = (Handle, Slot)> {
        let waiting = self.refills.waiting.iter();
        let members = waiting.filter_map(|(node, slots)| Some((self.handle(node)?, slots)));
        members.flat_map(|(member, slots)| slots.iter().map(move |slot| (member, *slot)))
    }

    /// The slots that have an unfilled owner, and a replica that is up.
    pub(crate) fn slots_of_unfilled_owners(&self) -> BTreeSet<Slot> {
        let owned = self.waiting_replicas().filter(|(member, slot)| {
            let readers = self.sets(*slot).read_set();
            readers.first() == Some(member) && readers.iter().any(|handle| self.is_up(*handle))
        });
        owned.map(|(_, slot)| slot).collect()
    }

    /// The waiting replicas that a refill could copy now. Incoming and outgoing replicas are left to their change.
    pub(crate) fn refillable(&self) -> impl Iterator<Item = (Handle, Slot)> {
        self.waiting_replicas().filter(|(member, slot)| {
            let sets = self.sets(*slot);
            let is_placed = self.running_refill().is_some() || sets.read_set().contains(member);
            let has_source = sets
                .owner()
                .is_some_and(|handle| self.is_source(handle, *slot));
            is_placed && sets.new.contains(member) && has_source && self.is_up(*member)
        })
    }

    fn is_source(&self, member: Handle, slot: Slot) -> bool {
        self.is_up(member) && !self.awaits_refill(member, slot)
    }

    /// Whether the running transition would take a slot from a filled owner, and leave it no filled replica.
    pub(crate) fn drops_last_source(&self) -> bool {
        self.waiting_replicas().any(|(_, slot)| {
            let (sets, is_source) = (self.sets(slot), |handle: &Handle| {
                self.is_source(*handle, slot)
            });
            sets.old.first().is_some_and(is_source) && !sets.new.iter().any(is_source)
        })
    }

    /// Whether the running refill has lost a source or a target, or a pause would use up its warm-up limit.
    pub(crate) fn must_stop_refill(&self) -> bool {
        self.running_refill().is_some_and(|refill| {
            let has_source = |slot: &Slot| self.is_source(self.slots.list(*slot)[0], *slot);
            (self.paused.is_some() && refill.step == Step::Copying)
                || refill.refilling.iter().any(|node| self.is_down(node))
                || !refill.target.keys().all(has_source)
        })
    }
}
