//! What a leader knows of slots when they get other names.

use super::support::World;
use annulus_membership::RingCommand;
use annulus_ring::NodeId;

/// The driver looks when it comes to it; a link may be open and a whole report there before. Forgotten
/// with what was said under the old names, it would not be said again.
#[test]
fn what_is_said_under_the_new_names_before_the_leaders_first_look_is_kept() {
    let mut world = World::new(World::config(2, 2));
    for (id, zone) in [("a", "z1"), ("b", "z2")] {
        world.agent(id, zone, 100);
    }
    world.found(&["a", "b"], false).unwrap();
    world.run_to_rest();
    world
        .ring_command(RingCommand::Convert {
            hash: None,
            layout: None,
            double: true,
        })
        .unwrap();
    world.run_until("the end of the conversion", |world| {
        world.ring_state().conversion.is_none()
    });
    let a = NodeId::new("a").unwrap();
    world.node_adopts(&a);

    world.new_leader();
    world.node_acts(&a);
    let told = world.reports.node(&a).unwrap().clone();
    assert!(told.retained.is_some(), "a whole report");
    world.leader_acts();
    assert_eq!(world.reports.node(&a).unwrap(), &told);
}
