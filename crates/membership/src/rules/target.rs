//! Validates the target that the proposer computed. It is never recomputed here, so servers with
//! different versions of the placement algorithm still agree.

use std::collections::BTreeMap;

use annulus_ring::{
    Candidate, Handle, Slot, SlotChange,
    place::{Rules, ZonesOf},
};

use crate::model::{Rejection, RingState, TargetFault};

/// What every new replica set must meet: eligible nodes, and the size and zone spread that they allow.
pub(crate) struct SetConstraints {
    pub(crate) zones: ZonesOf,
    length: usize,
    pub(crate) spread: usize,
}

impl SetConstraints {
    pub(crate) fn over(candidates: &[Candidate], rf: u8) -> Self {
        let weighted = || {
            candidates
                .iter()
                .filter(|candidate| candidate.weight.get() > 0)
        };
        let zones = ZonesOf::members(
            weighted().map(|candidate| (candidate.handle, candidate.zone.clone())),
        );
        let rf = usize::from(rf);
        Self {
            length: rf.min(weighted().count()),
            spread: rf.min(zones.count()),
            zones,
        }
    }

    /// Whether these pins leave no room for any replica of `old` that is eligible to stay.
    fn pins_exclude_all(&self, pins: &[Handle], old: &[Handle]) -> bool {
        let fits = |holder: &Handle| {
            let mut list = pins.to_vec();
            if !list.contains(holder) {
                list.push(*holder);
            }
            let alike = list.len() - self.zones.over(&list);
            list.len() <= self.length && alike <= self.length - self.spread
        };
        let mut stays = old
            .iter()
            .filter(|handle| self.zones.zone(**handle).is_some());
        let is_held = stays.clone().next().is_some();
        is_held && !stays.any(fits)
    }

    pub(crate) fn check(&self, list: &[Handle]) -> Result<(), TargetFault> {
        for (at, handle) in list.iter().enumerate() {
            if list[..at].contains(handle) {
                return Err(TargetFault::Twice(handle.0));
            }
            if self.zones.zone(*handle).is_none() {
                return Err(TargetFault::NotEligible(handle.0));
            }
        }
        let (found, expected) = (list.len(), self.length);
        if found != expected {
            return Err(TargetFault::Length { found, expected });
        }
        let (found, expected) = (self.zones.over(list), self.spread);
        if found < expected {
            return Err(TargetFault::Spread { found, expected });
        }
        Ok(())
    }
}

/// Checks that every slot ends up with distinct, eligible replicas that include its pins, and as many
/// replicas and zones as the candidates allow. An owner that stays must remain first, and any other owner
/// must be a current replica.
///
/// With `all_change` the quorums change, so the target must list every slot. With `pins_yield` a pin may
/// be left unsatisfied if it leaves no room for a current replica.
pub(crate) fn check(
    ring: &RingState,
    candidates: &[Candidate],
    rules: &Rules,
    (all_change, pins_yield): (bool, bool),
    target: &[SlotChange],
) -> Result<(), Rejection> {
    let rf = rules.rf.unwrap_or(ring.config.replication.rf);
    let whole = SetConstraints::over(candidates, rf);
    let (zones, length, spread) = (&whole.zones, whole.length, whole.spread);

    let mut pinned: BTreeMap<Slot, Vec<Handle>> = BTreeMap::new();
    for pin in rules.pins.iter().chain(&rules.owners) {
        pinned.entry(pin.slot).or_default().push(pin.handle);
    }
    let unpinned = |slot: Slot, list: &[Handle]| {
        let mut pins = pinned.get(&slot).into_iter().flatten();
        pins.find(|handle| !list.contains(handle)).copied()
    };

    let mut changes = target.iter().peekable();
    for slot in ring.slots.slots() {
        let old = ring.slots.list(slot);
        let fault = |reason| Err(Rejection::BadTarget { slot, reason });
        let Some(change) = changes.next_if(|change| change.slot == slot) else {
            if all_change {
                return fault(TargetFault::Missing);
            }
            // An unchanged slot must not stay on a member that leaves or gets weight 0.
            if let Some(held) = old.iter().find(|handle| zones.zone(**handle).is_none()) {
                return fault(TargetFault::StillHeld(held.0));
            }
            if old.len() < length {
                return fault(TargetFault::Length {
                    found: old.len(),
                    expected: length,
                });
            }
            // A zone change can leave an unchanged replica set with too little spread.
            let found = zones.over(old);
            if found < spread {
                let expected = spread;
                return fault(TargetFault::Spread { found, expected });
            }
            if let Some(missing) = unpinned(slot, old) {
                return fault(TargetFault::Unpinned(missing.0));
            }
            continue;
        };
        let new = &change.to;
        if new.as_slice() == old && !all_change {
            return fault(TargetFault::Unchanged);
        }
        if let Err(reason) = whole.check(new) {
            return fault(reason);
        }
        if let Some(missing) = unpinned(slot, new)
            && !(pins_yield
                && !ring.may_replace_all(rf)
                && whole.pins_exclude_all(&pinned[&slot], old))
        {
            return fault(TargetFault::Unpinned(missing.0));
        }
        let owner_rule = match old.first() {
            None => true,
            Some(owner) if new.contains(owner) => new[0] == *owner,
            // If no replica stays, the switch makes an incoming one the owner.
            Some(_) if ring.may_replace_all(rf) => {
                old.contains(&new[0]) || !old.iter().any(|held| new.contains(held))
            }
            Some(_) => old.contains(&new[0]),
        };
        if !owner_rule {
            return fault(TargetFault::Owner);
        }
    }
    match changes.next() {
        Some(change) => Err(Rejection::BadTarget {
            slot: change.slot,
            reason: TargetFault::Order,
        }),
        None => Ok(()),
    }
}
