//! The leader's reports when a conversion renumbers the slots.

use super::support::World;
use annulus_membership::{NodeReport, RingCommand};
use annulus_ring::NodeId;

/// An agent can reconnect and send a full report before the leader next reconciles. If the leader
/// discarded that report along with those under the old slot numbers, the agent would not resend it.
#[test]
fn the_leader_keeps_agent_reports_that_arrive_right_after_the_slot_count_doubles() {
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
    let response = world.reports.node(&a).unwrap().clone();
    assert!(response.retained.is_some(), "a whole report");
    world.leader_acts();
    let ready = true;
    assert_eq!(
        world.reports.node(&a).unwrap(),
        &NodeReport { ready, ..response }
    );
}
