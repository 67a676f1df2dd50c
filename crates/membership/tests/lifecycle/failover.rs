//! The preconditions of a failover, and each reason for rejecting one.

use annulus_membership::{
    BatchFault, BatchId, HandOver, NodeEvidence, Rejection, RingCommand, waiting_for,
};
use annulus_ring::{Availability, Epoch, Incarnation, NodeId, SessionId, Slot};

use super::support::World;

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// Six nodes in three zones; `a` is committed as down.
fn a_is_down() -> World {
    let mut world = World::new(World::config(3, 3));
    for (node, zone) in [
        ("a", "z1"),
        ("b", "z1"),
        ("c", "z2"),
        ("d", "z2"),
        ("e", "z3"),
        ("f", "z3"),
    ] {
        world.agent(node, zone, 100);
    }
    world.found(&["a", "b", "c", "d", "e", "f"], false).unwrap();
    let ids: Vec<NodeId> = world.nodes.keys().cloned().collect();
    ids.iter().for_each(|id| world.node_acts(id));
    say(&mut world, "a", Availability::Down);
    world
}

fn say(world: &mut World, node: &str, availability: Availability) {
    let incarnation = world.ring_state().members[&id(node)].incarnation;
    let node = id(node);
    let command = RingCommand::Availability {
        node,
        incarnation,
        availability,
        others: Vec::new(),
    };
    world.ring_command(command).unwrap();
}

/// The slots that `a` owns, and the second and third replica of the first of those slots.
fn owned(world: &World) -> (Vec<Slot>, NodeId, NodeId) {
    let ring = world.ring_state();
    let own = ring.members[&id("a")].handle;
    let slots: Vec<Slot> = ring
        .slots
        .slots()
        .filter(|slot| ring.slots.list(*slot)[0] == own)
        .collect();
    let list = ring.slots.list(slots[0]);
    let name = |at: usize| ring.by_handle(list[at]).unwrap().node_id.clone();
    (slots.clone(), name(1), name(2))
}

fn fault(result: Result<(), Rejection>) -> BatchFault {
    match result {
        Err(Rejection::BadWave { reason, .. }) => reason,
        other => panic!("expected a refused wave, got {other:?}"),
    }
}

fn hand_over(world: &mut World, hand_over: HandOver) -> Result<(), Rejection> {
    world.ring_command(RingCommand::HandOver(hand_over))
}

fn intend(world: &mut World, successor: &NodeId, slots: &[Slot]) -> Result<(), Rejection> {
    let intent = HandOver::Intend {
        owner: id("a"),
        successor: successor.clone(),
        slots: slots.to_vec(),
    };
    hand_over(world, intent)
}

fn fence(world: &World, node: &NodeId) -> NodeEvidence {
    let ring = world.ring_state();
    NodeEvidence {
        node: node.clone(),
        incarnation: ring.members[node].incarnation,
        session: SessionId(0),
        acked_epoch: ring.epoch,

        hit_permille: None,
    }
}

fn succeed(
    world: &mut World,
    fenced: Vec<NodeEvidence>,
    read: &[&NodeId],
) -> Result<(), Rejection> {
    let batch = world.ring_state().last_batch;
    let read = read.iter().map(|node| (*node).clone()).collect();
    hand_over(
        world,
        HandOver::Succeed {
            batch,
            fenced,
            read,
        },
    )
}

#[test]
fn an_invalid_command_to_start_a_failover_is_rejected_with_a_reason() {
    let mut world = a_is_down();
    let (slots, second, _) = owned(&world);
    let one = &slots[..1];
    say(&mut world, "a", Availability::Up);
    assert_eq!(fault(intend(&mut world, &second, one)), BatchFault::OwnerUp);
    say(&mut world, "a", Availability::Down);
    say(&mut world, second.as_str(), Availability::Down);
    let refused = fault(intend(&mut world, &second, one));
    assert_eq!(refused, BatchFault::SuccessorDown);
    say(&mut world, second.as_str(), Availability::Up);
    assert_eq!(fault(intend(&mut world, &second, &[])), BatchFault::Order);
    let twice = [one[0], one[0]];
    assert_eq!(
        fault(intend(&mut world, &second, &twice)),
        BatchFault::Order
    );
    let beyond = fault(intend(&mut world, &second, &[Slot(8)]));
    assert_eq!(beyond, BatchFault::Order);
    let foreign = world.ring_state().slots.slots();
    let foreign = foreign.into_iter().find(|slot| !slots.contains(slot));
    let refused = fault(intend(&mut world, &second, &[foreign.unwrap()]));
    assert_eq!(refused, BatchFault::NotOwner);
    let itself = fault(intend(&mut world, &id("a"), one));
    assert_eq!(itself, BatchFault::SuccessorDown, "the owner is down");
    let ring = world.ring_state();
    let outside = ring
        .members
        .values()
        .find(|member| !ring.slots.list(one[0]).contains(&member.handle));
    let outside = outside.unwrap().node_id.clone();
    let refused = fault(intend(&mut world, &outside, one));
    assert_eq!(refused, BatchFault::NotMember);
    assert!(matches!(
        intend(&mut world, &id("nobody"), one),
        Err(Rejection::NotMember { .. })
    ));
    intend(&mut world, &second, one).unwrap();
    assert!(matches!(
        intend(&mut world, &second, one),
        Err(Rejection::WaveRuns { .. })
    ));
}

#[test]
fn a_write_quorum_of_one_prevents_failover() {
    let mut config = World::config(2, 3);
    config.replication.w = 1;
    config.replication.r = 3;
    let mut world = World::new(config);
    for (node, zone) in [("a", "z1"), ("b", "z2"), ("c", "z3")] {
        world.agent(node, zone, 100);
    }
    world.found(&["a", "b", "c"], true).unwrap();
    say(&mut world, "a", Availability::Down);
    let (slots, second, _) = owned(&world);
    let refused = fault(intend(&mut world, &second, &slots[..1]));
    let quorum = BatchFault::Quorum {
        found: 2,
        needed: 3,
    };
    assert_eq!(refused, quorum);
}

/// A failover needs valid seals from enough replicas, and the successor must have read their tails.
#[test]
fn a_failover_is_rejected_until_the_successor_has_the_tails_of_enough_replicas() {
    let mut world = a_is_down();
    let (slots, second, third) = owned(&world);
    let one = &slots[..1];
    intend(&mut world, &second, one).unwrap();
    let (own, other) = (fence(&world, &second), fence(&world, &third));
    let short = BatchFault::Quorum {
        found: 1,
        needed: 2,
    };
    // Too few: only the successor's seal, or a second seal from a replica whose tail it did not read.
    assert_eq!(fault(succeed(&mut world, vec![own.clone()], &[])), short);
    let unread = succeed(&mut world, vec![own.clone(), other.clone()], &[]);
    assert_eq!(fault(unread), short);
    // A seal does not count if it predates the start of the failover or comes from another incarnation.
    let early = NodeEvidence {
        acked_epoch: Epoch(other.acked_epoch.0 - 1),
        ..other.clone()
    };
    let refused = succeed(&mut world, vec![own.clone(), early], &[&third]);
    assert_eq!(fault(refused), short);
    let reborn = NodeEvidence {
        incarnation: Incarnation(9),
        ..other.clone()
    };
    let refused = succeed(&mut world, vec![own.clone(), reborn], &[&third]);
    assert_eq!(fault(refused), BatchFault::Incarnation);
    // A node listed twice counts once, and the successor itself must seal.
    let twice = succeed(&mut world, vec![own.clone(), own.clone()], &[&third]);
    assert_eq!(fault(twice), short);
    let absent = succeed(&mut world, vec![other.clone()], &[&third]);
    assert_eq!(fault(absent), BatchFault::NotHeld);
    // The commit of a planned handover cannot end a failover.
    let batch = world.ring_state().last_batch;
    let planned = HandOver::Commit {
        batch,
        sealed: vec![annulus_ring::Position::default()],
        confirmed: vec![annulus_ring::Position::default()],
        owner_incarnation: Incarnation(1),
        successor_incarnation: Incarnation(1),
    };
    let refused = hand_over(&mut world, planned);
    assert_eq!(fault(refused), BatchFault::OtherKind);
    let refused = hand_over(
        &mut world,
        HandOver::Succeed {
            batch: BatchId(batch.0 + 1),
            fenced: vec![own.clone(), other.clone()],
            read: vec![third.clone()],
        },
    );
    assert!(matches!(refused, Err(Rejection::NoWave { .. })));

    let (before, reign) = {
        let ring = world.ring_state();
        (ring.epoch, ring.reigns[one[0].index()])
    };
    succeed(&mut world, vec![own, other], &[&third]).unwrap();
    let ring = world.ring_state();
    let owner = ring.by_handle(ring.slots.list(one[0])[0]).unwrap();
    assert_eq!(owner.node_id, second);
    assert_eq!(ring.epoch, before.next(), "one epoch");
    assert_eq!(ring.reigns[one[0].index()], ring.epoch, "a reign begins");
    assert!(reign < ring.epoch && ring.batches.is_empty());
}

#[test]
fn starting_a_failover_marks_only_the_affected_slots_as_changed() {
    let mut world = a_is_down();
    let (slots, second, _) = owned(&world);
    let before = world.ring_state().clone();
    intend(&mut world, &second, &slots[..1]).unwrap();
    let ring = world.ring_state();
    assert_eq!(ring.epoch, before.epoch.next());
    for slot in ring.slots.slots() {
        let changed = ring.last_changes[slot.index()] == ring.epoch;
        assert_eq!(changed, slot == slots[0], "slot {slot}");
        assert_eq!(ring.reigns[slot.index()], before.reigns[slot.index()]);
        assert_eq!(ring.slots.list(slot), before.slots.list(slot));
    }
}

#[test]
fn the_status_names_slots_that_cannot_fail_over() {
    let mut world = a_is_down();
    let (_, second, _) = owned(&world);
    world.now_ms += 20_000;
    // Every node except `a` and `second` keeps sending heartbeats.
    let ids: Vec<NodeId> = world.nodes.keys().cloned().collect();
    let speaking = ids
        .iter()
        .filter(|node| **node != id("a") && **node != second);
    speaking.for_each(|node| world.node_acts(node));
    world.reports.unlink(&second);
    world.leader_acts();
    let waits = waiting_for(
        &world.state,
        world.ring_state(),
        &world.reports,
        world.now_ms,
    );
    assert!(
        waits
            .iter()
            .any(|wait| wait.contains("reject writes") && wait.contains("start a")),
        "{waits:?}"
    );
}

#[test]
fn members_that_become_unresponsive_together_are_marked_down_in_one_epoch() {
    let mut world = World::new(World::config(3, 3));
    let all = ["a", "b", "c", "d", "e", "f"];
    for (node, zone) in all.into_iter().zip(["z1", "z1", "z2", "z2", "z3", "z3"]) {
        world.agent(node, zone, 100);
    }
    world.found(&all, false).unwrap();
    let before = world.ring_state().epoch;
    for node in ["a", "b"] {
        world.falls_silent(&id(node));
    }
    let is_down = |world: &World, node: &str| {
        world.ring_state().members[&id(node)].availability == Availability::Down
    };
    world.run_until("a member down", |world| {
        all.iter().any(|node| is_down(world, node))
    });
    assert_eq!(
        all.map(|node| is_down(&world, node)),
        [true, true, false, false, false, false]
    );
    assert_eq!(world.ring_state().epoch, before.next());
}
