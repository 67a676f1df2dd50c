//! Describes a recovery's result to the operator.

use std::collections::BTreeMap;

use annulus_ring::{NodeId, Slot, Weight};

use super::{
    slots::{Loss, Placed},
    survey::{SlotState, Surveys},
};
use crate::{
    model::{RingState, Spans},
    recovery::assess::{changed_members, changed_slots},
};

pub(super) fn losses(placed: &[Placed<'_>]) -> Vec<String> {
    let mut groups: BTreeMap<(Loss, &NodeId), Vec<Slot>> = BTreeMap::new();
    for placement in placed {
        if let Some(loss) = placement.loss {
            groups
                .entry((loss, placement.set[0]))
                .or_default()
                .push(placement.slot);
        }
    }
    let lines = groups.into_iter().map(|((loss, node), slots)| {
        let fate = match loss {
            Loss::Empty => {
                format!("start empty on {node}, unless it has their data without a record")
            }
            Loss::IncompleteCopy => format!("continue from an incomplete copy on {node}"),
            Loss::OlderCopy => format!("continue from a possibly outdated copy on {node}"),
        };
        format!("slots {} {fate}", Spans::of(slots).quote())
    });
    lines.collect()
}

pub(super) fn differences(
    surveys: &Surveys<'_>,
    placed: &[Placed<'_>],
    ring: &RingState,
) -> Vec<String> {
    let known = surveys.known;
    let mut lines = members(known, ring);
    let (replicas, owners) = changed_slots(Some(known), ring);
    if !ring.founded {
        lines.push("the map is empty, so the ring still needs its bootstrap".to_owned());
    } else if replicas + owners == 0 {
        lines.push("the ring keeps the same map".to_owned());
    }
    let is_short = |placement: &&Placed<'_>| placement.set.len() < usize::from(ring.slots.rf());
    let is_served_elsewhere = |placement: &&Placed<'_>| {
        let mut records = surveys.by_slot[placement.slot.index()].iter();
        records.any(|(node, record)| {
            record.state == SlotState::Serving && !placement.set.contains(node)
        })
    };
    for (count, what) in [
        (owners, "slot(s) have another owner"),
        (
            if ring.slots.rf() > 1 { replicas } else { 0 },
            "slot(s) have other replicas",
        ),
        (
            placed.iter().filter(is_short).count(),
            "slot(s) are under-replicated",
        ),
        (
            placed.iter().filter(is_served_elsewhere).count(),
            "slot(s) also serve on a former replica; check it for writes before you allow deletion",
        ),
        (
            ring.retained.iter().map(|copies| copies.kept.len()).sum(),
            "other slot copies are retained for a new grace period",
        ),
        (
            known.pins.len() - ring.pins.len(),
            "pin(s) no longer fit and are dropped",
        ),
    ] {
        lines.extend((count > 0).then(|| format!("{count} {what}")));
    }
    for (id, record) in known.open_changes() {
        let change = &record.change;
        let object = change
            .node()
            .map_or_else(|| change.about(), ToString::to_string);
        lines.push(format!(
            "change {id} ({} {object}) is dropped",
            change.kind()
        ));
    }
    lines
}

fn members(known: &RingState, ring: &RingState) -> Vec<String> {
    let mut lines = changed_members(known, ring);
    for node in known
        .members
        .keys()
        .filter(|node| !ring.members.contains_key(*node))
    {
        lines.push(match ring.registered(node) {
            Some(_) => format!("{node} has no slots and leaves the ring, but stays declared"),
            None => format!("{node} is absent and is removed"),
        });
    }
    for (node, (slots, _)) in ring.shares() {
        let member = &ring.members[&node];
        let (address, zone, weight) = (&member.endpoint, &member.zone, member.weight);
        match known.members.get(&node).map(|old| &old.endpoint) {
            None => lines.push(format!(
                "{node} is added as {} with {slots} slot(s), at {address} in zone {zone} with weight {weight}",
                member.state
            )),
            Some(old) if old != address => lines.push(format!("{node} was at {old} and is now at {address}")),
            Some(_) => {}
        }
        if slots > 0 && weight == Weight::ZERO {
            lines.push(format!(
                "{node} has weight 0, so its {slots} slot(s) move when the ring is resumed"
            ));
        }
    }
    lines
}
