//! Joins, drains and the operator's controls, without failures.

use annulus_membership::{
    Change, ChangePhase, PinKind, RingCommand, RingConfig, Spans, Wait,
    external::{ExternalCommand, Task},
};
use annulus_ring::{MemberState, NodeId, Slot};

use super::{
    invariants::is_idle,
    operator::{declare, drain, join},
    suite::{GRACE_MS, World, config, id},
};

fn state(world: &World, node: &NodeId) -> Option<MemberState> {
    world.snapshot().member(node).map(|member| member.state)
}

fn is_balanced(world: &World) -> bool {
    let owned: Vec<_> = world
        .ring()
        .shares()
        .into_values()
        .map(|(_, owned)| owned)
        .collect();
    owned.iter().max().unwrap() - owned.iter().min().unwrap() <= 1
}

fn pin(node: &NodeId, slot: u32) -> Change {
    Change::Pin {
        node: node.clone(),
        slots: Spans::of([Slot(slot)]),
        kind: PinKind::Owner,
    }
}

#[test]
fn watchers_see_each_state_of_a_join_and_a_drain() {
    for rf in [1, 3] {
        let mut world = World::serving(rf, 3);
        let (node, _) = world.join_new();
        world.lead(0);
        assert_eq!(state(&world, &node), Some(MemberState::Joining));
        let copy = world.reach(Task::Copy);
        assert_eq!(state(&world, &node), Some(MemberState::Copying));
        world.complete(&copy);
        assert_eq!(state(&world, &node), Some(MemberState::CatchingUp));
        world.work(None);
        assert_eq!(state(&world, &node), Some(MemberState::Active));
        assert!(world.ring().owned_count(&node) > 0);

        world.change(drain(&node)).unwrap();
        world.work(None);
        assert_eq!(world.ring().shares()[&node], (0, 0));
        assert_eq!(state(&world, &node), Some(MemberState::Draining));
        world.settle();
        assert_eq!(state(&world, &node), None);
        assert!(is_balanced(&world));
    }
}

#[test]
fn an_owner_pin_among_replicas_copies_nothing() {
    let mut world = World::serving(3, 3);
    let follower = world.replicas(0).remove(2);
    world.change(pin(&follower, 0)).unwrap();
    world.settle();
    assert_eq!(world.replicas(0)[0], follower);
    assert!(world.claims.iter().all(|(_, task)| *task != Task::Copy));
}

#[test]
fn an_abort_before_any_switch_leaves_the_map_and_deletes_the_incoming_copy() {
    for task in [Task::Copy, Task::CatchUp, Task::Fence] {
        let mut world = World::serving(1, 3);
        let table = world.ring().slots.clone();
        let (node, join) = world.join_new();
        let run = world.reach(task);
        world.perform(&run).unwrap();
        world.abort(join).unwrap();
        assert!(world.report(&run, Ok(())).is_err());
        let transition = world.ring().last_transition;
        assert!(world.external(ExternalCommand::End { transition }).is_err());
        world.reach(Task::Delete);
        assert_eq!(world.ring().changes[&join].phase, ChangePhase::Aborted);
        world.settle();
        assert_eq!((&world.ring().slots, state(&world, &node)), (&table, None));
    }
}

#[test]
fn an_abort_after_a_switch_activates_it_and_moves_the_slots_back() {
    for (rf, is_join) in [(1, true), (1, false), (3, true), (3, false)] {
        let mut world = World::serving(rf, 6);
        let change = if is_join {
            world.join_new().1
        } else {
            world.change(drain(&id("n0"))).unwrap()
        };
        let activate = world.reach(Task::Activate);
        world.abort(change).unwrap();
        world.complete(&activate);
        world.settle();
        assert_eq!(world.ring().changes[&change].phase, ChangePhase::Aborted);
        assert_eq!(world.ring().members.len(), 6);
        assert!(is_balanced(&world), "{:?}", world.ring().shares());
    }
}

#[test]
fn an_abort_lets_the_other_changes_of_its_transition_finish() {
    let mut world = World::serving(1, 3);
    let joins = [world.join_new(), world.join_new()];
    let target = id(&world.reach(Task::Activate).task.target.unwrap());
    let (_, other) = joins.iter().find(|(node, _)| *node != target).unwrap();
    world.abort(*other).unwrap();
    world.settle();
    assert_eq!(world.ring().owned_count(&target), 4);
}

#[test]
fn a_pause_finishes_the_fenced_move_and_starts_no_other() {
    let mut world = World::serving(1, 2);
    let (node, _) = world.join_new();
    let fence = world.reach(Task::Fence);
    let copy = world.reach(Task::Copy);
    world.pause(true).unwrap();
    world.complete(&copy);
    world.complete(&fence);
    world.pass_time();
    assert!(world.unavailable().is_empty());
    assert_eq!(world.ring().owned_count(&node), 1);
    for task in [Task::Copy, Task::Fence, Task::Delete] {
        assert_eq!(world.waits(task), [Some(Wait::Paused)], "{task}");
    }
    world.pause(false).unwrap();
    assert_eq!(world.waits(Task::CatchUp), [None]);
    world.settle();
}

#[test]
fn the_grace_period_starts_at_the_activation() {
    let mut world = World::serving(1, 3);
    world.join_new();
    let activate = world.reach(Task::Activate);
    world.tick(5_000);
    world.complete(&activate);
    assert_eq!(world.waits(Task::Delete), [Some(Wait::Grace(GRACE_MS))]);
    world
        .propose(RingCommand::DiscardRetained { node: None })
        .unwrap();
    assert_eq!(world.waits(Task::Delete), [None]);
}

#[test]
fn a_slot_that_returns_during_its_grace_or_deletion_keeps_its_rows() {
    for is_deleting in [false, true] {
        let mut world = World::serving(1, 1);
        let (node, _) = world.join_new();
        world.work(None);
        let late = is_deleting.then(|| world.reach(Task::Delete));
        world.change(drain(&node)).unwrap();
        world.work(None);
        assert_eq!(world.ring().external.deletions(&id("n0")).count(), 0);
        assert!(late.is_none_or(|late| world.perform(&late).is_err()));
        world.settle();
    }
}

#[test]
fn a_hold_stops_deletions_and_copies_over_retained_rows() {
    let mut world = World::serving(1, 1);
    world.hold(true).unwrap();
    let (node, _) = world.join_new();
    world.work(None);
    world.change(drain(&node)).unwrap();
    world.pass_time();
    for task in [Task::Copy, Task::Delete] {
        assert_eq!(world.waits(task), [Some(Wait::Held)], "{task}");
    }
    world.hold(false).unwrap();
    world.settle();
}

#[test]
#[ignore = "slow"]
fn a_join_and_a_drain_among_120_members_take_at_most_200_epochs_each() {
    let config = RingConfig {
        slot_bits: 14,
        grace_ms: 0,
        ..config(3)
    };
    let mut world = World::declared(config, 0);
    let add = |world: &mut World, at: u32| {
        let command = declare(
            &format!("n{at}"),
            &format!("n{at}:1"),
            &format!("z{}", at % 3),
        );
        world.external(command).unwrap();
    };
    // The mover does nothing, so there is no store.
    let count_epochs = |world: &mut World| {
        let start = world.ring().epoch.0;
        world.lead(0);
        while let Some(offer) = world.offer() {
            let mut next = world.claim(offer).ok();
            while let Some(run) = next {
                next = world.report(&run, Ok(())).unwrap();
            }
            world.lead(0);
        }
        assert!(is_idle(world.ring()));
        world.ring().epoch.0 - start
    };
    (0..120).for_each(|at| add(&mut world, at));
    world.bootstrap();
    assert_eq!(count_epochs(&mut world), 0);
    add(&mut world, 120);
    for change in [join(&id("n120")), drain(&id("n7"))] {
        world.change(change.clone()).unwrap();
        let epochs = count_epochs(&mut world);
        println!("{}: {epochs} epochs", change.kind());
        assert!(epochs <= 200);
    }
}
