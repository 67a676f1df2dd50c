//! Owners leave a member for its maintenance, and are evened out afterward.

use std::collections::BTreeSet;

use annulus_membership::SlotTotals;
use annulus_membership::{
    Rejection, Restart, Wait,
    condition::{Code, conditions},
    external::{ExternalCommand, Task},
    restart,
};
use annulus_ring::{Availability, NodeId};
use annulus_test_support::external::Failure;

use super::suite::{World, config, id};

fn ask(world: &World, node: &NodeId) -> Restart {
    restart::assess(
        world.ring(),
        &world.reports,
        &BTreeSet::from([node.clone()]),
        world.now_ms,
    )
    .unwrap()
}

fn has(world: &mut World, code: Code) -> bool {
    world.lead(0);
    let found = conditions(
        &world.state,
        world.ring(),
        &SlotTotals::new(world.ring()),
        &world.reports,
        world.now_ms,
    );
    found.iter().any(|condition| condition.code() == code)
}

fn is_even(world: &World) -> bool {
    let counts = world
        .ring()
        .members
        .keys()
        .map(|node| world.ring().owned_count(node));
    counts.clone().max().unwrap() - counts.min().unwrap() <= 1
}

#[test]
fn a_rolling_restart_keeps_every_slot_serving_and_ends_with_even_owners() {
    let mut world = World::serving(3, 6);
    for node in world.survivors() {
        world.maintain(&node, true).unwrap();
        assert!(!ask(&world, &node).together);
        world.work(None);
        assert!(ask(&world, &node).together);
        world.set_running(&node, false);
        assert_eq!(world.unavailable(), [0; 0], "AVAILABLE");
        world.set_running(&node, true);
        world.maintain(&node, false).unwrap();
    }
    world.settle();
    assert!(is_even(&world));
}

#[test]
fn a_second_member_of_a_slot_cannot_stop() {
    let mut world = World::serving(3, 3);
    world.mark(&id("n0"), Availability::Down).unwrap();
    assert_eq!(ask(&world, &id("n1")).blocked.len(), 1);
    assert!(matches!(
        world.maintain(&id("n1"), true),
        Err(Rejection::TooManyAway { .. })
    ));
}

#[test]
fn maintenance_waits_for_a_running_task_and_holds_back_the_next() {
    let mut world = World::serving(3, 6);
    let (joiner, _) = world.join_new();
    world.reach(Task::Copy);
    assert_eq!(ask(&world, &joiner).moving.len(), 1, "AVAILABLE");
    let fence = world.reach(Task::Fence);
    world.maintain(&joiner, true).unwrap();
    assert_eq!(ask(&world, &joiner).moving.len(), 1, "AVAILABLE");
    let activation = world.complete(&fence).unwrap();
    world.complete(&activation);
    assert!(ask(&world, &joiner).together);
    assert_eq!(
        world.waits(Task::Copy),
        [Some(Wait::Maintenance(joiner.clone()))],
        "AVAILABLE"
    );
    world.maintain(&joiner, false).unwrap();
    world.settle();
}

#[test]
fn maintenance_ends_the_claim_of_an_incoming_copy_and_keeps_its_move() {
    for task in [Task::Copy, Task::CatchUp] {
        let mut world = World::serving(3, 6);
        let (joiner, _) = world.join_new();
        let run = world.reach(task);
        let mut expected = world.ring().external.moves.clone();
        expected.values_mut().for_each(|kept| kept.claim = None);
        world.maintain(&joiner, true).unwrap();
        assert!(ask(&world, &joiner).together, "NEVER-STUCK");
        assert!(world.report(&run, Ok(())).is_err());
        assert_eq!(world.offer(), None);
        world.maintain(&joiner, false).unwrap();
        assert_eq!(world.ring().external.moves, expected);
        assert_eq!(
            world.claim(world.offer().unwrap()).unwrap().task.groups,
            run.task.groups
        );
        world.settle();
    }
}

#[test]
fn an_owner_hands_over_a_slot_whose_fence_outlasted_the_start_of_its_maintenance() {
    for result in [Ok(()), Err(Failure::Unreachable)] {
        let mut world = World::serving(3, 6);
        world.join_new();
        let fence = world.reach(Task::Fence);
        let owner = id(&fence.task.groups[0].old[0]);
        world.maintain(&owner, true).unwrap();
        world.lead(0);
        world.perform(&fence).unwrap();
        if let Some(activation) = world.report(&fence, result).unwrap() {
            world.complete(&activation);
        }
        world.pass_time();
        assert!(ask(&world, &owner).together, "NEVER-STUCK");
        world.maintain(&owner, false).unwrap();
        world.settle();
    }
}

#[test]
fn a_failing_heir_is_passed_over_only_if_the_slot_keeps_its_quorum_without_it() {
    for (rf, may_stop) in [(5, true), (3, false)] {
        let mut world = World::serving(rf, usize::from(rf));
        let owner = id("n0");
        world.maintain(&owner, true).unwrap();
        let mut failing = None;
        for _ in 0..30 {
            world.lead(10_000);
            while let Some(offer) = world.offer() {
                let run = world.claim(offer).unwrap();
                let heir = &run.task.groups[0].new[0];
                if offer.1 == Task::CatchUp && failing.get_or_insert(heir.clone()) == heir {
                    world.report(&run, Err(Failure::Unreachable)).unwrap();
                } else if let Some(activation) = world.complete(&run) {
                    world.complete(&activation);
                }
            }
        }
        assert_eq!(ask(&world, &owner).together, may_stop, "AVAILABLE: rf {rf}");
        let has_canceled = world.claims.iter().any(|(_, task)| *task == Task::Cancel);
        assert_eq!(has_canceled, may_stop, "AVAILABLE: rf {rf}");
        world.maintain(&owner, false).unwrap();
        world.settle();
    }
}

#[test]
fn maintenance_takes_slots_from_an_owner_in_the_middle_of_their_copy() {
    let mut world = World::serving(3, 6);
    world.join_new();
    let owner = id(&world.reach(Task::Copy).task.groups[0].old[0]);
    world.maintain(&owner, true).unwrap();
    world.work(None);
    assert!(ask(&world, &owner).together);
    world.maintain(&owner, false).unwrap();
    world.settle();
}

#[test]
fn owners_that_failovers_have_left_uneven_are_reported_and_evened_out() {
    let mut world = World::serving(3, 3);
    assert!(!has(&mut world, Code::OwnersUneven));
    assert!(world.elect_successors(&id("n0")));
    world.report_owners();
    assert!(has(&mut world, Code::OwnersUneven));
    world.external(ExternalCommand::EvenOwners).unwrap();
    world.settle();
    assert!(is_even(&world) && !has(&mut world, Code::OwnersUneven));
}

#[test]
fn uneven_owners_are_not_reported_while_a_change_waits() {
    let mut world = World::serving(3, 3);
    assert!(world.elect_successors(&id("n0")));
    world.report_owners();
    assert!(has(&mut world, Code::OwnersUneven));
    let reason = Some("wait".to_owned());
    world
        .propose(annulus_membership::RingCommand::Pause { reason })
        .unwrap();
    world.join_new();
    assert!(!has(&mut world, Code::OwnersUneven));
}

#[test]
fn slots_without_a_write_quorum_are_reported() {
    let mut world = World::serving(3, 3);
    for (node, is_short) in [("n0", false), ("n1", true)] {
        world.mark(&id(node), Availability::Down).unwrap();
        assert_eq!(has(&mut world, Code::NoWriteQuorum), is_short);
    }
    for rf in [1, 2] {
        let mut world = World::serving(rf, 2);
        world.mark(&id("n0"), Availability::Down).unwrap();
        assert!(!has(&mut world, Code::NoWriteQuorum), "rf {rf}");
    }
}

#[test]
fn too_few_slots_are_reported() {
    for (nodes, is_short) in [(5, false), (7, true), (8, false)] {
        let mut world = World::declared(config(1), nodes);
        world.bootstrap();
        assert_eq!(
            has(&mut world, Code::TooFewSlots),
            is_short,
            "{nodes} nodes"
        );
    }
}

#[test]
fn the_limit_decides_how_many_copies_run() {
    for moves in [1, 7] {
        let mut world = World::serving(1, 1);
        world
            .external(ExternalCommand::SetMoveLimit { moves })
            .unwrap();
        world.join_new();
        world.lead(0);
        let claims = std::iter::from_fn(|| Some(world.claim(world.offer()?).unwrap()));
        assert_eq!(claims.count(), moves as usize);
    }
}
