//! Builds the recovered state: the servers' settings, with the stores' members and map.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Generation, List, MemberState, NodeId, Slot, Weight};

use super::{
    cannot_adopt,
    slots::Placed,
    survey::{SlotState, Surveys},
};
use crate::{
    model::{
        Birth, ChangePhase, DEFAULT_WEIGHT, Members, Pins, Registered, Registration, Rejection,
        RingState, Spans, State,
        external::{External, MAX_MOVE_SLOTS, Move, MoveId, Origin, Task, Token},
    },
    recovery::assess::{WIDE_MARGIN, advance_counters, continue_from},
    rules::fold::new_members,
};

/// The copies that each node has outside its replica sets.
type Leftovers<'a> = BTreeMap<&'a NodeId, Vec<Slot>>;

pub(super) fn ring(
    state: &State,
    surveys: &Surveys<'_>,
    placed: &[Placed<'_>],
    generation: Generation,
) -> Result<RingState, Rejection> {
    let known = surveys.known;
    let mut ring = known.clone();
    ring.incarnation_floor = ring.highest_incarnation();
    advance_counters(&mut ring, WIDE_MARGIN)?;
    ring.generation = generation;
    continue_from(&mut ring, (known.generation, known.epoch));
    drop_work(&mut ring);
    if state.rules().records_activations {
        ring.external.surveyed = surveyed_activations(surveys, placed);
    }
    register(&mut ring, surveys)?;

    let leftovers = leftovers(surveys, placed);
    admit(&mut ring, surveys, placed, &leftovers);
    ring.founded = !placed.is_empty();
    for Placed { slot, set, .. } in placed {
        let handles: List = set.iter().filter_map(|node| ring.handle(node)).collect();
        ring.slots.set(*slot, &handles);
        if let Some(deposed) = ring.external.deposed.get_mut(slot) {
            deposed.retain(|former| former.node != *set[0]);
        }
        ring.reigns[slot.index()] = ring.epoch;
        ring.last_changes[slot.index()] = ring.epoch;
    }
    ring.pins = valid_pins(&ring);
    if ring.founded {
        ring.realign_later();
    }

    let origin = |node: &NodeId| match surveys.unactivated.contains(node) {
        true => Origin::Bootstrap,
        false => Origin::Recovery,
    };
    ring.activate_members(origin, state.wall_ms);
    for (node, slots) in leftovers {
        for slots in slots.chunks(MAX_MOVE_SLOTS) {
            let deletion = Move {
                source: Some(node.clone()),
                ..Move::new(Origin::Recovery, Task::Delete, slots.to_vec())
            };
            let id = ring.add_move(deletion, state.wall_ms);
            ring.retain_source(id, state.ring_time_ms);
        }
    }
    Ok(ring)
}

/// The lost history may have completed or aborted any of it.
fn drop_work(ring: &mut RingState) {
    for record in ring
        .changes
        .values_mut()
        .filter(|record| !record.phase.ended())
    {
        (record.phase, record.undo) = (ChangePhase::Aborted, None);
    }
    (ring.transition, ring.chain) = (None, None);
    ring.retained.clear();
    ring.maintenance.clear();
    ring.external = External {
        last_move: MoveId(ring.external.last_move.0 + WIDE_MARGIN),
        counter: ring.external.counter,
        move_limit: ring.external.move_limit,
        deposed: std::mem::take(&mut ring.external.deposed),
        ..External::default()
    };
}

/// Groups the slots by the oldest activation of their current replicas.
fn surveyed_activations(surveys: &Surveys<'_>, placed: &[Placed<'_>]) -> Vec<(Token, Spans)> {
    let mut groups = BTreeMap::<Token, Vec<Slot>>::new();
    for Placed { slot, set, .. } in placed {
        let records = &surveys.by_slot[slot.index()];
        let oldest = set
            .iter()
            .filter_map(|node| records.get(node))
            .filter(|record| record.state >= SlotState::Fenced)
            .filter_map(|record| record.activation)
            .min();
        if let Some(token) = oldest {
            groups.entry(token).or_default().push(*slot);
        }
    }
    groups
        .into_iter()
        .map(|(token, slots)| (token, Spans::of(slots)))
        .collect()
}

/// Declares the surveyed nodes. Forgets the absent ones, and those whose address has passed to another node.
fn register(ring: &mut RingState, surveys: &Surveys<'_>) -> Result<(), Rejection> {
    let addresses: BTreeSet<_> = surveys
        .by_node
        .values()
        .map(|survey| &survey.address)
        .collect();
    ring.roster.retain(|node, entry| {
        let is_taken = entry
            .registered
            .as_ref()
            .is_some_and(|registration| addresses.contains(&registration.endpoint));
        surveys.by_node.contains_key(node) || !(is_taken || surveys.absent.contains(node))
    });
    for (&node, survey) in &surveys.by_node {
        if let Some(known) = ring
            .roster
            .get_mut(node)
            .and_then(|entry| entry.registered.as_mut())
        {
            known.endpoint = survey.address.clone();
            known.zone = survey.zone.as_ref().unwrap_or(&known.zone).clone();
            known.weight = survey.weight.unwrap_or(known.weight);
            continue;
        }
        let unknown = || {
            cannot_adopt(format!(
                "the servers do not know {node}, so its survey must state its zone"
            ))
        };
        let incarnation = ring.incarnation_floor.next();
        let registration = Registration {
            node: node.clone(),
            birth: Birth(incarnation.0.into()),
            endpoint: survey.address.clone(),
            zone: survey.zone.clone().ok_or_else(unknown)?,
            weight: survey
                .weight
                .unwrap_or(Weight::new(DEFAULT_WEIGHT).expect("in range")),
        };
        ring.register(node, &Registered::new(&registration, incarnation));
    }
    Ok(())
}

fn leftovers<'a>(surveys: &Surveys<'a>, placed: &[Placed<'a>]) -> Leftovers<'a> {
    let mut leftovers = Leftovers::new();
    for Placed { slot, set, .. } in placed {
        for (&node, record) in &surveys.by_slot[slot.index()] {
            if record.state != SlotState::Absent && !set.contains(&node) {
                leftovers.entry(node).or_default().push(*slot);
            }
        }
    }
    leftovers
}

/// A node without slots has usually been drained, so it stays a member only until its copies are deleted.
fn admit(
    ring: &mut RingState,
    surveys: &Surveys<'_>,
    placed: &[Placed<'_>],
    leftovers: &Leftovers<'_>,
) {
    let holders: BTreeSet<&NodeId> = placed
        .iter()
        .flat_map(|placement| &placement.set)
        .copied()
        .collect();
    let (mut active, mut draining) = (BTreeSet::new(), BTreeSet::new());
    for (&node, survey) in &surveys.by_node {
        let is_idle = surveys.known.members.get(node).is_some_and(|member| {
            member.state == MemberState::Active
                && survey.weight.unwrap_or(member.weight) == Weight::ZERO
        });
        if holders.contains(node) || is_idle || surveys.unactivated.contains(node) {
            active.insert(node.clone());
        } else if leftovers.contains_key(node) {
            draining.insert(node.clone());
        }
    }
    ring.members = Members::default();
    for (nodes, state) in [
        (active, MemberState::Active),
        (draining, MemberState::Draining),
    ] {
        let members = new_members(ring, &nodes, state);
        ring.members.extend(members);
    }
}

/// The pins that the recovered map satisfies. The lost history must have removed the others.
fn valid_pins(ring: &RingState) -> Pins {
    let mut pins = Pins::default();
    for (slot, node, kind) in ring.pins.iter() {
        if let Some(member) = ring.members.get(node)
            && member.weight != Weight::ZERO
            && ring.slots.list(slot).contains(&member.handle)
        {
            pins.add(node, &Spans::of([slot]), kind);
        }
    }
    let active = ring
        .members
        .values()
        .filter(|member| member.state == MemberState::Active);
    let holders =
        active.map(|member| (member.node_id.clone(), (member.zone.clone(), member.weight)));
    match pins.check(ring.slots.bits(), ring.slots.rf(), &holders.collect()) {
        Ok(()) => pins,
        Err(_) => Pins::default(),
    }
}
