//! Repairs open before other moves, and those that cannot advance hold up nothing.

use annulus_membership::{RingConfig, RingState, external::Task};
use annulus_ring::{Availability, Handle, NodeId, Slot};
use annulus_test_support::external::Failure;

use super::{
    operator::{join, remove},
    suite::{World, config, id},
};

/// The live replicas of a slot whose goal replaces one that is down or missing.
fn repair_rank(ring: &RingState, slot: Slot, goal: &[Handle]) -> Option<usize> {
    let is_up =
        |handle: &&Handle| ring.by_handle(**handle).unwrap().availability == Availability::Up;
    let set = ring.slots.list(slot);
    let mut leaving = set.iter().filter(|handle| !goal.contains(handle));
    let is_repair = set.len() < goal.len() || leaving.any(|handle| !is_up(&handle));
    is_repair.then(|| set.iter().filter(is_up).count())
}

/// Whether nothing could hold up the slot's next move, whichever member of `goal` it brings in.
fn can_start(ring: &RingState, slot: Slot, goal: &[Handle]) -> bool {
    let set = ring.slots.list(slot);
    let node = |handle: &Handle| &ring.by_handle(*handle).unwrap().node_id;
    let is_present = |node: &NodeId| {
        ring.members[node].availability == Availability::Up && !ring.maintenance.contains_key(node)
    };
    let can_receive = |node: &NodeId| {
        let mut moves = ring.external.in_transition();
        let mut retained = ring.retained.iter().filter(|_| ring.held.is_some());
        is_present(node)
            && !retained.any(|copies| copies.node == *node && copies.kept.contains(&slot))
            && !moves
                .any(|running| running.target.as_ref() == Some(node) && running.failure.is_some())
    };
    let is_moving = ring
        .external
        .running()
        .any(|(_, running)| running.overlaps(&[slot]));
    // An owner that leaves needs a successor.
    let has_successor = goal.contains(&set[0]) || goal.iter().map(node).all(is_present);
    let arrivals = goal.iter().filter(|handle| !set.contains(handle));
    !is_moving && is_present(node(&set[0])) && has_successor && arrivals.map(node).all(can_receive)
}

/// No repair that can start is more urgent than any of the `slots` that the leader opens.
pub fn check_proposed(ring: &RingState, slots: &[Slot]) {
    let target = &ring.transition.as_ref().unwrap().target;
    let startable = target
        .iter()
        .filter(|(slot, goal)| can_start(ring, **slot, goal));
    let repairs =
        startable.filter_map(|(slot, goal)| Some((repair_rank(ring, *slot, goal)?, slot)));
    let Some((fewest, urgent)) = repairs.min() else {
        return;
    };
    for slot in slots {
        assert!(
            repair_rank(ring, *slot, &target[slot]).is_some_and(|live| live <= fewest),
            "REPAIR-FIRST: slot {slot} opens before slot {urgent}, which has {fewest} live replica(s)"
        );
    }
}

/// Nine members, of which the `dead` are removed while four more join.
fn removing_during_joins(dead: &[&str]) -> World {
    let config = RingConfig {
        slot_bits: 6,
        ..config(3)
    };
    let mut world = World::declared(config, 9);
    world.bootstrap();
    world.work(None);
    for zone in ["z0", "z0", "z1", "z1"] {
        let node = world.add_node(zone);
        world.change(join(&node)).unwrap();
    }
    world.lead(0);
    let dead: Vec<NodeId> = dead.iter().map(|name| id(name)).collect();
    for node in &dead {
        assert!(world.elect_successors(node));
    }
    // A slot of two dead members needs its third one as the owner.
    for slot in world.slots() {
        let set = world.replicas(slot);
        let owner = id(&world.nodes.replicas(slot)[0]);
        if dead.contains(&owner) {
            let survivor = set.iter().find(|node| !dead.contains(node)).unwrap();
            assert!(world.nodes.elect(slot, survivor.as_str()));
        }
    }
    world.report_owners();
    for node in &dead {
        world.change(remove(node)).unwrap();
        world.lose(node);
    }
    world
}

#[test]
fn repairs_open_before_the_moves_of_joins_and_by_their_live_replicas() {
    for dead in [&["n8"][..], &["n8", "n7"]] {
        removing_during_joins(dead).settle();
    }
}

#[test]
fn repairs_that_keep_failing_leave_room_for_other_moves() {
    let mut world = removing_during_joins(&["n8", "n7"]);
    for _ in 0..40 {
        world.lead(10_000);
        while let Some(offer) = world.offer() {
            let run = world.claim(offer).unwrap();
            if offer.1 == Task::Copy && matches!(run.task.source.as_deref(), Some("n7" | "n8")) {
                world.report(&run, Err(Failure::Unreachable)).unwrap();
            } else if let Some(activation) = world.complete(&run) {
                world.complete(&activation);
            }
        }
    }
    assert!(world.ring().external.switched > 0, "NEVER-STUCK");
    world.settle();
}
