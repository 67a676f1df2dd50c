//! Work that began at an earlier feature level continues at the newest one.

use annulus_membership::{Command, external::Task};
use annulus_ring::FeatureLevel;

use super::zones::growing_into_a_fourth_zone;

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
