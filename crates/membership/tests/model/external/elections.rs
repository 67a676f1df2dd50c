//! The map follows the store's elections, whenever they happen and however their reports arrive.

use annulus_membership::{
    Rejection,
    external::{ExternalCommand, Task},
    recovery::external::{Survey, rebuild},
};
use annulus_ring::{Availability, Generation, NodeId, Slot};
use annulus_test_support::external::Run;

use super::{
    operator::drain,
    suite::{World, id},
};

fn elect(world: &mut World, slot: u32, node: &NodeId) {
    assert!(world.nodes.elect(slot, node.as_str()));
}

fn is_stale(result: Result<(), Rejection>) -> bool {
    matches!(result, Err(Rejection::StaleTerm { .. }))
}

#[test]
fn a_late_report_cannot_undo_a_confirmation() {
    let mut world = World::serving(3, 3);
    let set = world.replicas(0);
    elect(&mut world, 0, &set[1]);
    let late = world.observe(0);
    elect(&mut world, 0, &set[0]);
    world.deliver(&world.observe(0)).unwrap();
    assert!(is_stale(world.deliver(&late)), "TRUE-OWNER");
    elect(&mut world, 0, &set[2]);
    world.deliver(&world.observe(0)).unwrap();
    world.settle();
}

#[test]
fn a_report_from_before_a_restore_cannot_match_a_reused_epoch() {
    let mut world = World::serving(3, 3);
    let (backup, set) = (world.state.clone(), world.replicas(0));
    let recover = |world: &mut World| {
        world.restore(&backup);
        let surveys: Vec<_> = world
            .survivors()
            .iter()
            .map(|node| world.survey(node))
            .collect();
        world.adopt(&surveys);
        world.work(None);
    };
    recover(&mut world);
    elect(&mut world, 0, &set[1]);
    let late = world.observe(0);
    elect(&mut world, 0, &set[0]);
    recover(&mut world);
    assert_eq!(late.epoch, world.ring().epoch);
    assert!(is_stale(world.deliver(&late)), "TRUE-OWNER");
    assert!(
        is_stale(world.deliver(&late.without_generation())),
        "TRUE-OWNER"
    );
}

#[test]
fn a_report_needs_no_generation_while_the_ring_has_had_only_one() {
    let mut world = World::serving(3, 3);
    let follower = world.replicas(0).remove(1);
    elect(&mut world, 0, &follower);
    world
        .deliver(&world.observe(0).without_generation())
        .unwrap();
    assert_eq!(world.replicas(0)[0], follower);
}

#[test]
fn a_repeated_report_publishes_nothing_and_cancels_no_move() {
    let mut world = World::serving(3, 6);
    world.join_new();
    let copy = world.reach(Task::Copy);
    let (report, before) = (
        world.observe(copy.task.groups[0].slots[0]),
        world.ring().clone(),
    );
    for _ in 0..2 {
        world.deliver(&report).unwrap();
    }
    assert_eq!(
        (world.ring().epoch, &world.ring().external.moves),
        (before.epoch, &before.external.moves)
    );
}

/// Drains n0 up to an activation in which it is the old owner or not. Returns the activation and its first slot.
fn switched(is_owner: bool) -> (World, Run, u32) {
    let mut world = World::serving(3, 6);
    world.change(drain(&id("n0"))).unwrap();
    loop {
        let run = world.reach(Task::Activate);
        let group = &run.task.groups[0];
        if (group.old[0] == "n0") == is_owner {
            let slot = group.slots[0];
            return (world, run, slot);
        }
        world.complete(&run);
    }
}

#[test]
fn a_late_report_cannot_undo_an_activation() {
    let (mut world, activation, slot) = switched(true);
    let set = world.replicas(slot);
    let stayer = set[1..]
        .iter()
        .find(|node| world.nodes.replicas(slot).contains(&node.to_string()))
        .unwrap();
    elect(&mut world, slot, stayer);
    let late = world.observe(slot);
    world.complete(&activation);
    assert!(is_stale(world.deliver(&late)), "TRUE-OWNER");
    world.settle();
}

#[test]
fn electing_the_outgoing_replica_moves_the_activation_to_a_live_member() {
    let (mut world, first, slot) = switched(false);
    let dead = world.replicas(slot).remove(0);
    world.set_running(&dead, false);
    elect(&mut world, slot, &id("n0"));
    world.deliver(&world.observe(slot)).unwrap();
    let second = world.reach(Task::Activate);
    let group = second
        .task
        .groups
        .iter()
        .find(|group| group.slots.contains(&slot))
        .unwrap();
    assert!(second.task.token > first.task.token);
    assert!(
        group.old[0] == "n0" && !group.new.contains(&group.old[0]) && group.new[0] != dead.as_str()
    );
    world.complete(&second);
    assert!(world.request(&world.snapshot(), slot), "AVAILABLE");
    world.set_running(&dead, true);
    world.settle();
}

#[test]
fn an_activation_does_not_wait_for_a_new_owner_that_is_down() {
    let (mut world, _, slot) = switched(true);
    let dead = world.replicas(slot).remove(0);
    world.set_running(&dead, false);
    world.mark(&dead, Availability::Down).unwrap();
    world.work(None);
    assert!(world.request(&world.snapshot(), slot), "AVAILABLE");
}

/// A member is cut off while its slots get other owners. Returns every member's survey, and those slots.
fn deposed(rf: u8, cut_off: &NodeId, is_reported: bool) -> (World, Vec<Survey>, Vec<u32>) {
    let mut world = World::serving(rf, rf.into());
    let sets: Vec<_> = world.slots().map(|slot| world.replicas(slot)).collect();
    let slots: Vec<_> = world
        .slots()
        .filter(|slot| world.replicas(*slot)[0] == *cut_off)
        .collect();
    assert!(world.elect_successors(cut_off));
    if is_reported {
        world.report_owners();
    }
    let (reason, generation) = ("test".to_owned(), Generation(0));
    world
        .external(ExternalCommand::Recover { reason, generation })
        .unwrap();
    let mut surveys: Vec<_> = world
        .survivors()
        .iter()
        .map(|node| world.survey(node))
        .collect();
    let outdated = surveys
        .iter_mut()
        .find(|survey| survey.node == *cut_off)
        .unwrap();
    for (record, set) in outdated.records.iter_mut().zip(sets) {
        record.replicas = set;
    }
    (world, surveys, slots)
}

#[test]
fn the_slots_of_a_deposed_survivor_count_as_lost() {
    for (rf, is_reported) in [(2, true), (3, true), (2, false), (3, false)] {
        let (world, surveys, _) = deposed(rf, &id("n0"), is_reported);
        let rebuilt = rebuild(
            &world.state,
            &world.ring,
            &surveys[..1],
            &world.survivors()[1..],
        )
        .unwrap();
        assert_eq!(
            rebuilt.lost.count(),
            world.slots().len(),
            "NO-LOST-WRITE: rf {rf}, reported: {is_reported}"
        );
    }
}

/// The members' first activations have different tokens, so each is the newest in turn.
#[test]
fn a_recorded_election_outranks_the_deposed_owner() {
    check_successors_win(2, true);
    check_successors_win(3, true);
}

#[test]
fn a_majority_outranks_a_deposed_owner_without_a_report() {
    check_successors_win(3, false);
}

#[test]
fn two_replicas_that_both_claim_a_slot_are_not_believed() {
    for cut_off in ["n0", "n1"].map(id) {
        let (world, surveys, slots) = deposed(2, &cut_off, false);
        let rebuilt = rebuild(&world.state, &world.ring, &surveys, &[]).unwrap();
        let is_listed = |slot: &u32| rebuilt.lost.contains(Slot(*slot));
        assert!(slots.iter().all(is_listed), "NO-LOST-WRITE: {cut_off}");
    }
}

fn check_successors_win(rf: u8, is_reported: bool) {
    for cut_off in (0..rf).map(|at| id(&format!("n{at}"))) {
        let (mut world, surveys, slots) = deposed(rf, &cut_off, is_reported);
        let elected: Vec<_> = slots
            .iter()
            .map(|slot| id(&world.nodes.replicas(*slot)[0]))
            .collect();
        let rebuilt = rebuild(&world.state, &world.ring, &surveys, &[]).unwrap();
        assert!(!slots.iter().any(|slot| rebuilt.lost.contains(Slot(*slot))));
        let commands = rebuilt.adopt(None, &rebuilt.lost).unwrap();
        commands
            .into_iter()
            .for_each(|command| world.propose(command).unwrap());
        assert!(
            slots
                .iter()
                .map(|slot| world.replicas(*slot).remove(0))
                .eq(elected),
            "NO-LOST-WRITE: {cut_off}"
        );
    }
}
