//! The leader's reports when a conversion renumbers the slots.

use super::support::World;
use annulus_membership::{NodeReport, Report, RingCommand, reports::SlotReport};
use annulus_ring::{Epoch, NodeId};

fn doubled() -> World {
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
    world
}

/// An agent can reconnect and send a full report before the leader next reconciles. If the leader
/// discarded that report along with those under the old slot numbers, the agent would not resend it.
#[test]
fn the_leader_keeps_agent_reports_that_arrive_right_after_the_slot_count_doubles() {
    let mut world = doubled();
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

/// A new leader can take reports before it has looked at the ring, and so before it knows of the conversion.
#[test]
fn the_leader_asks_for_a_full_report_after_it_has_discarded_or_forgotten_progress() {
    for has_seen_the_ring in [true, false] {
        let (mut world, a) = (doubled(), NodeId::new("a").unwrap());
        world.new_leader();
        let (incarnation, now_ms) = (world.nodes[&a].incarnation, world.now_ms);
        world
            .reports
            .hello(a.clone(), incarnation, true, Epoch(0), now_ms);
        if has_seen_the_ring {
            world.leader_acts();
            // The first look forgets what came before it, so start again.
            world
                .reports
                .hello(a.clone(), incarnation, true, Epoch(0), now_ms);
        }
        let progress = Report {
            slots: vec![SlotReport::default()],
            ..Report::default()
        };
        world.reports.take(&a, progress, now_ms);
        world.leader_acts();
        assert!(
            !world.reports.needs_full_report(&a),
            "it would be discarded too"
        );

        world.node_acts(&a);
        assert!(world.reports.needs_full_report(&a), "{has_seen_the_ring}");
        world.link(&a).unwrap();
        world.node_acts(&a);
        world.leader_acts();
        assert!(!world.reports.needs_full_report(&a));
    }
}
