//! CONTAINED: the healthy members go on while one is faulty, and a stuck change yields to a later one.

use annulus_membership::{
    Change, ChangeId, ChangePhase, ForcedRemoval, Report, RingCommand, RingConfig, WarmUp,
    health::STANDING_MS,
    reports::{Problem, Severity},
    restart,
};
use annulus_ring::{FeatureLevel, Step};

use super::{
    availability::{id, is_up, run, stopped},
    support::{NEWEST, World},
};

const NINE: [&str; 9] = ["a1", "b1", "c1", "a2", "b2", "c2", "a3", "b3", "c3"];

/// A ring whose nodes are in the zones that their names begin with.
fn ring_of(level: u32, config: RingConfig, nodes: &[&str]) -> World {
    let mut world = World::at_level(FeatureLevel(level), config);
    for node in nodes {
        world.agent(node, &node[..1], 100);
    }
    world.found(nodes, true).unwrap();
    world.run_to_rest();
    world
}

fn idle(world: &mut World, ms: u64) -> Vec<RingCommand> {
    run(world, ms, |_, _| ())
}

fn dies(world: &mut World, node: &str) {
    world.falls_silent(&id(node));
    world.run_until("the node is marked down", |world| !is_up(world, node));
}

fn phase(world: &World, change: ChangeId) -> ChangePhase {
    world.ring_state().changes[&change].phase.clone()
}

fn requeues(commands: &[RingCommand]) -> usize {
    let is_requeue = |command: &&RingCommand| matches!(command, RingCommand::Requeue { .. });
    commands.iter().filter(is_requeue).count()
}

fn remove_dead(world: &mut World, node: &str, is_stopped: bool) -> ChangeId {
    dies(world, node);
    let removal = ForcedRemoval {
        stopped: is_stopped.then(|| "seen".to_owned()),
        ..ForcedRemoval::default()
    };
    let node = id(node);
    world.change(Change::Remove { node, removal }).unwrap()
}

/// No node finishes a copy.
fn without_copies(_: &str, report: &mut Report) {
    report.slots.iter_mut().for_each(|slot| slot.copied = None);
}

#[test]
fn a_dead_member_leaves_a_cache_with_one_replica_at_once() {
    let config = World::cache(5, 1, WarmUp::Time { time_ms: 600_000 });
    for stopped in [false, true] {
        let mut world = ring_of(NEWEST, config.clone(), &NINE[..3]);
        let removal = remove_dead(&mut world, "c1", stopped);
        run(&mut world, 5_000, without_copies);
        assert_eq!(
            phase(&world, removal),
            ChangePhase::Done,
            "stopped: {stopped}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_second_drain_joins_the_first_instead_of_receiving_its_slots() {
    let mut world = ring_of(NEWEST, World::config(6, 3), &NINE);
    let first = world.drain("a1").unwrap();
    run(&mut world, 5_000, without_copies);
    assert_eq!(world.step(), Some(Step::Copying));
    let second = world.drain("a2").unwrap();
    let commands = run(&mut world, 5_000, without_copies);
    assert_eq!(requeues(&commands), 1);
    assert_eq!(phase(&world, first), phase(&world, second));
    world.run_to_rest();
    assert_eq!(world.ring_state().members.len(), 7);
}

#[test]
#[ignore = "slow"]
fn a_drain_keeps_its_finished_copies_unless_the_second_leaver_is_full() {
    for is_full in [false, true] {
        let mut world = ring_of(NEWEST, World::config(6, 3), &NINE);
        world.drain("a1").unwrap();
        let fault = |node: &str, report: &mut Report| {
            if node == "a2" {
                // All copies but one are done.
                let incoming = report
                    .slots
                    .iter_mut()
                    .filter(|progress| progress.copied.is_some());
                incoming.take(1).for_each(|progress| progress.copied = None);
                report.full = is_full;
            }
        };
        run(&mut world, 8_000, fault);
        assert_eq!(world.step(), Some(Step::Copying));
        world.drain("a2").unwrap();
        assert_eq!(
            requeues(&run(&mut world, 5_000, fault)),
            usize::from(is_full)
        );
    }
}

#[test]
fn a_drain_of_the_joiner_or_of_a_bystander_restarts_nothing() {
    for leaver in ["a4", "b1"] {
        let mut world = ring_of(NEWEST, World::config(6, 3), &NINE);
        world.agent("a4", "a", 100);
        world.join("a4").unwrap();
        run(&mut world, 5_000, without_copies);
        world.drain(leaver).unwrap();
        assert_eq!(requeues(&run(&mut world, 5_000, without_copies)), 0);
    }
}

#[test]
#[ignore = "slow"]
fn a_member_that_returns_regains_its_slots_while_a_join_waits_for_a_dead_node() {
    let mut world = ring_of(NEWEST, World::config(7, 3), &NINE);
    world.agent("a4", "a", 100);
    world.join("a4").unwrap();
    run(&mut world, 5_000, without_copies);
    dies(&mut world, "a4");
    dies(&mut world, "b1");
    idle(&mut world, STANDING_MS);
    assert!(!world.owns(&id("b1")));
    world.silent.remove(&id("b1"));
    world.link(&id("b1")).unwrap();
    idle(&mut world, 60_000);
    assert_eq!(world.step(), Some(Step::Copying));
    let owned = world.ring_state().shares()[&id("b1")].1;
    assert!(owned.abs_diff(128 / 9) <= 1, "{owned}");
    assert_eq!(idle(&mut world, 20_000), []);
}

#[test]
fn a_member_whose_disk_hangs_does_not_stand_in_for_a_peer() {
    let mut world = ring_of(NEWEST, World::config(3, 3), &NINE[..3]);
    // Two slow disks of three are no outliers, so both stay marked up.
    run(&mut world, 15_000, |node, report| {
        report.stalled_ms = (node != "c1").then_some(12_000);
    });
    assert!(is_up(&world, "a1"));
    let requested = [id("c1")].into();
    let answer = restart::assess(world.ring_state(), &world.reports, &requested, world.now_ms);
    assert!(!answer.unwrap().together);
}

fn reports_problem(world: &mut World, node: &str, severity: Severity) {
    let (message, data_loss) = ("it fails".to_owned(), None);
    let problem = Problem {
        severity,
        message,
        data_loss,
    };
    world
        .reports
        .set_problem(&id(node), Some(problem), world.now_ms);
}

#[test]
#[ignore = "slow"]
fn a_cache_slot_leaves_an_owner_that_fails_around_the_switch() {
    let config = RingConfig {
        soak_ms: 600_000,
        ..World::cache(5, 2, WarmUp::Time { time_ms: 1_000 })
    };
    for victim in ["a1", "a2", "a3", "a4"] {
        // An agent whose store is down still acknowledges epochs.
        for agent_runs in [false, true] {
            let mut world = ring_of(NEWEST, config.clone(), &["a1", "a2", "a3"]);
            world.agent("a4", "a", 100);
            world.join("a4").unwrap();
            world.run_until("the soak", |world| world.step() == Some(Step::Switched));
            match agent_runs {
                true => reports_problem(&mut world, victim, Severity::Down),
                false => world.falls_silent(&id(victim)),
            }
            let commands = idle(&mut world, 60_000);
            assert!(requeues(&commands) <= 1, "{victim}, {agent_runs}");
            assert_eq!(stopped(&world), [], "{victim}, {agent_runs}");
        }
    }
}

/// A cache of five nodes, in which `change` has reached `step`, or has ended without that step.
fn cache_at(rf: u8, change: &str, step: Step) -> World {
    let config = RingConfig {
        soak_ms: 600_000,
        ..World::cache(4, rf, WarmUp::Time { time_ms: 1_000 })
    };
    let mut world = ring_of(NEWEST, config, &["a1", "a2", "a3", "a4"]);
    world.agent("a5", "a", 100);
    match change {
        "join" => world.join("a5").unwrap(),
        "drain" => world.drain("a1").unwrap(),
        _ => remove_dead(&mut world, "a1", false),
    };
    world.run_until("the step", |world| world.step() >= Some(step));
    world
}

#[test]
#[ignore = "slow"]
fn a_cache_slot_is_served_while_any_replica_runs_whichever_two_nodes_fail_in_a_change() {
    let nodes = ["a1", "a2", "a3", "a4", "a5"];
    let pairs = (0..5).flat_map(|first| (0..=first).map(move |other| [nodes[first], nodes[other]]));
    let (mut promotions, mut rollbacks) = (0, 0);
    for victims in pairs {
        for (rf, change) in [(2, "join"), (2, "drain"), (2, "remove"), (3, "drain")] {
            for step in [Step::Copying, Step::Joint, Step::Switched] {
                let mut world = cache_at(rf, change, step);
                victims
                    .iter()
                    .for_each(|victim| world.falls_silent(&id(victim)));
                let commands = idle(&mut world, 40_000);
                let is_promotion =
                    |command: &&_| matches!(command, RingCommand::PromoteIncoming { .. });
                promotions += commands.iter().filter(is_promotion).count();
                rollbacks += requeues(&commands);
                let ring = world.ring_state();
                for slot in stopped(&world).into_iter().flat_map(|outage| outage.slots) {
                    let sets = ring.sets(slot);
                    let replicas = sets.old.iter().chain(sets.read_set());
                    let mut members = replicas.map(|handle| ring.by_handle(*handle).unwrap());
                    assert!(
                        !members.any(|member| is_up(&world, member.node_id.as_str())),
                        "{victims:?} at {step:?} of a {change}, rf {rf}: {sets:?}"
                    );
                }
            }
        }
    }
    assert!(promotions > 0 && rollbacks > 0, "{promotions}, {rollbacks}");
}

#[test]
fn a_new_replica_is_promoted_only_in_place_of_a_switched_owner_that_is_down() {
    for (step, is_down) in [
        (Step::Joint, true),
        (Step::Switched, false),
        (Step::Switched, true),
    ] {
        let mut world = cache_at(2, "drain", step);
        let ring = world.ring_state();
        let (slot, new) = ring
            .transition
            .as_ref()
            .unwrap()
            .target
            .first_key_value()
            .unwrap();
        let name = |at: usize| ring.by_handle(new[at]).unwrap().node_id.clone();
        let owner = ring.by_handle(ring.sets(*slot).owner().unwrap()).unwrap();
        let (slots, owner, successor) = (vec![*slot], owner.node_id.clone(), name(1));
        if is_down {
            let down = RingCommand::Availability {
                incarnation: ring.members[&owner].incarnation,
                node: owner,
                availability: annulus_ring::Availability::Down,
                others: Vec::new(),
            };
            world.ring_command(down).unwrap();
        }
        let promoted = world.ring_command(RingCommand::PromoteIncoming { successor, slots });
        assert_eq!(promoted.is_ok(), is_down && step == Step::Switched);
    }
}

#[test]
fn a_drain_of_a_faulty_joiner_aborts_its_join() {
    let config = World::cache(5, 2, WarmUp::Time { time_ms: 600_000 });
    let mut world = ring_of(NEWEST, config, &NINE[..3]);
    world.agent("a2", "a", 100);
    let join = world.join("a2").unwrap();
    run(&mut world, 5_000, without_copies);
    reports_problem(&mut world, "a2", Severity::Warning);
    let drain = world.drain("a2").unwrap();
    run(&mut world, 5_000, without_copies);
    assert_eq!(phase(&world, join), ChangePhase::Aborted);
    assert!(phase(&world, drain).ended());
}
