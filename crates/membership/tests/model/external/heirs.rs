//! A follower that cannot become an owner holds up no change, unless the slot has no other choice.

use annulus_membership::{
    Change, ChangePhase, PinKind, RingConfig, Spans,
    condition::Code,
    external::{ExternalCommand, Task},
};
use annulus_ring::{Availability, FeatureLevel, NodeId, Slot, Strategy};
use annulus_test_support::external::Failure;

use super::{
    operator::drain,
    suite::{World, config, id},
};

const LAYOUTS: [Strategy; 2] = [Strategy::Slots, Strategy::Tokens { count: 8 }];

/// Its moves have two slots, which can have different heirs.
fn ring(level: FeatureLevel, strategy: Strategy, rf: u8, nodes: usize) -> World {
    let config = RingConfig {
        slot_bits: 6,
        strategy,
        ..config(rf)
    };
    let mut world = World::declared_at(level, config, nodes);
    world.bootstrap();
    world.work(None);
    world
}

/// Works for `rounds` retry delays, while each `task` fails that would make `heir` an owner. Returns how many failed.
fn work_without(world: &mut World, heir: &NodeId, task: Task, rounds: usize) -> usize {
    let mut failures = 0;
    for _ in 0..rounds {
        world.lead(10_000);
        while let Some(offer) = world.offer() {
            let run = world.claim(offer).unwrap();
            let mut groups = run.task.groups.iter();
            if offer.1 == task
                && groups.any(|group| group.new[0] == heir.as_str() && group.old[0] != group.new[0])
            {
                failures += 1;
                world.report(&run, Err(Failure::Unreachable)).unwrap();
            } else if let Some(activation) = world.complete(&run) {
                world.complete(&activation);
            }
            world.lead(0);
        }
    }
    failures
}

#[test]
fn a_drain_finishes_although_one_member_cannot_become_an_owner() {
    let mut failures = 0;
    // n3 receives the replicas of n0, and n1 follows them.
    for (strategy, heir, task) in [
        (LAYOUTS[0], "n1", Task::CatchUp),
        (LAYOUTS[0], "n1", Task::Fence),
        (LAYOUTS[0], "n3", Task::CatchUp),
        (LAYOUTS[1], "n1", Task::CatchUp),
    ] {
        let mut world = ring(FeatureLevel::NEWEST, strategy, 3, 6);
        let change = world.change(drain(&id("n0"))).unwrap();
        failures += work_without(&mut world, &id(heir), task, 40);
        let phase = &world.ring().changes[&change].phase;
        assert_eq!(*phase, ChangePhase::Done, "NEVER-STUCK: {heir}, {task}");
        world.settle();
    }
    assert!(failures > 0);
}

#[test]
fn a_move_returns_to_its_first_heir_if_the_incoming_member_fails_too() {
    let mut world = World::serving(3, 6);
    world.change(drain(&id("n0"))).unwrap();
    let mut heirs = Vec::new();
    let mut watched = None;
    while heirs.len() < 4 {
        let run = world.reach(Task::CatchUp);
        let group = &run.task.groups[0];
        if group.old[0] == "n0" && *watched.get_or_insert(group.slots[0]) == group.slots[0] {
            heirs.push(group.new[0].clone());
            world.report(&run, Err(Failure::Unreachable)).unwrap();
        } else {
            world.complete(&run);
        }
    }
    assert_eq!(heirs[1..], [&heirs[0], "n3", &heirs[0]]);
    world.settle();
}

#[test]
fn a_change_that_needs_the_failing_follower_names_it_and_a_way_out() {
    let heir = id("n1");
    for (level, rf, pins) in [(7, 2, false), (7, 3, true)] {
        let mut world = ring(FeatureLevel(level), Strategy::Slots, rf, 6);
        let follows = |slot: &u32| world.replicas(*slot)[1..].contains(&heir);
        let slot = world.slots().find(follows).unwrap();
        let change = match pins {
            true => Change::Pin {
                node: heir.clone(),
                slots: Spans::of([Slot(slot)]),
                kind: PinKind::Owner,
            },
            false => drain(&world.replicas(slot)[0]),
        };
        let change = world.change(change).unwrap();
        work_without(&mut world, &heir, Task::CatchUp, 30);
        let is_held_up = world
            .ring()
            .external
            .in_transition()
            .any(|running| pins || running.target.is_some());
        assert!(is_held_up, "AVAILABLE: level {level}, rf {rf}");
        let failing = world.sentences(Code::MoveFailing);
        assert!(failing.contains("`annulus node down RING n1`"), "{failing}");

        world.mark(&heir, Availability::Down).unwrap();
        world.pass_time();
        assert_eq!(world.sentences(Code::MoveFailing), "");
        world.mark(&heir, Availability::Up).unwrap();
        world.settle();
        assert_eq!(world.ring().changes[&change].phase, ChangePhase::Done);
    }
}

#[test]
fn evening_out_ends_without_a_failing_follower_and_says_so() {
    for strategy in LAYOUTS {
        let mut world = ring(FeatureLevel::NEWEST, strategy, 3, 6);
        let (failing, healthy) = (id("n0"), id("n3"));
        assert!(world.elect_successors(&failing) && world.elect_successors(&healthy));
        world.report_owners();
        world.external(ExternalCommand::EvenOwners).unwrap();
        work_without(&mut world, &failing, Task::CatchUp, 3);
        assert!(world.sentences(Code::MoveFailing).contains("new owner n0"));
        work_without(&mut world, &failing, Task::CatchUp, 10);
        assert!(!world.ring().external.evens_owners, "NEVER-STUCK");
        assert!(world.ring().owned_count(&healthy) > 0);
        assert!(
            world
                .sentences(Code::OwnersUneven)
                .starts_with("n0 owns less")
        );

        world.external(ExternalCommand::EvenOwners).unwrap();
        world.settle();
        assert!(world.ring().owned_count(&failing) > 0);
        assert_eq!(world.sentences(Code::OwnersUneven), "");
    }
}

#[test]
fn the_end_of_a_maintenance_cancels_its_failing_handovers() {
    // After ten rounds, the handovers have also used up their attempts, which cancels them anyway.
    for rounds in [3, 10] {
        let mut world = World::serving(3, 3);
        let (owner, heir) = (id("n0"), id("n1"));
        world.maintain(&owner, true).unwrap();
        work_without(&mut world, &heir, Task::CatchUp, rounds);
        assert!(world.sentences(Code::MoveFailing).contains("new owner n1"));
        world.maintain(&owner, false).unwrap();
        let failing = world.sentences(Code::MoveFailing);
        assert_eq!(failing, "", "NEVER-STUCK: {rounds} rounds");
        work_without(&mut world, &heir, Task::CatchUp, 10);
        assert_eq!(world.ring().external.handovers().count(), 0);
    }
}
