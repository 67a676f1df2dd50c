//! Replica sets keep their zones while they move, and a ring can do without a zone that is lost.

use std::collections::BTreeSet;

use annulus_membership::{
    Change, Rejection, RingCommand, RingConfig, RingState, external::ExternalCommand,
    join_and_remove,
};
use annulus_ring::{FeatureLevel, Handle};

use super::{
    operator::{confirmed, join, remove, remove_accepting},
    suite::{World, config, id},
};

/// A new move's sets span as many zones as the current sets or the goals. By induction, no set on a slot's way
/// spans fewer zones than both its start and its end.
pub fn check_opened(before: &RingState, after: &RingState, command: &RingCommand) {
    let (RingCommand::External(ExternalCommand::Open { .. }), Some(transition)) =
        (command, &before.transition)
    else {
        return;
    };
    let span = |set: &[Handle]| {
        let members = set.iter().map(|handle| before.by_handle(*handle).unwrap());
        let pending = &transition.afterwards.zones;
        let zones = members.map(|member| pending.get(&member.node_id).unwrap_or(&member.zone));
        zones.collect::<BTreeSet<_>>().len()
    };
    let opened = &after.external.moves[&after.external.last_move];
    for (slot, new) in opened.slots.iter().zip(&opened.other_sets) {
        let (old, goal) = (before.slots.list(*slot), &transition.target[slot]);
        assert!(
            span(new) >= span(old).min(span(goal)),
            "ZONE-SPREAD: slot {slot} passes {new:?} between {old:?} and {goal:?}"
        );
    }
}

/// Six members in three zones, with the joins of five more. Two of those are in a fourth zone.
pub fn growing_into_a_fourth_zone(level: FeatureLevel) -> World {
    let config = RingConfig {
        slot_bits: 7,
        ..config(3)
    };
    let mut world = World::declared_at(level, config, 6);
    world.bootstrap();
    world.work(None);
    for zone in ["z3", "z3", "z0", "z1", "z2"] {
        let node = world.add_node(zone);
        world.change(join(&node)).unwrap();
    }
    world
}

#[test]
fn joins_in_a_new_zone_never_put_two_replicas_in_one_zone() {
    growing_into_a_fourth_zone(FeatureLevel::NEWEST).settle();
}

#[test]
fn the_replicas_of_a_lost_zone_are_rebuilt_in_the_others_once_that_is_accepted() {
    let mut world = World::serving(3, 6);
    let [first, last] = [id("n2"), id("n5")];
    for node in [&first, &last] {
        world.fail_over(node);
        world.lose(node);
    }
    world.change(remove(&first)).unwrap();
    world.pass_time();
    let refused = world.change(remove(&last));
    assert!(
        matches!(refused, Err(Rejection::EmptiesZone { .. })),
        "QUEUE: {refused:?}"
    );
    world.change(remove_accepting(&last)).unwrap();
    world.settle();
    assert_eq!(world.ring().members.len(), 4);
    assert!(world.slots().all(|slot| world.replicas(slot).len() == 3));
}

#[test]
fn a_dead_member_gives_way_to_a_node_in_another_zone_by_the_advised_changes() {
    for (zone, loses_zone) in [("z3", false), ("z0", true)] {
        let mut world = World::serving(3, 3);
        let (dead, spare) = (id("n2"), world.add_node(zone));
        world.fail_over(&dead);
        world.lose(&dead);
        let steps = join_and_remove(world.ring(), &dead, &spare, &confirmed());
        assert_eq!(steps[1] == remove_accepting(&dead), loses_zone);
        assert!(matches!(steps[0], Change::Join { accept: false, .. }));
        for step in steps {
            world.change(step).unwrap();
            world.lead(0);
        }
        world.settle();
        assert!(
            world
                .slots()
                .all(|slot| world.replicas(slot).contains(&spare))
        );
    }
}
