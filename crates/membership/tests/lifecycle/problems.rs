//! What the leader does about the problems that agents report.

use annulus_membership::SlotTotals;
use annulus_membership::{
    WarmUp,
    condition::{Code, conditions, stored_losses},
    reports::{Problem, Severity},
    waiting_for,
};
use annulus_ring::{Availability, NodeId, Step};

use crate::support::World;

fn cache() -> World {
    let config = World::cache(4, 1, WarmUp::Time { time_ms: 5_000 });
    let mut world = World::new(config);
    for node in ["a", "b", "c"] {
        world.agent(node, "z", 100);
    }
    world.found(&["a", "b"], true).unwrap();
    world.run_to_rest();
    world
}

pub(super) fn report(world: &mut World, node: &str, severity: Option<Severity>) {
    let problem = severity.map(|severity| Problem {
        data_loss: None,
        severity,
        message: "no RESTORE".to_owned(),
    });
    world
        .reports
        .set_problem(&NodeId::new(node).unwrap(), problem, world.now_ms);
}

fn run(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        world.now_ms += 1_000;
        world.nodes_act();
        world.leader_acts();
    }
}

#[test]
fn a_cache_join_waits_while_a_node_reports_a_blocking_problem_but_not_for_a_warning() {
    for (node, severity) in [
        ("a", Severity::Blocked),
        ("c", Severity::Blocked),
        ("c", Severity::Down),
        ("a", Severity::Busy),
    ] {
        let mut world = cache();
        world.join("c").unwrap();
        world.run_until("the warm-up", |world| world.step() == Some(Step::Copying));
        report(&mut world, node, Some(severity));
        run(&mut world, 30);
        assert_eq!(world.step(), Some(Step::Copying));
        let waits = waiting_for(
            &world.state,
            world.ring_state(),
            &world.reports,
            world.now_ms,
        );
        assert!(
            waits.contains(&format!("node {node}: no RESTORE")),
            "{waits:?}"
        );
        let found = conditions(
            &world.state,
            world.ring_state(),
            &SlotTotals::new(world.ring_state()),
            &world.reports,
            world.now_ms,
        );
        let problem = found
            .iter()
            .find(|condition| condition.code() == Code::NodeProblem);
        assert_eq!(problem.unwrap().node, NodeId::new(node).ok());
        report(&mut world, node, Some(Severity::Warning));
        run(&mut world, 60);
        assert!(world.owns(&NodeId::new("c").unwrap()));
    }
}

#[test]
fn a_node_is_down_while_its_store_is_down_despite_heartbeats() {
    let mut world = cache();
    let mut after = |severity, seconds| {
        report(&mut world, "a", severity);
        run(&mut world, seconds);
        world.ring_state().members[&NodeId::new("a").unwrap()].availability
    };
    assert_eq!(after(Some(Severity::Down), 8), Availability::Up);
    assert_eq!(after(Some(Severity::Down), 4), Availability::Down);
    assert_eq!(after(Some(Severity::Down), 60), Availability::Down);
    assert_eq!(after(None, 20), Availability::Down);
    assert_eq!(after(None, 20), Availability::Up);
}

#[test]
fn a_node_whose_store_is_down_can_be_drained() {
    let mut world = cache();
    report(&mut world, "a", Some(Severity::Down));
    world.drain("a").unwrap();
    run(&mut world, 60);
    assert_eq!(world.ring_state().members.len(), 1);
}

#[test]
fn a_report_of_lost_records_stays_until_its_own_directory_withdraws_it() {
    let mut world = World::new(World::config(4, 3));
    for node in ["a", "b", "c", "d"] {
        world.agent(node, node, 100);
    }
    world.found(&["a", "b", "c", "d"], true).unwrap();
    world.run_to_rest();
    let node = NodeId::new("a").unwrap();
    let loses = |world: &mut World| {
        let problem = Problem {
            data_loss: Some("slot 3".to_owned()),
            severity: Severity::Warning,
            message: "slot 3".to_owned(),
        };
        world
            .reports
            .set_problem(&node, Some(problem), world.now_ms);
        run(world, 1);
    };
    let shown = |world: &World| {
        let found = stored_losses(world.ring_state(), Some(&world.reports));
        found.iter().map(ToString::to_string).collect::<Vec<_>>()
    };

    loses(&mut world);
    assert_eq!(world.ring_state().losses.len(), 1);
    assert_eq!(shown(&world), [""; 0], "the node's status has the report");
    report(&mut world, "a", None);
    run(&mut world, 1);
    assert_eq!(world.ring_state().losses, []);

    loses(&mut world);
    world.drain("a").unwrap();
    world.run_to_rest();
    world.new_leader();
    run(&mut world, 5);
    let expected = "a may have lost acknowledged writes, as it last reported: slot 3";
    assert_eq!(shown(&world), [expected]);
}
