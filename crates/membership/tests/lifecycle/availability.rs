//! AVAILABLE: the leader restores writes to every slot whose replicas can fence and write.

use std::collections::BTreeSet;

use annulus_membership::{
    Change, ChangePhase, Outage, OutageCause, Report, RingCommand, burial::Doubt, joint_blocker,
    outages,
};
use annulus_ring::{Availability, FeatureLevel, NodeId, Replication, Step};

use super::support::World;

/// Twice the default down time, plus 20 s.
const BOUND_MS: u64 = 40_000;

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

fn ring_of(level: FeatureLevel, nodes: &[&str]) -> World {
    let mut world = World::at_level(level, World::config(3, 3));
    for node in nodes {
        world.agent(node, node, 100);
    }
    world.found(nodes, false).unwrap();
    world.run_to_rest();
    world
}

fn three() -> World {
    ring_of(FeatureLevel::NEWEST, &["a", "b", "c"])
}

/// Runs for `ms`, with `fault` applied to every report. Returns the leader's commands.
fn run(world: &mut World, ms: u64, fault: impl Fn(&str, &mut Report)) -> Vec<RingCommand> {
    let mut commands = Vec::new();
    for _ in 0..ms / 250 {
        for node in Vec::from_iter(world.nodes.keys().cloned()) {
            if !world.silent.contains(&node) {
                world.node_adopts(&node);
                let mut report = world.node_report(&node);
                fault(node.as_str(), &mut report);
                world.reports.take(&node, report, world.now_ms);
            }
        }
        commands.extend(world.leader_acts());
        world.now_ms += 250;
    }
    commands
}

fn stopped(world: &World) -> Vec<Outage> {
    outages(world.ring_state(), &world.reports, world.now_ms)
}

fn is_up(world: &World, node: &str) -> bool {
    world.ring_state().members[&id(node)].availability == Availability::Up
}

fn all_slots(world: &World) -> BTreeSet<annulus_ring::Slot> {
    world.ring_state().slots.slots().collect()
}

#[test]
fn replicas_that_are_still_catching_up_take_over() {
    for level in [FeatureLevel::FIRST, FeatureLevel::NEWEST] {
        let mut world = ring_of(level, &["a", "b", "c"]);
        let lagging = |node: &str, report: &mut Report| report.behind = u32::from(node != "c");
        for node in ["a", "b"] {
            world.falls_silent(&id(node));
            run(&mut world, 15_000, lagging);
            world.silent.clear();
            world.link(&id(node)).unwrap();
        }
        run(&mut world, 2_000, lagging);
        assert!(world.owns(&id("c")));
        world.falls_silent(&id("c"));
        run(&mut world, BOUND_MS, lagging);
        assert!(!world.owns(&id("c")));
        assert_eq!(stopped(&world), []);
        let ring = world.ring_state();
        assert_eq!(
            Doubt::about(ring, &ring.members[&id("c")]),
            Doubt::default()
        );
    }
}

#[test]
fn one_stalled_disk_fails_over_and_a_slow_fleet_does_not() {
    let mut world = three();
    let commands = run(&mut world, BOUND_MS, |_, report| {
        report.stalled_ms = Some(12_000)
    });
    assert_eq!(commands, []);
    run(&mut world, 25_000, |_, _| ());
    run(&mut world, 5_000, |node, report| {
        report.stalled_ms = (node == "a").then_some(12_000);
    });
    assert!(!is_up(&world, "a") && !world.owns(&id("a")));
    assert_eq!(stopped(&world), []);
}

#[test]
fn an_owner_that_cannot_call_its_replicas_loses_its_slots_until_it_can() {
    let mut world = three();
    let cut = |node: &str, report: &mut Report| {
        if node == "a" {
            report.failing = BTreeSet::from([id("b"), id("c")]);
        }
    };
    run(&mut world, BOUND_MS, cut);
    assert!(is_up(&world, "a") && !world.owns(&id("a")));
    assert_eq!(run(&mut world, 60_000, cut), []);
    assert_eq!(stopped(&world), []);
    run(&mut world, 5_000, |_, _| ());
    assert!(world.owns(&id("a")));
}

#[test]
fn no_slot_fails_over_when_no_successor_would_reach_a_quorum() {
    let mut world = three();
    let commands = run(&mut world, BOUND_MS, |node, report| {
        let peers = ["a", "b", "c"].into_iter().filter(|peer| *peer != node);
        report.failing = peers.map(id).collect();
    });
    assert_eq!(commands, []);
    let causes = stopped(&world)
        .into_iter()
        .map(|one| (one.cause, one.recoverable));
    assert_eq!(
        Vec::from_iter(causes),
        [(OutageCause::OwnerCutOff, false); 3]
    );
}

#[test]
fn an_old_replica_loses_its_slots_and_does_not_fence() {
    let mut world = three();
    let slots = all_slots(&world);
    let old = |node: &str, report: &mut Report| {
        if node == "a" {
            report.untrusted.clone_from(&slots);
        }
    };
    run(&mut world, 5_000, old);
    assert!(!world.owns(&id("a")));
    world.falls_silent(&id("b"));
    run(&mut world, BOUND_MS, old);
    assert!(world.owns(&id("b")), "only c could vouch for the writes");
    assert!(stopped(&world).iter().any(|one| !one.recoverable));
    run(&mut world, 5_000, |_, _| ());
    assert_eq!(stopped(&world), []);
}

#[test]
fn a_transition_waits_before_a_joint_step_that_would_stop_writes() {
    for (rf, w, r) in [(2, 2, 1), (3, 3, 1)] {
        let mut world = three();
        world.falls_silent(&id("c"));
        run(&mut world, 20_000, |_, _| ());
        let to = Replication { rf, w, r };
        world
            .change(Change::Replication { to, accept: true })
            .unwrap();
        run(&mut world, BOUND_MS, |_, _| ());
        assert!(world.step().is_some_and(|step| step < Step::Joint));
        let blocker = joint_blocker(world.ring_state(), &world.reports, world.now_ms);
        assert_eq!(blocker.map(|(node, _)| node), Some(id("c")));
        assert_eq!(stopped(&world), []);
        world.silent.clear();
        world.link(&id("c")).unwrap();
        world.run_until("the new quorums", |world| {
            world.ring_state().config.replication == to
        });
    }
}

#[test]
fn an_outgoing_replica_takes_over_after_a_rollback() {
    for step in [Step::Copying, Step::Joint, Step::Switched] {
        let mut world = three();
        let mut changes = Vec::new();
        for node in ["d", "e"] {
            world.agent(node, node, 100);
            changes.push(world.join(node).unwrap());
        }
        changes.extend(["b", "c"].map(|node| world.drain(node).unwrap()));
        world.run_until("the step", |world| world.step() == Some(step));
        world.falls_silent(&id("a"));
        let commands = run(&mut world, BOUND_MS, |_, _| ());
        let is_requeue = |command: &&RingCommand| matches!(command, RingCommand::Requeue { .. });
        assert_eq!(commands.iter().filter(is_requeue).count(), 1, "{step}");
        assert!(!world.owns(&id("a")), "{step}");
        assert_eq!(stopped(&world), [], "{step}");
        world.silent.clear();
        world.link(&id("a")).unwrap();
        world.run_until("the changes", |world| {
            (changes.iter()).all(|id| world.ring_state().changes[id].phase == ChangePhase::Done)
        });
    }
}
