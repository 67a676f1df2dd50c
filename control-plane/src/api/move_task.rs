//! Encodes the tasks of an external ring for movers.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{
    RingState, State,
    external::{ClaimKey, Origin, Token},
};
use annulus_proto::v1::{
    self,
    move_task::{Group, Member},
};
use annulus_ring::{Generation, NodeId, RingName, Slot};

pub(super) fn token(token: Token) -> v1::MoveToken {
    v1::MoveToken {
        generation: token.generation.0,
        counter: token.counter,
    }
}

pub(super) fn token_of(message: v1::MoveToken) -> Token {
    Token {
        generation: Generation(message.generation),
        counter: message.counter,
    }
}

/// The task that the call with `key` has claimed, while that claim lasts.
pub(super) fn claimed(
    state: &State,
    name: &RingName,
    ring: &RingState,
    key: ClaimKey,
) -> Option<v1::MoveTask> {
    let (id, slot_move) = ring.external.claimed(|claim| claim.key == key)?;
    let claim = slot_move.claim.as_ref()?;
    let groups = ring.slot_groups(slot_move);
    let replicas = groups
        .iter()
        .flat_map(|group| group.old.iter().chain(&group.new));
    let nodes: BTreeSet<&NodeId> = replicas
        .chain(&slot_move.source)
        .chain(&slot_move.target)
        .collect();
    let numbers = |slots: &[Slot]| slots.iter().map(|slot| slot.0).collect::<Vec<_>>();
    let names = |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
    let groups = groups.iter().map(|group| Group {
        slots: numbers(&group.slots),
        old: names(&group.old),
        new: names(&group.new),
    });
    Some(v1::MoveTask {
        task: slot_move.task.as_str().to_owned(),
        origin: slot_move.origin.as_str().to_owned(),
        r#move: id.0,
        token: Some(token(claim.token)),
        source: slot_move.source.as_ref().map(|node| member(ring, node)),
        target: slot_move.target.as_ref().map(|node| member(ring, node)),
        slots: numbers(&slot_move.slots),
        groups: groups.collect(),
        members: nodes.into_iter().map(|node| member(ring, node)).collect(),
        cursor: slot_move.cursor.clone(),
        lease_ms: claim.lease_ms,
        ..ring_fields(state, name, ring)
    })
}

/// The survey of an external ring in recovery. The mover sets its target.
pub(super) fn survey(state: &State, name: &RingName, ring: &RingState) -> Option<v1::MoveTask> {
    let survey_token = ring
        .survey_token()
        .filter(|_| ring.capabilities().has_movers)?;
    let nodes = ring
        .roster
        .keys()
        .filter(|node| ring.registered(node).is_some());
    Some(v1::MoveTask {
        task: "survey".to_owned(),
        origin: Origin::Recovery.as_str().to_owned(),
        token: Some(token(survey_token)),
        slots: (0..1_u32 << ring.config.slot_bits).collect(),
        members: nodes.map(|node| member(ring, node)).collect(),
        ..ring_fields(state, name, ring)
    })
}

/// What the stores should record. A member that awaits its first activation may still record anything.
pub(super) fn audit(state: &State, name: &RingName, ring: &RingState) -> v1::AuditStoresResponse {
    let moves = ring.external.moves.values();
    let unactivated = unactivated(ring);
    let nodes = ring
        .members
        .keys()
        .filter(|node| !unactivated.contains(node) && !ring.is_force_removed(node));
    let names: BTreeMap<_, _> = ring
        .members
        .iter()
        .map(|(node, member)| (member.handle, node))
        .collect();
    let mut sets: BTreeMap<_, Vec<u32>> = BTreeMap::new();
    for slot in ring.slots.slots() {
        sets.entry(ring.slots.list(slot)).or_default().push(slot.0);
    }
    let groups = sets.into_iter().map(|(set, slots)| Group {
        slots,
        old: Vec::new(),
        new: set
            .iter()
            .filter_map(|handle| names.get(handle))
            .map(ToString::to_string)
            .collect(),
    });
    let map = v1::MoveTask {
        task: "survey".to_owned(),
        origin: Origin::Transition.as_str().to_owned(),
        token: Some(token(Token {
            generation: ring.generation,
            counter: ring.external.counter,
        })),
        slots: ring.slots.slots().map(|slot| slot.0).collect(),
        groups: groups.collect(),
        members: nodes.map(|node| member(ring, node)).collect(),
        ..ring_fields(state, name, ring)
    };
    let fenced = moves.filter(|slot_move| slot_move.fenced_since_ms.is_some());
    v1::AuditStoresResponse {
        map: Some(map),
        declared: ring
            .roster
            .keys()
            .filter(|node| !ring.members.contains_key(*node) && ring.registered(node).is_some())
            .map(|node| member(ring, node))
            .collect(),
        fenced_slots: fenced
            .flat_map(|slot_move| &slot_move.slots)
            .map(|slot| slot.0)
            .collect(),
    }
}

fn ring_fields(state: &State, name: &RingName, ring: &RingState) -> v1::MoveTask {
    let config = &ring.config;
    v1::MoveTask {
        cluster: state
            .cluster_id
            .map(|id| id.to_string())
            .unwrap_or_default(),
        ring: name.to_string(),
        epoch: ring.epoch.0,
        slot_bits: config.slot_bits.into(),
        hash: config.hash.to_string(),
        seed: config.seed,
        hash_tags: config.hash_tags,
        rf: config.replication.rf.into(),
        ..v1::MoveTask::default()
    }
}

fn member(ring: &RingState, node: &NodeId) -> Member {
    let declared = ring.registered(node);
    Member {
        node: node.to_string(),
        address: declared
            .map(|registration| registration.endpoint.to_string())
            .unwrap_or_default(),
        zone: declared
            .map(|registration| registration.zone.to_string())
            .unwrap_or_default(),
        dead: ring.is_force_removed(node),
    }
}

/// The members whose first activation is not done.
pub(super) fn unactivated(ring: &RingState) -> BTreeSet<&NodeId> {
    let moves = ring.external.moves.values();
    let first = moves.filter(|slot_move| slot_move.is_first_activation());
    first.flat_map(|slot_move| &slot_move.target).collect()
}
