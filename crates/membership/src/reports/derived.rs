//! What the leader has derived from an external ring's slots. Most epochs change a few slots, and only those
//! need to be examined again.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use annulus_ring::{
    Epoch, FeatureLevel, Handle, Member, NodeId, Slot, SlotChange, SlotTable, TransitionId,
    placement,
};

use super::backlog::Backlog;
use crate::{
    model::{Pins, RingConfig, RingState, State},
    rules::external::has_same_members,
};

/// The slots that a search has yet to examine.
#[derive(Clone, Debug, Default)]
pub(crate) enum Unexamined {
    #[default]
    All,
    Only(BTreeSet<Slot>),
}

impl Unexamined {
    pub(crate) fn add(&mut self, slot: Slot) {
        if let Self::Only(slots) = self {
            slots.insert(slot);
        }
    }

    /// Counts every slot as examined, and returns those that were not.
    pub(crate) fn take(&mut self) -> Self {
        mem::replace(self, Self::Only(BTreeSet::new()))
    }
}

/// The inputs that can change at any entry.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Circumstances {
    level: FeatureLevel,
    maintained: Vec<NodeId>,
    dead: BTreeSet<Handle>,
    failed_heirs: BTreeSet<NodeId>,
    has_chain: bool,
    /// Changes whenever a slot gets a goal, or another one.
    goals: Option<(TransitionId, bool, Epoch)>,
}

impl Circumstances {
    fn of(state: &State, ring: &RingState) -> Self {
        let detour_epoch = ring.external.detour_epoch;
        let running = ring.transition.as_ref();
        Self {
            level: state.feature_level,
            maintained: ring.maintenance.keys().cloned().collect(),
            dead: ring.dead_handles(),
            failed_heirs: ring.external.failed_heirs.clone(),
            has_chain: ring.chain.is_some(),
            goals: running.map(|running| (running.id, ring.external.owners_planned, detour_epoch)),
        }
    }
}

/// The ring as it was last seen.
#[derive(Clone, Debug)]
struct Seen {
    circumstances: Circumstances,
    epoch: Epoch,
    table: SlotTable,
    members: Vec<Member>,
    config: RingConfig,
    pins: Pins,
}

/// Results that hold until anything other than a slot's replica set changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Derived {
    seen: Option<Seen>,
    /// The members that are marked down or in maintenance.
    pub away: Vec<Handle>,
    /// How many slots each member owns, by handle.
    owned: Vec<u64>,
    /// About how many slots each member would own if the owners were even.
    pub shares: Option<BTreeMap<Handle, u64>>,
    /// The new owners that remain of the last plan to even them out.
    pub evening: BTreeMap<Slot, Handle>,
    /// Whether every replica set is known to need no repair.
    pub is_complete: bool,
    /// The slots whose goals might avoid a member that is away.
    pub detours: Unexamined,
    pub backlog: Backlog,
}

impl Derived {
    /// Drops the results that no longer hold. In a new epoch, this compares the members and the table.
    pub(crate) fn see(&mut self, state: &State, ring: &RingState) {
        let circumstances = Circumstances::of(state, ring);
        let seen = self.seen.take();
        self.seen = match seen.filter(|seen| seen.circumstances == circumstances) {
            Some(seen) if seen.epoch == ring.epoch => Some(seen),
            Some(mut seen)
                if (&seen.config, &seen.pins) == (&ring.config, &ring.pins)
                    && seen.members.iter().eq(ring.members.values()) =>
            {
                for change in placement::diff(&seen.table, &ring.slots) {
                    self.see_change(ring, seen.table.list(change.slot), &change);
                    seen.table.set(change.slot, &change.to);
                }
                seen.epoch = ring.epoch;
                Some(seen)
            }
            _ => return *self = Self::new(ring, circumstances),
        };
    }

    fn new(ring: &RingState, circumstances: Circumstances) -> Self {
        let members: Vec<Member> = ring.members.values().cloned().collect();
        let handles = members.iter().map(|member| member.handle);
        let mut owned = vec![0; handles.clone().max().map_or(0, |last| last.index() + 1)];
        for owner in ring
            .slots
            .slots()
            .filter_map(|slot| ring.slots.list(slot).first())
        {
            owned[owner.index()] += 1;
        }
        Self {
            away: handles.filter(|member| ring.is_away(*member)).collect(),
            owned,
            seen: Some(Seen {
                circumstances,
                epoch: ring.epoch,
                table: ring.slots.clone(),
                members,
                config: ring.config.clone(),
                pins: ring.pins.clone(),
            }),
            ..Self::default()
        }
    }

    fn see_change(&mut self, ring: &RingState, old: &[Handle], change: &SlotChange) {
        let owners = [old.first(), change.to.first()];
        if let Some(former) = owners[0] {
            self.owned[former.index()] -= 1;
        }
        if let Some(owner) = owners[1] {
            self.owned[owner.index()] += 1;
        }
        let is_reordered = has_same_members(old, &change.to);
        self.is_complete &= is_reordered;
        // A member that is down keeps what it owns, so those slots are not shared out.
        if !is_reordered || owners.iter().flatten().any(|owner| !ring.is_up(**owner)) {
            self.shares = None;
        }
        if self.evening.remove(&change.slot).as_ref() != owners[1] || !is_reordered {
            self.evening.clear();
        }
        if ring.transition.is_some() {
            self.detours.add(change.slot);
            self.backlog.unexamined.add(change.slot);
        }
    }

    /// How many slots a member owns.
    pub(crate) fn owned(&self, member: Handle) -> u64 {
        self.owned[member.index()]
    }
}
