//! External rings that take their map from the stores: by an import, or by the surveys of a recovery.

mod import;
mod surveys;

use annulus_membership::{
    Effect, Entry, Rejection, RingCommand, RingConfig, RingState, Spans,
    external::ExternalCommand,
    founders,
    plan::import::{Row, SlotMap},
};
use annulus_ring::{Endpoint, FeatureLevel, NodeId, Slot, Weight};

use crate::{support, world};

#[derive(Clone)]
struct NoAgents;

impl world::Suite for NoAgents {
    type Nodes = ();

    fn after_entry(world: &mut World, _: &Entry, effect: &Effect) {
        if let Some(ring) = &effect.published {
            world.state.snapshot(ring).unwrap().check().unwrap();
        }
    }
}

type World = world::World<NoAgents>;

/// One node per letter.
fn nodes(letters: &str) -> Vec<NodeId> {
    letters
        .chars()
        .map(|letter| letter.to_string().parse().unwrap())
        .collect()
}

fn address(node: &NodeId) -> Endpoint {
    format!("{node}:1").parse().unwrap()
}

/// A ring of 16 slots. Of its declared nodes, d shares the zone of a, and w has weight 0.
fn declared(rf: u8) -> World {
    let mut world = World::cluster(NoAgents, FeatureLevel::NEWEST);
    let config = RingConfig {
        external: true,
        soak_ms: 0,
        ..support::World::config(4, rf)
    };
    world
        .propose(RingCommand::Create {
            config,
            accept: true,
        })
        .unwrap();
    for (node, zone) in nodes("abcdw")
        .into_iter()
        .zip(["z1", "z2", "z3"].iter().cycle())
    {
        let declare = ExternalCommand::Declare {
            address: address(&node),
            zone: zone.parse().unwrap(),
            weight: Weight::new(if node.as_str() == "w" { 0 } else { 100 }).unwrap(),
            node,
        };
        world.propose(RingCommand::External(declare)).unwrap();
    }
    world
}

/// Imports rows such as `0-7=ab 8-15=bc`, with w as a further member. Returns the notes.
fn import(world: &mut World, rows: &str, used_slots: u32) -> Result<Vec<String>, Rejection> {
    let rows = (1..).zip(rows.split_whitespace()).map(|(line, row)| {
        let parts: Vec<_> = row.split(['-', '=']).collect();
        let slot = |at: usize| Slot(parts[at].parse().unwrap());
        Row {
            slots: Spans(vec![(slot(0), slot(1))]),
            nodes: nodes(parts[2]),
            line,
        }
    });
    let map = SlotMap {
        rows: rows.collect(),
        used_slots,
    };
    let members: Vec<_> = map
        .nodes(ring(world))?
        .into_iter()
        .chain(nodes("w"))
        .collect();
    let founders = founders(&world.state, &world.ring, &members, &world.reports, 0)?;
    let (command, notes) = map.bootstrap(ring(world), founders, false)?;
    world.propose(command).map(|()| notes)
}

fn ring(world: &World) -> &RingState {
    &world.state.rings[&world.ring]
}

fn replicas(world: &World, slot: u32) -> String {
    let ring = ring(world);
    let set = ring.slots.list(Slot(slot)).iter();
    set.map(|handle| ring.by_handle(*handle).unwrap().node_id.as_str())
        .collect()
}

fn owners(world: &World) -> String {
    (0..16)
        .map(|slot| replicas(world, slot).remove(0))
        .collect()
}
