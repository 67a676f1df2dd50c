//! Moves that affect data nodes and their reports.

use annulus_membership::{Birth, HandshakeAction, Hello, handshake, steps::REPLAN_AFTER_MS};
use annulus_ring::{Endpoint, Incarnation, NodeId, Weight, Zone};
use fastrand::Rng;

use super::{ROUNDS_UNTIL_DOWN, any_name, any_node, transition};
use crate::{
    coverage::Failure,
    suite::{MAX_IN_FLIGHT, World},
    verb::{Verb, Words, one_of, plain},
};

/// The most nodes that may be stopped at once.
const MAX_DEAD: usize = 3;

pub const VERBS: &[Verb] = &[
    // A node adopts the newest epoch and follows its directive, and its report arrives at once.
    Verb {
        name: "acts",
        weight: 24,
        draw: any_name,
        act: |world, words| {
            if let Some(id) = words.node(0) {
                world.acts_and_reports(&id);
            }
        },
    },
    Verb {
        name: "everybody",
        weight: 16,
        draw: plain,
        act: |world, _| world.all_nodes_act(),
    },
    // A node adopts the newest epoch and follows its directive, but its report stays in flight.
    Verb {
        name: "says",
        weight: 24,
        draw: |world, rng| any_name(world, rng).filter(|_| world.mail.len() < MAX_IN_FLIGHT),
        act: |world, words| {
            let letter = words.node(0).and_then(|id| world.node_acts(&id));
            world.mail.extend(letter);
        },
    },
    // `delivers REPORT`: delivers any report in flight, so reports arrive late and out of order.
    Verb {
        name: "delivers",
        weight: 16,
        draw: any_in_flight_report,
        act: |world, words| {
            if let Some(at) = letter(world, words) {
                let letter = world.mail.remove(at);
                world.failure(Failure::LateReport);
                world.deliver(letter);
            }
        },
    },
    Verb {
        name: "repeats",
        weight: 10,
        draw: any_in_flight_report,
        act: |world, words| {
            if let Some(at) = letter(world, words) {
                let letter = world.mail[at].clone();
                world.failure(Failure::RepeatedReport);
                world.deliver(letter);
            }
        },
    },
    Verb {
        name: "loses",
        weight: 10,
        draw: any_in_flight_report,
        act: |world, words| {
            if let Some(at) = letter(world, words) {
                world.mail.remove(at);
                world.failure(Failure::LostReport);
            }
        },
    },
    // An owner stores writes that it has not replicated yet.
    Verb {
        name: "writes",
        weight: 10,
        draw: any_name,
        act: |world, words| {
            let node = words.node(0).and_then(|id| world.nodes.get_mut(&id));
            if let Some(node) = node.filter(|node| node.runs) {
                node.write();
            }
        },
    },
    // The next copy to this node drops a record.
    Verb {
        name: "drops",
        weight: 4,
        draw: any_name,
        act: |world, words| {
            let node = words.node(0).and_then(|id| world.nodes.get_mut(&id));
            if let Some(node) = node {
                node.drops_a_record = true;
            }
        },
    },
    // From now on, the nodes copy each slot in two pages.
    Verb {
        name: "pages",
        weight: 0,
        draw: plain,
        act: |world, _| {
            for node in world.nodes.values_mut() {
                node.copies_in_pages = true;
            }
        },
    },
    // The node's live replicas lose a record. Only scripts do this, because the state machine cannot
    // refuse a second loss of data as it refuses a second rebuild.
    Verb {
        name: "damages",
        weight: 0,
        draw: any_name,
        act: |world, words| {
            let node = words.node(0).and_then(|id| world.nodes.get_mut(&id));
            if let Some(node) = node {
                node.damage();
            }
        },
    },
    Verb {
        name: "dies",
        weight: 20,
        draw: |world, rng| {
            let dead = world.nodes.values().filter(|node| !node.runs).count();
            (dead < MAX_DEAD).then(|| victim(world, rng))?
        },
        act: dies,
    },
    // A joining node dies, and stays down until the transition restarts without it.
    Verb {
        name: "outlasts",
        weight: 9,
        draw: |world, rng| {
            let joining: Vec<&NodeId> = transition(world)?.1.joining.iter().collect();
            one_of(&joining, rng).map(ToString::to_string)
        },
        act: |world, words| {
            dies(world, words);
            for _ in 0..ROUNDS_UNTIL_DOWN {
                world.now_ms += 1_000;
                world.all_nodes_act();
            }
            world.leader_acts();
            world.now_ms += REPLAN_AFTER_MS;
            world.all_nodes_act();
            world.leader_acts();
        },
    },
    Verb {
        name: "returns",
        weight: 80,
        draw: |world, rng| {
            let dead: Vec<&NodeId> = world
                .nodes
                .iter()
                .filter(|(_, node)| !node.runs)
                .map(|(id, _)| id)
                .collect();
            one_of(&dead, rng).map(ToString::to_string)
        },
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let Some(node) = world.nodes.get_mut(&id) else {
                return;
            };
            if !node.runs {
                node.runs = true;
                world.failure(Failure::Returns);
                world.link(&id);
            }
        },
    },
    Verb {
        name: "link",
        weight: 12,
        draw: |world, rng| {
            let apart: Vec<&NodeId> = world
                .nodes
                .iter()
                .filter(|(_, node)| node.runs && !node.linked)
                .map(|(id, _)| id)
                .collect();
            match one_of(&apart, rng) {
                Some(id) => Some(id.to_string()),
                None => any_name(world, rng),
            }
        },
        act: |world, words| {
            if let Some(id) = words.node(0) {
                world.link(&id);
            }
        },
    },
    Verb {
        name: "unlink",
        weight: 8,
        draw: any_name,
        act: |world, words| {
            let node = words.node(0).and_then(|id| world.nodes.get_mut(&id));
            if let Some(node) = node.filter(|node| node.linked) {
                node.linked = false;
                let id = node.id().clone();
                world.reports.unlink(&id);
                world.failure(Failure::LinkLost);
            }
        },
    },
    // The node's disk is wiped, so its agent creates a new data-directory ID.
    Verb {
        name: "empties",
        weight: 6,
        draw: any_name,
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let birth = Birth(world.fresh_id());
            let living = living(world, &id);
            if let Some(node) = world.nodes.get_mut(&id) {
                node.empty_disk(birth, living);
                world.reports.unlink(&id);
                world.failure(Failure::DiskEmptied);
                world.link(&id);
            }
        },
    },
    // A node whose incarnation has ended restarts with an empty directory.
    Verb {
        name: "renews",
        weight: 60,
        draw: |world, rng| {
            let ring = world.ring_state()?;
            let is_over = |(id, node): &(&NodeId, &crate::node::Node)| {
                node.runs && !node.linked && ring.registered(id).is_none()
            };
            let over: Vec<_> = world.nodes.iter().filter(is_over).collect();
            one_of(&over, rng).map(|(id, _)| id.to_string())
        },
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let birth = Birth(world.fresh_id());
            if living(world, &id).is_some() {
                return;
            }
            if let Some(node) = world.nodes.get_mut(&id) {
                node.aside = None;
                node.reset_directory(birth);
                world.reports.unlink(&id);
                world.link(&id);
            }
        },
    },
    // The node's old directory is restored.
    Verb {
        name: "restores",
        weight: 10,
        draw: |world, rng| {
            let aside: Vec<&NodeId> = world
                .nodes
                .iter()
                .filter(|(_, node)| node.aside.is_some())
                .map(|(id, _)| id)
                .collect();
            one_of(&aside, rng).map(ToString::to_string)
        },
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            if let Some(node) = world.nodes.get_mut(&id) {
                node.restore();
                world.reports.unlink(&id);
                world.link(&id);
            }
        },
    },
    // A second process with a copy of the directory attempts a handshake from another address.
    Verb {
        name: "doubles",
        weight: 8,
        draw: any_name,
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let Some(node) = world.nodes.get(&id) else {
                return;
            };
            let mut hello = node.hello();
            hello.registration.endpoint = Endpoint::new(format!("{id}-b:1")).unwrap();
            world.failure(Failure::SecondProcess);
            sends_handshake(world, &hello);
        },
    },
    // `listens NODE HOST`: the agent restarts at another address.
    Verb {
        name: "listens",
        weight: 4,
        draw: |world, rng| {
            let (node, other) = (any_node(world, rng)?, any_node(world, rng)?);
            let host = [format!("{node}-c"), other.to_string()];
            Some(format!("{node} {}", host[rng.usize(..2)]))
        },
        act: |world, words| {
            let (Some(id), Some(host)) = (words.node(0), words.get(1)) else {
                return;
            };
            let Ok(endpoint) = Endpoint::new(format!("{host}:1")) else {
                return;
            };
            if let Some(node) = world.nodes.get_mut(&id) {
                node.registration.endpoint = endpoint;
                node.linked = false;
                node.forget();
                world.reports.unlink(&id);
                world.link(&id);
            }
        },
    },
    // `mistaken NODE zone|weight|foreign|life`: an agent starts with a wrong setting or identity.
    Verb {
        name: "mistaken",
        weight: 4,
        draw: |world, rng| {
            let what = ["zone", "weight", "foreign", "life"][rng.usize(..4)];
            Some(format!("{} {what}", any_name(world, rng)?))
        },
        act: mistaken,
    },
];

/// The data-directory ID and incarnation that are registered for the node.
pub fn living(world: &World, id: &NodeId) -> Option<(Birth, Incarnation)> {
    let registered = world.ring_state()?.registered(id)?;
    Some((registered.birth, registered.incarnation))
}

fn any_in_flight_report(world: &World, rng: &mut Rng) -> Option<String> {
    let count = world.mail.len();
    (count > 0).then(|| rng.usize(..count).to_string())
}

fn letter(world: &World, words: Words<'_>) -> Option<usize> {
    let at = usize::try_from(words.number(0)?).ok()?;
    (!world.mail.is_empty()).then(|| at % world.mail.len())
}

/// Picks a node by its role in the transition, so that every role is killed often enough.
pub fn victim(world: &World, rng: &mut Rng) -> Option<String> {
    let Some((ring, running)) = transition(world) else {
        return any_name(world, rng);
    };
    let part = rng.u8(..4);
    let slots: Vec<_> = running.target.keys().collect();
    let sets = ring.sets(**one_of(&slots, rng)?);
    let handle = match part {
        0 => sets.gainers().next(),
        1 => sets.old.first().copied(),
        2 => sets.losers().next(),
        _ => {
            let apart = |id: &&NodeId| parts(world, id) == [Failure::BystanderDies];
            let apart: Vec<&NodeId> = world.nodes.keys().filter(apart).collect();
            return one_of(&apart, rng).map(ToString::to_string);
        }
    };
    Some(ring.by_handle(handle?)?.node_id.to_string())
}

pub fn dies(world: &mut World, words: Words<'_>) {
    let Some(id) = words.node(0) else { return };
    let Some(node) = world.nodes.get_mut(&id).filter(|node| node.runs) else {
        return;
    };
    node.runs = false;
    node.linked = false;
    node.forget();
    world.reports.unlink(&id);
    for failure in parts(world, &id) {
        world.failure(failure);
    }
}

/// The failure kinds that the node's death counts as, given its roles in the running transition.
fn parts(world: &World, id: &NodeId) -> Vec<Failure> {
    let mut parts = Vec::new();
    if let Some((ring, running)) = transition(world)
        && let Some(me) = ring.members.get(id).map(|member| member.handle)
    {
        let sets = || running.target.keys().map(|slot| ring.sets(*slot));
        if sets().any(|sets| sets.gainers().any(|gainer| gainer == me)) {
            parts.push(Failure::GainerDies);
        }
        let is_source = |sets: annulus_ring::RangeSets<'_>| {
            sets.old.first() == Some(&me) && sets.gainers().next().is_some()
        };
        if sets().any(is_source) {
            parts.push(Failure::SourceDies);
        }
        if sets().any(|sets| sets.losers().any(|loser| loser == me)) {
            parts.push(Failure::LoserDies);
        }
    }
    if parts.is_empty() {
        parts.push(Failure::BystanderDies);
    }
    parts
}

/// Checks a handshake without opening a control stream.
fn sends_handshake(world: &mut World, hello: &Hello) {
    let Some(ring) = world.ring_state() else {
        return;
    };
    match handshake(ring, hello) {
        HandshakeAction::Refuse(rejection) => {
            world.refuse(&rejection);
        }
        HandshakeAction::Propose(command) => {
            world.request(command);
        }
        HandshakeAction::Welcome { .. } => {}
    }
}

fn mistaken(world: &mut World, words: Words<'_>) {
    let Some(node) = words.node(0).and_then(|id| world.nodes.get(&id)) else {
        return;
    };
    let mut hello = node.hello();
    let registration = &mut hello.registration;
    match words.get(1) {
        Some("zone") => registration.zone = Zone::new("z9").unwrap(),
        Some("weight") => registration.weight = Weight::new(registration.weight.get() + 1).unwrap(),
        Some("life") => hello.incarnation = Incarnation(hello.incarnation.0 + 7),
        _ => {
            registration.birth = Birth(world.fresh_id());
            registration.node = NodeId::new("stranger").unwrap();
            hello.empty = false;
        }
    }
    sends_handshake(world, &hello);
}
