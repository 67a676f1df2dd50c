//! Chains of transitions, for targets that would leave a slot with none of its replicas.
//!
//! The proposer always names the final table, and [`next_link`] derives one transition (a link of the
//! chain) toward it. The changes take effect when the first transition ends, but stay open until the last
//! one does. To abort one in between, its inverse is queued.

use annulus_ring::{Availability, Handle, List, MemberState, NodeId, Slot, SlotChange, SlotTable};

use crate::{
    model::{
        Chain, Change, ChangeId, ChangePhase, Rejection, RingState, TargetFault, TransitionState,
    },
    rules::{fold::Fold, target::SetConstraints},
};

pub(crate) fn origin(ring: &RingState) -> Option<&SlotTable> {
    ring.chain.as_ref()?.origin.as_ref()
}

/// A node that is down and would stall the chain's next transition.
pub(crate) fn blocker(ring: &RingState) -> Option<&NodeId> {
    let mut members = ring.members.values();
    let down = members.find(|member| {
        member.availability == Availability::Down
            && member.state != MemberState::Draining
            && member.weight.get() > 0
    });
    down.map(|member| &member.node_id)
}

/// The next transition's target, and how many more transitions it takes to reach `goal`.
pub(crate) fn next_link(
    ring: &RingState,
    fold: &Fold,
    goal: &[SlotChange],
) -> Result<(Vec<SlotChange>, u8), Rejection> {
    let replication = fold
        .afterwards
        .replication
        .unwrap_or(ring.config.replication);
    if ring.may_replace_all(replication.rf) || !fold.is_prescribed(ring) {
        return Ok((goal.to_vec(), 0));
    }
    let whole = SetConstraints::over(&fold.candidates, replication.rf);
    let mut chained = ring
        .chain
        .as_ref()
        .is_some_and(|chain| chain.transitions_left > 0);
    for SlotChange { slot, to } in goal {
        let fault = |reason| Rejection::BadTarget {
            slot: *slot,
            reason,
        };
        if slot.index() >= ring.slots.slot_count() {
            return Err(fault(TargetFault::Order));
        }
        whole.check(to).map_err(fault)?;
        chained |= !ring.slots.list(*slot).iter().any(|held| to.contains(held));
    }
    if !chained {
        return Ok((goal.to_vec(), 0));
    }
    let mut left = 0;
    let link = goal.iter().map(|SlotChange { slot, to }| {
        let list = toward(&whole, ring.slots.list(*slot), to);
        left = left.max(to.iter().filter(|handle| !list.contains(handle)).count() as u8);
        with_holder_first(ring, *slot, list)
    });
    Ok((link.collect(), left))
}

/// `old` with one more replica of `goal`, or several if departures, rf or zone spread require it.
fn toward(whole: &SetConstraints, old: &[Handle], goal: &[Handle]) -> List {
    let spread = |list: &[Handle]| whole.zones.over(list).min(whole.spread);
    let mut list = List::from(old);
    list.retain(|handle| whole.zones.zone(*handle).is_some());
    loop {
        let (incoming, outgoing) = (without(goal, &list), without(&list, goal));
        let with = |mut list: List, handle: &Handle| {
            list.push(*handle);
            list
        };
        let shorter = outgoing.iter().map(|handle| without(&list, &[*handle]));
        // Of equal options the last wins, so the preferred owner arrives first and the current
        // owner leaves last: it then hands over only once.
        let options: Vec<List> = if list.len() < goal.len() {
            incoming
                .iter()
                .rev()
                .map(|handle| with(list.clone(), handle))
                .collect()
        } else if list.len() > goal.len() {
            shorter.collect()
        } else if without(&list, old).is_empty() || spread(&list) < whole.spread {
            let swaps = |rest: List| {
                incoming
                    .iter()
                    .rev()
                    .map(move |handle| with(rest.clone(), handle))
            };
            shorter.flat_map(swaps).collect()
        } else {
            Vec::new()
        };
        match options.into_iter().max_by_key(|option| spread(option)) {
            Some(better) => list = better,
            None => break,
        }
    }
    let rank = |handle: &Handle| goal.iter().position(|other| other == handle);
    list.sort_by_key(|handle| rank(handle).unwrap_or(goal.len()));
    list
}

/// The handles of `list` that are not in `other`, in order.
pub(crate) fn without(list: &[Handle], other: &[Handle]) -> List {
    let rest = list.iter().filter(|handle| !other.contains(handle));
    rest.copied().collect()
}

/// Puts the owner first if it stays, and otherwise the first replica that stays, preferably a live one.
pub(crate) fn with_holder_first(ring: &RingState, slot: Slot, mut to: List) -> SlotChange {
    let old = ring.slots.list(slot);
    let holders = (0..to.len()).filter(|at| old.contains(&to[*at]));
    let availability = |handle| ring.by_handle(handle).map(|member| member.availability);
    if let Some(at) = holders.min_by_key(|at| (to[*at] != old[0], availability(to[*at]))) {
        to[..=at].rotate_right(1);
    }
    SlotChange { slot, to }
}

/// Whether both changes assign the same setting, so that the later one overrides the earlier.
fn same_setting(a: &Change, b: &Change) -> bool {
    let assigns = matches!(
        a,
        Change::Weight { .. }
            | Change::Zone { .. }
            | Change::Replication { .. }
            | Change::Layout { .. }
    );
    assigns && a.kind() == b.kind() && a.node() == b.node()
}

/// The later change that gives the setting of change `id` another value.
pub(crate) fn overridden_by(ring: &RingState, id: ChangeId) -> Option<ChangeId> {
    let change = &ring.changes.get(&id)?.change;
    let mut canceled = id;
    let mut last = None;
    for (later, record) in ring.changes.range(id..).skip(1) {
        let failed = matches!(record.phase, ChangePhase::Aborted | ChangePhase::Refused(_));
        if record.after == Some(canceled) {
            // The remaining steps of a gradual change are canceled with it.
            canceled = *later;
        } else if !failed && same_setting(change, &record.change) {
            last = (record.change != *change).then_some(*later);
        }
    }
    last
}

impl RingState {
    /// The changes that have taken effect and wait for the end of the chain.
    pub fn chained(&self) -> impl Iterator<Item = ChangeId> {
        let open = self
            .open_changes()
            .filter(|(_, record)| record.is_chained());
        open.map(|(id, _)| *id)
    }

    /// Ends the changes of a finished transition, or keeps them open if more transitions of its chain
    /// follow. Runs before the transition's table and settings are applied.
    pub(crate) fn finish_link(&mut self, transition: &TransitionState) {
        let transitions_left = transition.afterwards.transitions_left;
        for (at, id) in transition.changes.iter().enumerate() {
            let record = self.changes.get(id).filter(|_| transitions_left > 0);
            let undo = record.and_then(|record| {
                // An earlier change of this transition may have set the value that this one replaced.
                let earlier = transition.changes[..at].iter();
                let mut earlier = earlier.filter_map(|id| Some(&self.changes.get(id)?.change));
                let previous = earlier.rfind(|other| same_setting(other, &record.change));
                previous.cloned().or_else(|| self.inverse(&record.change))
            });
            match self.changes.get_mut(id) {
                Some(record) if undo.is_some() => record.undo = undo,
                _ => self.set_phase(*id, ChangePhase::Done),
            }
        }
        if transitions_left == 0 {
            return self.end_chain();
        }
        let origin = self.chain.take().and_then(|chain| chain.origin);
        let origin = origin.or_else(|| self.config.strategy.is_slots().then(|| self.slots.clone()));
        self.chain = Some(Chain {
            transitions_left,
            origin,
        });
    }

    pub(crate) fn end_chain(&mut self) {
        self.chain = None;
        for id in self.chained().collect::<Vec<_>>() {
            self.set_phase(id, ChangePhase::Done);
        }
    }

    /// Schedules a realignment, because the table was changed without following the layout.
    pub(crate) fn realign_later(&mut self) {
        if !self.config.strategy.is_slots() {
            self.chain.get_or_insert_default();
        }
    }

    /// The change that restores what `change` is about to replace. A node that left cannot return.
    fn inverse(&self, change: &Change) -> Option<Change> {
        let accept = true;
        Some(match change.clone() {
            Change::Join { node, .. } => Change::Drain { node },
            Change::Weight { node, .. } => Change::Weight {
                weight: self.members.get(&node)?.weight,
                node,
            },
            Change::Zone { node, .. } => Change::Zone {
                zone: self.members.get(&node)?.zone.clone(),
                node,
                accept,
            },
            Change::Replication { .. } => Change::Replication {
                to: self.config.replication,
                accept,
            },
            Change::Layout { .. } => Change::Layout {
                to: self.config.strategy,
            },
            Change::Drain { .. }
            | Change::DrainZone { .. }
            | Change::Remove { .. }
            | Change::Replace { .. }
            | Change::Pin { .. }
            | Change::Unpin { .. } => return None,
        })
    }
}
