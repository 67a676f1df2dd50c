//! Finds each slot's replica set. The newest activation wins, unless its store has given the slot away.

use std::collections::BTreeMap;

use annulus_ring::{Endpoint, NodeId, Slot, Weight};

use super::{
    cannot_adopt,
    survey::{Record, Records, SlotState, Surveys},
};
use crate::model::Rejection;

/// Where a slot is after the recovery.
pub(super) struct Placed<'a> {
    pub slot: Slot,
    /// Surveyed nodes, owner first. Never empty.
    pub set: Vec<&'a NodeId>,
    pub loss: Option<Loss>,
}

/// What a slot continues from if its newest data may be gone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    Empty,
    IncompleteCopy,
    OlderCopy,
}

/// The nodes that may have newer records than the winners, with their recorded addresses.
type Leads<'a> = BTreeMap<&'a NodeId, Option<&'a Endpoint>>;

/// Places every slot, or none if the ring was never bootstrapped.
pub(super) fn place<'a>(surveys: &Surveys<'a>) -> Result<Vec<Placed<'a>>, Rejection> {
    if !surveys.known.founded && surveys.by_slot.iter().all(Records::is_empty) {
        return Ok(Vec::new());
    }
    let (mut placed, mut leads) = (Vec::new(), Leads::new());
    for slot in surveys.known.slots.slots() {
        placed.push(place_slot(surveys, slot, &mut leads)?);
    }
    surveys.require(leads, "the stores have given slots to")?;
    spread_empty(surveys, &mut placed);
    Ok(placed)
}

/// Leaves the set empty if no store has anything to do with the slot.
fn place_slot<'a>(
    surveys: &Surveys<'a>,
    slot: Slot,
    leads: &mut Leads<'a>,
) -> Result<Placed<'a>, Rejection> {
    let records = &surveys.by_slot[slot.index()];
    let newest = records
        .values()
        .filter_map(|record| record.activated())
        .max();
    let mut winners = records.clone();
    winners.retain(|_, record| newest.is_some() && record.activated() == newest);
    let (last, is_certain) = match newest {
        Some(_) => agreed_set(surveys, slot, &winners)?,
        None => (surveys.known_set(slot), true),
    };
    let givers = winners.keys().filter(|_| last.is_empty());
    for &node in last.iter().chain(givers) {
        leads.entry(node).or_default();
        if let Some(&record) = records.get(node)
            && record.state != SlotState::Serving
            && !(record.state == SlotState::Staged && last.contains(&node))
            && let Some((to, address)) = &record.destination
        {
            leads.insert(to, address.as_ref());
        }
    }
    let mut set = last.clone();
    set.retain(|node| match records.get(node).map(|record| record.state) {
        Some(SlotState::Serving | SlotState::Fenced) => true,
        // Another replica's activation proves that the fence has completed this copy.
        Some(SlotState::Staged) => newest.is_some(),
        Some(SlotState::Retained | SlotState::Absent) => false,
        None => surveys.unactivated.contains(node),
    });
    let Some(&owner) = set.first() else {
        return Ok(salvage(surveys, slot));
    };
    let fence = records
        .get(owner)
        .filter(|record| record.state == SlotState::Fenced);
    let is_current = is_certain
        && owner == last[0]
        && !surveys.is_outdated(slot, &last)
        && fence.is_none_or(|fence| is_unswitched(fence, records, &set, set == last));
    if !is_current {
        set.sort_by_key(|node| {
            let is_staged = records
                .get(node)
                .is_some_and(|record| record.state == SlotState::Staged);
            (is_staged, surveys.is_deposed(slot, node))
        });
    }
    let loss = (!is_current).then_some(Loss::OlderCopy);
    Ok(Placed { slot, set, loss })
}

/// The replica set of the winners that still have the slot, and whether its owner is certain. Empty if all have given
/// the slot away.
fn agreed_set<'a>(
    surveys: &Surveys<'a>,
    slot: Slot,
    winners: &Records<'a>,
) -> Result<(Vec<&'a NodeId>, bool), Rejection> {
    let mut holders = winners.clone();
    holders.retain(|_, record| record.state >= SlotState::Fenced);
    if holders.keys().any(|node| !surveys.is_deposed(slot, node)) {
        holders.retain(|node, _| !surveys.is_deposed(slot, node));
    }
    let is_single = surveys.known.slots.rf() == 1;
    let owner =
        |node: &'a NodeId, record: &'a Record| if is_single { node } else { &record.replicas[0] };
    let Some((node, mut record)) = holders.pop_first() else {
        return Ok((Vec::new(), true));
    };
    let agreed = owner(node, record);
    for (other, theirs) in holders {
        if owner(other, theirs) != agreed {
            return Err(cannot_adopt(format!(
                "{node} reports that {agreed} owns slot {slot}, and {other} that {} does, under the same \
                 activation; correct the stores' records, and survey them again",
                owner(other, theirs)
            )));
        }
        if other == agreed {
            record = theirs;
        }
    }
    if is_single {
        return Ok((vec![node], true));
    }
    let (record, is_certain) = surveys.follow_elections(slot, record);
    Ok((record.replicas.iter().collect(), is_certain))
}

/// Whether the node for which an owner was fenced still waits for its activation. A fence needs a staged copy, so
/// a destination without one has lost its records, and may have served.
fn is_unswitched(fence: &Record, records: &Records<'_>, set: &[&NodeId], is_whole: bool) -> bool {
    match &fence.destination {
        Some((to, _)) => {
            set.contains(&to)
                || records
                    .get(to)
                    .is_some_and(|record| record.state == SlotState::Staged)
        }
        // Any other replica may be the new owner.
        None => is_whole && set.len() > 1,
    }
}

/// The newest complete copy, else an incomplete one, else the servers' choice, whose store may have rows that it
/// has no record of.
fn salvage<'a>(surveys: &Surveys<'a>, slot: Slot) -> Placed<'a> {
    let copies = surveys.by_slot[slot.index()]
        .iter()
        .filter(|(_, record)| record.state != SlotState::Absent);
    let best =
        copies.max_by_key(|(_, record)| (record.state > SlotState::Staged, record.activated()));
    let (node, loss) = match best {
        Some((node, record)) if record.state == SlotState::Staged => {
            (Some(*node), Loss::IncompleteCopy)
        }
        Some((node, _)) => (Some(*node), Loss::OlderCopy),
        None => {
            let mut known = surveys.known_set(slot).into_iter();
            (
                known.find(|node| surveys.by_node.contains_key(node)),
                Loss::Empty,
            )
        }
    };
    Placed {
        slot,
        set: node.into_iter().collect(),
        loss: Some(loss),
    }
}

/// Deals the unplaced slots out in turn. Nodes that have both slots and a weight are preferred.
fn spread_empty<'a>(surveys: &Surveys<'a>, placed: &mut [Placed<'a>]) {
    let mut ranks = BTreeMap::new();
    for (&node, survey) in &surveys.by_node {
        let weight = survey
            .weight
            .or_else(|| Some(surveys.known.registered(node)?.weight));
        ranks.insert(node, (weight != Some(Weight::ZERO), false));
    }
    for &node in placed.iter().flat_map(|placement| &placement.set) {
        ranks
            .entry(node)
            .and_modify(|(_, has_slots)| *has_slots = true);
    }
    let best = ranks.values().max().copied();
    ranks.retain(|_, rank| Some(*rank) == best);
    let unplaced = placed
        .iter_mut()
        .filter(|placement| placement.set.is_empty());
    for (placement, &node) in unplaced.zip(ranks.keys().cycle()) {
        placement.set.push(node);
    }
}
