//! The tables of moves. To model a new command or failure, add a verb to one of them.

mod agents;
mod balance;
mod changes;
mod clients;
mod forged;
pub mod forgeries;
mod layouts;
mod leaders;
mod limits;
mod operators;
mod outage;
mod recovery;
mod repartition;
mod restarts;
mod setup;

pub use changes::quotes;
pub use outage::served_keys;

use annulus_membership::{RingState, TransitionState};
use annulus_ring::{MemberState, NodeId};
use fastrand::Rng;

use super::{
    suite::World,
    verb::{Verb, one_of},
};

pub const TABLES: &[&[Verb]] = &[
    setup::VERBS,
    operators::VERBS,
    changes::VERBS,
    layouts::VERBS,
    agents::VERBS,
    clients::VERBS,
    leaders::VERBS,
    forged::VERBS,
    limits::VERBS,
    recovery::VERBS,
    repartition::VERBS,
    restarts::VERBS,
    balance::VERBS,
    outage::VERBS,
];

/// The number of rounds without heartbeats after which dead nodes are marked down.
const ROUNDS_UNTIL_DOWN: u32 = 12;

/// A random node that has an agent.
fn any_node(world: &World, rng: &mut Rng) -> Option<NodeId> {
    let count = world.nodes.len();
    let at = (count > 0).then(|| rng.usize(..count))?;
    world.nodes.keys().nth(at).cloned()
}

/// The name of a random node that has an agent.
fn any_name(world: &World, rng: &mut Rng) -> Option<String> {
    any_node(world, rng).map(|id| id.to_string())
}

/// A random member, in `state` if one is given.
fn member(world: &World, rng: &mut Rng, state: Option<MemberState>) -> Option<NodeId> {
    let ring = world.ring_state()?;
    let members = ring.members.values();
    let fitting: Vec<&NodeId> = members
        .filter(|member| state.is_none_or(|state| member.state == state))
        .map(|member| &member.node_id)
        .collect();
    one_of(&fitting, rng).map(|id| (*id).clone())
}

/// A random node that is registered but is not a member.
fn newcomer(world: &World, rng: &mut Rng) -> Option<NodeId> {
    let ring = world.ring_state()?;
    let outside = |id: &&NodeId| !ring.members.contains_key(*id) && ring.registered(id).is_some();
    let outside: Vec<&NodeId> = world.nodes.keys().filter(outside).collect();
    one_of(&outside, rng).map(|id| (*id).clone())
}

fn transition(world: &World) -> Option<(&RingState, &TransitionState)> {
    let ring = world.ring_state()?;
    Some((ring, ring.transition.as_ref()?))
}
