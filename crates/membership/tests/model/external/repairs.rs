//! Missing replicas are restored without waiting for a member that is down, if another one can take them.

use annulus_membership::{
    ChangePhase,
    external::{ExternalCommand, Task},
};
use annulus_ring::{Availability, Generation};

use super::{
    operator::remove,
    suite::{World, id},
};

/// n3 and n6 share the zone of n0, so they inherit its slots.
fn check_repaired_without_n3(world: &mut World) {
    world.pass_time();
    for slot in world.slots() {
        let set = world.replicas(slot);
        assert!(
            set.len() == 3 && !set.contains(&id("n0")),
            "NEVER-STUCK: slot {slot} has {set:?}"
        );
    }
    assert!(world.ring().transition.is_none(), "NEVER-STUCK");
    world.set_running(&id("n3"), true);
    world.mark(&id("n3"), Availability::Up).unwrap();
    world.settle();
    let held = |node| {
        world
            .slots()
            .filter(|slot| world.replicas(*slot).contains(&id(node)))
            .count()
    };
    assert_eq!(held("n3"), held("n6"));
}

#[test]
fn a_removal_avoids_a_member_that_is_down_and_gives_it_its_share_later() {
    for is_down_first in [true, false] {
        let mut world = World::serving(3, 9);
        world.fail_over(&id("n0"));
        world.lose(&id("n0"));
        if is_down_first {
            world.fail_over(&id("n3"));
        }
        let removal = world.change(remove(&id("n0"))).unwrap();
        if !is_down_first {
            world.reach(Task::Copy);
            world.fail_over(&id("n3"));
        }
        check_repaired_without_n3(&mut world);
        assert_eq!(world.ring().changes[&removal].phase, ChangePhase::Done);
    }
}

#[test]
fn replicas_that_a_recovery_has_dropped_are_restored_while_a_member_is_down() {
    let mut world = World::serving(3, 9);
    world.fail_over(&id("n0"));
    world.lose(&id("n0"));
    let (reason, generation) = ("test".to_owned(), Generation(0));
    world
        .external(ExternalCommand::Recover { reason, generation })
        .unwrap();
    let surveys: Vec<_> = world
        .survivors()
        .iter()
        .map(|node| world.survey(node))
        .collect();
    world.adopt(&surveys);
    world.work(None);
    world.fail_over(&id("n3"));
    world.pause(false).and(world.hold(false)).unwrap();
    check_repaired_without_n3(&mut world);
}
