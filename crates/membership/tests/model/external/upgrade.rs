//! Work that began at an earlier feature level continues at the newest one.

use annulus_membership::{Command, Rejection, external::Task};
use annulus_ring::FeatureLevel;

use super::{
    operator::remove_accepting,
    suite::{World, config, id},
    zones::growing_into_a_fourth_zone,
};

#[test]
fn a_task_that_was_claimed_at_level_6_finishes_after_the_upgrade() {
    for task in [Task::Copy, Task::Fence, Task::Activate] {
        let mut world = growing_into_a_fourth_zone(FeatureLevel(6));
        let run = world.reach(task);
        let level = FeatureLevel::NEWEST;
        world.apply(None, Command::RaiseLevel { level });
        if let Some(activation) = world.complete(&run) {
            world.complete(&activation);
        }
        world.settle();
    }
}

#[test]
fn level_6_keeps_a_claim_during_maintenance_and_refuses_to_lose_a_zone() {
    let mut world = World::declared_at(FeatureLevel(6), config(3), 5);
    world.bootstrap();
    let (joiner, _) = world.join_new();
    let copy = world.reach(Task::Copy);
    world.maintain(&joiner, true).unwrap();
    world.complete(&copy);
    let refused = world.change(remove_accepting(&id("n2")));
    assert!(matches!(refused, Err(Rejection::FeatureLevelTooLow { .. })));
}
