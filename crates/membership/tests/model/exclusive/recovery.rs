//! The loss of all servers, and the ring's recovery from an old backup and the nodes' views.

use annulus_membership::{
    Entry, Hello, Outcome, RingCommand, RingState, State,
    recovery::{HeldView, NodeState, ViewId, assess, newest},
};
use annulus_ring::{SessionId, Slot};

use super::{node::Node, suite::World};
use crate::world::apply_to;

fn report(node: &Node) -> NodeState {
    let disk = &node.sidecar.disk;
    let view_id = |view: &RingState| ViewId {
        generation: view.generation,
        epoch: view.epoch,
        checksum: Some(view.checksum),
    };
    NodeState {
        hello: Hello {
            registration: node.registration.clone(),
            incarnation: disk.incarnation,
            empty: true,
        },
        view_id: disk.view.as_deref().map(view_id).unwrap_or_default(),
        published: None,
        last_batch: disk.horizon,
        last_session: SessionId(0),
    }
}

fn held_view(world: &World, ring: &RingState) -> HeldView {
    let mut state: State = world.state.clone();
    *state.rings.get_mut(&world.ring).unwrap() = ring.clone();
    HeldView {
        snapshot: state.snapshot(&world.ring).unwrap(),
        reigns: ring.reigns.clone(),
        last_changes: ring.last_changes.clone(),
        begun_empty: ring.begun_empty.clone(),
        manifest: ring.manifest(),
        services: ring.services(),
    }
}

/// Epochs that no node has are lost. The operator waits for every member, so this does nothing if one cannot report.
pub fn restore(world: &mut World) {
    let mut restored = world.backup.clone().restored(world.now_ms);
    let reports: Vec<_> = world.nodes.iter().map(report).collect();
    let view = newest(&restored, &world.ring, &reports).map(|source| {
        let node = &world.nodes[world.index(&source.hello.registration.node)];
        held_view(world, node.sidecar.disk.view.as_ref().unwrap())
    });
    let assessment = assess(&restored, &world.ring, &reports, view.as_ref()).unwrap();
    let Ok(commands) = assessment.adopt(&[], world.now_ms) else {
        return;
    };
    let lost = world.ring().clone();
    for command in commands {
        let entry = Entry {
            wall_ms: world.now_ms,
            request_id: None,
            command: world.on_ring(command),
        };
        let outcome = apply_to(&mut restored, &entry).outcome;
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }
    world.prepare(|state| state.clone_from(&restored));
    world.published = Some(world.ring().clone().into());
    world.change_leader();
    world.nodes.iter_mut().for_each(|node| node.stream = None);
    world.history.before_transition = None;
    let owner = |ring: &RingState, slot: Slot| {
        let member = ring.by_handle(ring.slots.list(slot)[0]);
        member.unwrap().node_id.clone()
    };
    for slot in lost.slots.slots() {
        // The slot returns to an owner whose restart seemed harmless.
        let node = &world.nodes[world.index(&owner(world.ring(), slot))];
        if node.id() != owner(&lost, slot) && !node.predecessors.is_empty() {
            world.history.at_risk.insert(slot);
        }
    }
    world.note("recovery", &lost.epoch);
    if !lost.batches.is_empty() {
        world.count("recovery in a batch");
    }
    world.propose(RingCommand::Pause { reason: None }).unwrap();
    world.propose(RingCommand::Hold { reason: None }).unwrap();
}
