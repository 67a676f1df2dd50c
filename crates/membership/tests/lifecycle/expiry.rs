//! The leader forgets nodes that registered, never became members and went away.

use annulus_membership::{Change, Rejection, RingCommand, SlotReport, steps::FORGET_AFTER_MS};
use annulus_ring::{Epoch, FeatureLevel, Incarnation, NodeId, Position, SessionId, Slot};

use crate::support::{NEWEST, World};

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// A ring of the members a to d, and the registered node x.
fn cluster(level: u32) -> World {
    let mut world = World::at_level(FeatureLevel(level), World::config(4, 3));
    for node in ["a", "b", "c", "d", "x"] {
        world.agent(node, "z", 100);
    }
    world.found(&["a", "b", "c", "d"], true).unwrap();
    world.run_to_rest();
    world
}

/// Lets `ms` pass, and returns the nodes that the leader then forgets.
fn forgotten_after(world: &mut World, ms: u64) -> Vec<String> {
    world.leader_acts();
    world.now_ms += ms;
    world.nodes_act();
    let commands = std::iter::from_fn(|| world.leader_acts()).take(20);
    commands
        .filter_map(|command| match command {
            RingCommand::Forget { node } => Some(node.to_string()),
            _ => None,
        })
        .collect()
}

#[test]
fn a_node_that_never_joined_is_forgotten_after_an_hour_away_and_can_return() {
    let mut world = cluster(NEWEST);
    assert!(forgotten_after(&mut world, 2 * FORGET_AFTER_MS).is_empty());
    world.falls_silent(&id("x"));
    assert!(forgotten_after(&mut world, FORGET_AFTER_MS - 1).is_empty());
    let epoch = world.ring_state().epoch;
    assert_eq!(forgotten_after(&mut world, 1), ["x"]);
    assert_eq!(world.ring_state().epoch, epoch);
    assert!(world.reports.node(&id("x")).is_none());

    world.silent.clear();
    world.link(&id("x")).unwrap();
    assert_eq!(world.nodes[&id("x")].incarnation, Incarnation(2));
    world.join("x").unwrap();
    world.run_to_rest();
    assert!(world.ring_state().members.contains_key(&id("x")));
}

#[test]
fn a_new_leader_or_a_brief_return_restarts_the_hour() {
    let reconnect = |world: &mut World| {
        world.link(&id("x")).unwrap();
        world.falls_silent(&id("x"));
    };
    let events: [fn(&mut World); 2] = [World::new_leader, reconnect];
    for event in events {
        let mut world = cluster(NEWEST);
        world.falls_silent(&id("x"));
        assert!(forgotten_after(&mut world, FORGET_AFTER_MS - 1).is_empty());
        event(&mut world);
        assert!(forgotten_after(&mut world, FORGET_AFTER_MS - 1).is_empty());
        assert_eq!(forgotten_after(&mut world, 1), ["x"]);
    }
}

#[test]
fn a_node_that_a_stored_plan_names_does_not_expire() {
    let mut world = cluster(NEWEST);
    let replace = Change::Replace {
        node: id("a"),
        by: id("x"),
        removal: None,
        accept: false,
    };
    world.plan(&[replace]).unwrap();
    world.falls_silent(&id("x"));
    assert!(forgotten_after(&mut world, FORGET_AFTER_MS).is_empty());
}

#[test]
fn before_the_bootstrap_only_nodes_without_a_queued_join_expire() {
    let mut world = World::new(World::config(4, 3));
    for node in ["x", "y"] {
        world.agent(node, "z", 100);
        world.falls_silent(&id(node));
    }
    world.join("x").unwrap();
    assert_eq!(forgotten_after(&mut world, FORGET_AFTER_MS), ["y"]);
}

#[test]
fn a_removed_members_directory_stays_refused_although_its_name_was_used_again() {
    let mut world = cluster(NEWEST);
    world.drain("d").unwrap();
    world.run_to_rest();
    let removed = world.nodes[&id("d")].clone();
    world.falls_silent(&id("d"));
    assert!(forgotten_after(&mut world, FORGET_AFTER_MS).is_empty());

    for node in ["d", "x"] {
        world.agent(node, "z", 100);
        world.falls_silent(&id(node));
    }
    assert_eq!(forgotten_after(&mut world, FORGET_AFTER_MS), ["x"]);
    world.nodes.insert(id("d"), removed);
    let refused = world.link(&id("d"));
    assert!(matches!(refused, Err(Rejection::RemovedIncarnation { .. })));
}

#[test]
fn the_digests_that_an_owner_computed_for_a_removed_member_are_dropped() {
    let mut world = cluster(NEWEST);
    // No other report names this slot, so none restores a digest that was wrongly dropped.
    let (slot, peers) = (Slot(99), ["b", "d"].map(id));
    let mut report = world.node_report(&id("a"));
    report.slots.extend(peers.clone().map(|peer| SlotReport {
        slot,
        digest: Some((Position::new(Epoch(1), 0), [0; 32], 0)),
        for_gainer: Some(peer),
        ..SlotReport::default()
    }));
    let now_ms = world.now_ms;
    world.reports.take(&id("a"), report, now_ms);
    world.drain("d").unwrap();
    world.run_to_rest();
    world.leader_acts();
    let owner = world.reports.node(&id("a")).unwrap();
    let kept = peers.map(|peer| owner.source_digest(SessionId(0), slot, &peer).is_some());
    assert_eq!(kept, [true, false]);
}
