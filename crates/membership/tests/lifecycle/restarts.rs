//! Planned restarts and rebuilds: the handover before a stop, and readiness after a start.

use std::collections::BTreeSet;

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, ChangePhase, ForcedRemoval, HandOver, OutageCause, Rejection, Report, Requester,
    RingCommand, RingConfig, WarmUp,
    condition::{Code, conditions},
    directive,
    removal::AtRisk,
    reports::Severity,
    restart,
};
use annulus_ring::{FeatureLevel, Step};

use super::{
    availability::{id, is_up, run, stopped},
    problems::report,
    support::World,
};

const SIX: [&str; 6] = ["a1", "b1", "c1", "a2", "b2", "c2"];
const AWAY_MS: u64 = 120_000;

/// A ring whose nodes are in the zones that their names begin with.
pub(super) fn ring_of(level: FeatureLevel, config: RingConfig, nodes: &[&str]) -> World {
    let mut world = World::at_level(level, config);
    nodes
        .iter()
        .for_each(|node| world.agent(node, &node[..1], 100));
    world.found(nodes, true).unwrap();
    world.run_to_rest();
    world
}

fn ring(nodes: &[&str]) -> World {
    ring_of(FeatureLevel::NEWEST, World::config(5, 3), nodes)
}

pub(super) fn directive_of(world: &mut World, node: &str) -> annulus_membership::Directive {
    let ring = &world.state.rings[&world.ring];
    world.reports.see(&world.state, ring, world.now_ms);
    directive(&world.state, ring, &mut world.reports, &id(node))
}

/// Has the nodes ask to stop, waits until each may, and stops them. Returns the leader's commands.
pub(super) fn stop(world: &mut World, nodes: &[&str]) -> Vec<RingCommand> {
    let mut commands = Vec::new();
    for _ in 0..40 {
        commands.extend(run(world, 250, |node, report| {
            report.stopping_ms = nodes.contains(&node).then_some(AWAY_MS);
        }));
        if nodes.iter().all(|node| directive_of(world, node).may_exit) {
            nodes.iter().for_each(|node| world.falls_silent(&id(node)));
            return commands;
        }
    }
    panic!("{nodes:?} may never exit");
}

pub(super) fn start(world: &mut World, node: &str) {
    world.silent.remove(&id(node));
    world.link(&id(node)).unwrap();
}

fn idle(world: &mut World, ms: u64) -> Vec<RingCommand> {
    run(world, ms, |_, _| ())
}

fn in_maintenance(world: &World, node: &str) -> bool {
    world.ring_state().maintenance.contains_key(&id(node))
}

fn has_failover(commands: &[RingCommand]) -> bool {
    commands.iter().any(|command| match command {
        RingCommand::HandOvers(steps) => matches!(steps[0], HandOver::Intend { .. }),
        command => matches!(command, RingCommand::Availability { .. }),
    })
}

fn maintain(world: &mut World, node: &str) {
    let command = RingCommand::Maintain {
        node: id(node),
        for_ms: Some(3_600_000),
        accept: false,
    };
    world.ring_command(command).unwrap();
}

fn assess(world: &World, node: &str) -> restart::Restart {
    let nodes = BTreeSet::from([id(node)]);
    restart::assess(world.ring_state(), &world.reports, &nodes, world.now_ms).unwrap()
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_gated_on_readiness_causes_no_outage_or_failover() {
    let mut world = ring(&SIX);
    for node in SIX {
        let mut commands = stop(&mut world, &[node]);
        assert!(!world.owns(&id(node)) && in_maintenance(&world, node));
        world.new_leader();
        commands.extend(idle(&mut world, 15_000));
        assert_eq!(stopped(&world), []);
        start(&mut world, node);
        assert!(
            !directive_of(&mut world, node).ready,
            "it has not reported yet"
        );
        let lags = |other: &str, report: &mut Report| report.catching_up = u32::from(other == node);
        commands.extend(run(&mut world, 2_000, lags));
        assert!(!directive_of(&mut world, node).ready && !world.owns(&id(node)));
        commands.extend(idle(&mut world, 500));
        assert!(directive_of(&mut world, node).ready && !in_maintenance(&world, node));
        assert!(!has_failover(&commands));
    }
    world.run_to_rest();
    assert!(SIX.iter().all(|node| world.owns(&id(node))));
}

#[test]
#[ignore = "slow"]
fn a_node_hands_over_every_slot_at_every_step_of_a_join_of_three() {
    let mut outgoing_owners = 0;
    for step in &Step::ALL[..7] {
        for node in SIX {
            let config = RingConfig {
                soak_ms: 20_000,
                ..World::config(6, 3)
            };
            let mut world = ring_of(FeatureLevel::NEWEST, config, &SIX);
            let joins = ["a3", "b3", "c3"].map(|node| {
                world.agent(node, &node[..1], 100);
                world.join(node).unwrap()
            });
            world.run_until("the step", |world| world.step() == Some(*step));
            let mut commands = stop(&mut world, &[node]);
            assert!(!world.owns(&id(node)), "{node} at {step}");
            let ring = world.ring_state();
            let mut sets = ring.slots.slots().map(|slot| ring.sets(slot));
            let is_outgoing = sets.any(|sets| !sets.new.contains(&sets.old[0]));
            outgoing_owners += u32::from(is_outgoing && world.step() > Some(Step::Prepared));
            commands.extend(idle(&mut world, 15_000));
            assert_eq!(stopped(&world), []);
            assert!(!has_failover(&commands));
            let is_requeue = |command: &RingCommand| matches!(command, RingCommand::Requeue { .. });
            assert!(
                *step >= Step::Joint || !commands.iter().any(is_requeue),
                "the copies were discarded for {node} at {step}"
            );
            start(&mut world, node);
            world.run_to_rest();
            let changes = &world.ring_state().changes;
            assert!(
                joins
                    .iter()
                    .all(|id| changes[id].phase == ChangePhase::Done)
            );
        }
    }
    assert!(outgoing_owners > 0, "no slot needed an outgoing owner");
}

#[test]
fn an_outgoing_replica_never_owns_a_slot_from_the_joint_step_on() {
    let mut world = ring(&SIX);
    world.drain("a1").unwrap();
    world.run_until("step 5", |world| world.step() == Some(Step::Verified));
    let begin = |world: &World| {
        let ring = world.ring_state();
        let mut moving = ring.transition.as_ref().unwrap().target.keys();
        let outgoing = ring.members[&id("a1")].handle;
        let slot = *moving
            .find(|slot| ring.slots.list(**slot).contains(&outgoing))
            .unwrap();
        let owner = ring.by_handle(ring.slots.list(slot)[0]).unwrap();
        RingCommand::HandOvers(vec![HandOver::Begin {
            owner: owner.node_id.clone(),
            successor: id("a1"),
            slots: vec![slot],
        }])
    };
    world.ring_command(begin(&world)).unwrap();
    world.run_until("the handover", |world| world.owns(&id("a1")));
    world.run_until("step 6", |world| world.step() == Some(Step::Joint));
    assert!(!world.owns(&id("a1")));
    let refused = world.ring_command(begin(&world));
    assert!(matches!(refused, Err(Rejection::BadWave { .. })));
}

#[test]
fn a_node_exits_at_once_where_a_handover_cannot_help() {
    let mut single = ring_of(FeatureLevel::NEWEST, World::config(5, 1), &SIX);
    assert_eq!(stop(&mut single, &["a1"]), []);
    start(&mut single, "a1");
    assert!(directive_of(&mut single, "a1").ready);

    let mut paused = ring(&SIX);
    let reason = Some("testing".to_owned());
    paused.ring_command(RingCommand::Pause { reason }).unwrap();
    stop(&mut paused, &["a1"]);
    assert!(paused.owns(&id("a1")));
    assert!(has_failover(&idle(&mut paused, 15_000)));
    start(&mut paused, "a1");
    idle(&mut paused, 1_000);
    assert!(
        directive_of(&mut paused, "a1").ready,
        "there is no hold-down"
    );
}

#[test]
fn nodes_that_all_stopped_can_be_started_one_by_one_gated_on_readiness() {
    let mut world = ring(&SIX);
    stop(&mut world, &SIX);
    idle(&mut world, 15_000);
    for (at, node) in SIX.into_iter().enumerate() {
        start(&mut world, node);
        // A replica cannot catch up with an owner that is not running.
        for _ in 0..20 {
            let ring = world.ring_state().clone();
            run(&mut world, 250, |node, report| {
                let handle = ring.members[&id(node)].handle;
                let lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
                let owners = lists.filter(|list| list.contains(&handle));
                let owners = owners.map(|list| ring.by_handle(list[0]).unwrap().node_id.as_str());
                report.catching_up =
                    owners.filter(|owner| !SIX[..=at].contains(owner)).count() as u32;
            });
        }
        assert!(directive_of(&mut world, node).ready, "{node}");
    }
    assert_eq!(stopped(&world), []);
}

#[test]
#[ignore = "slow"]
fn a_node_that_does_not_return_is_marked_down_when_its_maintenance_ends() {
    let mut world = ring(&SIX);
    stop(&mut world, &["a1"]);
    idle(&mut world, AWAY_MS - 10_000);
    assert!(is_up(&world, "a1"));
    idle(&mut world, 30_000);
    assert!(!is_up(&world, "a1") && !in_maintenance(&world, "a1"));
}

#[test]
fn a_node_that_is_away_for_maintenance_does_not_count_toward_write_quorums() {
    let mut world = ring(&SIX[..3]);
    stop(&mut world, &["a1"]);
    world.falls_silent(&id("b1"));
    idle(&mut world, 15_000);
    let outages = stopped(&world);
    assert_eq!(
        outages
            .iter()
            .map(|outage| outage.slots.len())
            .sum::<usize>(),
        32
    );
    assert!(
        outages
            .iter()
            .any(|outage| outage.cause == OutageCause::NoWriteQuorum)
    );
}

#[test]
fn a_restart_neither_shortens_nor_ends_an_operators_maintenance() {
    let mut world = ring(&SIX);
    maintain(&mut world, "a1");
    let before = world.ring_state().maintenance.clone();
    stop(&mut world, &["a1"]);
    start(&mut world, "a1");
    idle(&mut world, 1_000);
    assert!(directive_of(&mut world, "a1").ready);
    assert_eq!(world.ring_state().maintenance, before);
}

#[test]
fn a_stopped_cache_node_is_marked_down_so_that_writers_skip_it() {
    let config = World::cache(5, 2, WarmUp::default());
    let mut world = ring_of(FeatureLevel::NEWEST, config, &SIX);
    stop(&mut world, &["a1"]);
    assert!(!world.owns(&id("a1")));
    idle(&mut world, 5_000);
    assert!(is_up(&world, "a1"), "a quick restart keeps its entries");
    idle(&mut world, 10_000);
    assert!(!is_up(&world, "a1"));
}

fn set_maintenance(world: &mut World, for_ms: Option<u64>) {
    let (node, accept) = (id("a1"), true);
    world
        .ring_command(RingCommand::Maintain {
            node,
            for_ms,
            accept,
        })
        .unwrap();
    idle(world, 3_000);
}

/// A cache whose member a1 is in an operator's maintenance.
fn maintained_cache(level: FeatureLevel, rf: u8) -> World {
    let mut world = ring_of(level, World::cache(3, rf, WarmUp::None), &SIX[..3]);
    idle(&mut world, 10_000);
    set_maintenance(&mut world, Some(AWAY_MS));
    assert!(is_up(&world, "a1"));
    world
}

#[test]
fn a_cache_replica_in_maintenance_is_marked_down_before_it_exits_and_until_it_starts() {
    let mut world = maintained_cache(FeatureLevel::NEWEST, 3);
    let mut stopping = world.node_report(&id("a1"));
    stopping.stopping_ms = Some(AWAY_MS);
    world.reports.take(&id("a1"), stopping, world.now_ms);
    assert!(!directive_of(&mut world, "a1").may_exit);
    idle(&mut world, 1_000);
    assert!(!is_up(&world, "a1") && directive_of(&mut world, "a1").may_exit);
    world.falls_silent(&id("a1"));
    set_maintenance(&mut world, None);
    assert!(!is_up(&world, "a1"));
    start(&mut world, "a1");
    idle(&mut world, 1_000);
    assert!(is_up(&world, "a1"));
}

#[test]
fn a_cache_replica_in_maintenance_is_marked_down_once_it_is_killed_or_its_store_stops() {
    for is_killed in [true, false] {
        let mut world = maintained_cache(FeatureLevel::NEWEST, 2);
        match is_killed {
            true => world.falls_silent(&id("a1")),
            false => report(&mut world, "a1", Some(Severity::Down)),
        }
        idle(&mut world, 250);
        assert!(!is_up(&world, "a1"));
    }
}

#[test]
fn an_exit_does_not_mark_down_the_last_live_replica() {
    for (rf, loses_peer) in [(1, false), (2, true)] {
        let mut world = maintained_cache(FeatureLevel::NEWEST, rf);
        if loses_peer {
            world.falls_silent(&id("b1"));
            world.falls_silent(&id("c1"));
        }
        stop(&mut world, &["a1"]);
        idle(&mut world, 1_000);
        assert!(is_up(&world, "a1"), "rf {rf}");
    }
}

#[test]
fn a_node_is_not_ready_while_a_peer_cannot_call_it() {
    let mut world = ring(&SIX);
    stop(&mut world, &["a1"]);
    start(&mut world, "a1");
    run(&mut world, 2_000, |node, report| {
        report.failing.extend((node == "b1").then(|| id("a1")));
    });
    assert!(!directive_of(&mut world, "a1").ready);
    idle(&mut world, 500);
    assert!(directive_of(&mut world, "a1").ready);
}

#[test]
fn ok_to_restart_waits_for_handovers_and_for_peers_that_are_catching_up() {
    let mut world = ring(&SIX[..3]);
    maintain(&mut world, "a1");
    let answer = assess(&world, "a1");
    assert!(!answer.together && answer.handing_over[0].1 >= 10);
    idle(&mut world, 3_000);
    assert!(assess(&world, "a1").together);
    run(&mut world, 250, |node, report| {
        report.catching_up = u32::from(node == "b1");
    });
    let answer = assess(&world, "a1");
    assert_eq!(
        (answer.blocked.len(), answer.catching_up),
        (1, vec![id("b1")])
    );
}

fn declare_lost(world: &mut World, node: &str) -> Result<(), Rejection> {
    let (node, stopped) = (id(node), None);
    world.ring_command(RingCommand::Rebuild { node, stopped })
}

#[test]
fn an_empty_directory_replaces_a_member_only_after_an_operator_declares_the_loss() {
    let mut world = ring(&SIX[..3]);
    let refused = declare_lost(&mut world, "a1");
    assert!(matches!(refused, Err(Rejection::NodeUp { .. })));
    world.falls_silent(&id("a1"));
    idle(&mut world, 15_000);
    let (old, before) = (world.nodes[&id("a1")].clone(), world.ring_state().clone());
    let refused = world.agent_at("a1", "a", 100, "a1");
    assert!(matches!(refused, Err(Rejection::EmptiedDirectory { .. })));
    let register = RingCommand::Register(world.nodes[&id("a1")].registration.clone());
    let refused = world.ring_command(register);
    assert!(matches!(refused, Err(Rejection::EmptiedDirectory { .. })));

    declare_lost(&mut world, "a1").unwrap();
    let refused = world.agent_at("a1", "elsewhere", 100, "a1");
    assert!(matches!(refused, Err(Rejection::FactsDiffer { .. })));
    world.agent_at("a1", "a", 100, "a1").unwrap();
    let ring = world.ring_state();
    assert!(ring.members[&id("a1")].incarnation > old.incarnation);
    assert_eq!(ring.slots, before.slots);
    assert!(ring.last_changes.iter().all(|epoch| *epoch == ring.epoch));

    world.nodes.insert(id("a1"), old);
    let refused = world.link(&id("a1"));
    assert!(matches!(refused, Err(Rejection::RemovedIncarnation { .. })));
}

fn has_condition(world: &World, code: Code) -> bool {
    let ring = world.ring_state();
    let found = conditions(
        &world.state,
        ring,
        &SlotTotals::new(ring),
        &world.reports,
        world.now_ms,
    );
    found.iter().any(|condition| condition.code() == code)
}

#[test]
fn conditions_show_a_refusal_while_it_applies_and_each_stage_of_a_rebuild() {
    let mut world = ring(&SIX[..3]);
    world.falls_silent(&id("a1"));
    idle(&mut world, 15_000);
    let refuse = |world: &mut World| {
        let (ring, now_ms) = (world.ring_state().clone(), world.now_ms);
        world.reports.unlink(&id("a1"));
        world.reports.refused(&ring, &id("a1"), "why", now_ms);
        assert!(has_condition(world, Code::NodeRefused));
    };
    refuse(&mut world);
    idle(&mut world, 31_000);
    assert!(!has_condition(&world, Code::NodeRefused));

    refuse(&mut world);
    declare_lost(&mut world, "a1").unwrap();
    assert!(!has_condition(&world, Code::NodeRefused));
    assert!(has_condition(&world, Code::RebuildPending));

    world.agent_at("a1", "a", 100, "a1").unwrap();
    assert!(!has_condition(&world, Code::RebuildPending));
    assert!(has_condition(&world, Code::NodeRebuilding));
}

#[test]
fn a_directory_that_turns_up_again_cancels_its_rebuild() {
    let mut world = ring(&SIX[..3]);
    world.falls_silent(&id("a1"));
    idle(&mut world, 15_000);
    declare_lost(&mut world, "a1").unwrap();
    start(&mut world, "a1");
    let refused = world.agent_at("a1", "a", 100, "a1");
    assert!(matches!(refused, Err(Rejection::EmptiedDirectory { .. })));
}

#[test]
fn a_rebuild_is_refused_while_the_lost_directory_may_hold_the_only_copy_of_a_write() {
    let mut world = ring(&SIX[..3]);
    world.falls_silent(&id("a1"));
    idle(&mut world, 15_000);
    declare_lost(&mut world, "a1").unwrap();
    world.falls_silent(&id("b1"));
    idle(&mut world, 15_000);
    for refused in [
        declare_lost(&mut world, "b1"),
        world.agent_at("a1", "a", 100, "a1"),
    ] {
        assert!(matches!(
            refused,
            Err(Rejection::CannotRebuild { slots: 32, .. })
        ));
    }
}

#[test]
fn a_member_that_is_being_rebuilt_does_not_make_the_loss_of_another_safe() {
    let mut world = ring(&SIX[..3]);
    world.falls_silent(&id("a1"));
    idle(&mut world, 15_000);
    declare_lost(&mut world, "a1").unwrap();
    world.silent.clear();
    world.agent_at("a1", "a", 100, "a1").unwrap();
    world.falls_silent(&id("b1"));
    let slots: BTreeSet<_> = world.ring_state().slots.slots().collect();
    run(&mut world, 15_000, |node, report| {
        report
            .untrusted
            .extend(slots.iter().filter(|_| node == "a1"));
    });
    assert!(is_up(&world, "a1"));
    let refused = declare_lost(&mut world, "b1");
    assert!(matches!(refused, Err(Rejection::CannotRebuild { .. })));
    let ring = world.ring_state();
    assert_eq!(
        AtRisk::about(ring, &ring.members[&id("b1")]).too_few.len(),
        32
    );
}

#[test]
fn a_stopping_node_waits_for_its_peers_to_find_a_new_leader() {
    let mut world = ring(&SIX[..3]);
    let for_ms = Some(AWAY_MS);
    let node = id("a1");
    world
        .ring_command(RingCommand::Restart { node, for_ms })
        .unwrap();
    world.silent.extend(["b1", "c1"].map(id));
    world.new_leader();
    run(&mut world, 1_000, |_, report| report.stopping_ms = for_ms);
    assert!(!directive_of(&mut world, "a1").may_exit);
    start(&mut world, "b1");
    stop(&mut world, &["a1"]);
    assert!(!world.owns(&id("a1")));
}

#[test]
fn a_single_replica_cannot_be_rebuilt_while_its_slots_move() {
    for node in ["a1", "c1"] {
        let config = RingConfig {
            soak_ms: 600_000,
            ..World::config(5, 1)
        };
        let mut world = ring_of(FeatureLevel::NEWEST, config, &SIX[..2]);
        world.agent("c1", "c", 100);
        world.join("c1").unwrap();
        world.drain("a1").unwrap();
        world.run_until("the soak", |world| world.step() == Some(Step::Switched));
        world.falls_silent(&id(node));
        idle(&mut world, 15_000);
        let refused = declare_lost(&mut world, node);
        assert!(
            matches!(refused, Err(Rejection::CannotRebuild { .. })),
            "{node}"
        );
    }
}

#[test]
fn an_agents_clean_stop_delays_the_removal_of_a_store_that_goes_on_serving() {
    for (outlives, changes_leader) in [(true, false), (true, true), (false, false)] {
        let config = World::cache(3, 1, annulus_membership::WarmUp::None);
        let mut world = ring_of(FeatureLevel::NEWEST, config, &["a", "b", "c"]);
        let after_ms = Some(5_000);
        world
            .ring_command(RingCommand::AutoRemove { after_ms })
            .unwrap();
        run(&mut world, 1_000, |node, report| {
            report.stopping_ms = (node == "a").then_some(AWAY_MS);
            report.store_outlives_agent = outlives;
        });
        assert!(directive_of(&mut world, "a").may_exit);
        world.falls_silent(&id("a"));
        if changes_leader {
            world.new_leader();
        }
        let is_member = |world: &World| world.ring_state().members.contains_key(&id("a"));
        run(&mut world, 60_000, |_, _| {});
        assert_eq!(is_member(&world), outlives);
        run(&mut world, 30_000, |_, _| {});
        assert!(!is_member(&world));
    }
}

#[test]
fn the_drain_of_a_stopping_node_or_an_automatic_removal_cancels_a_repartition() {
    for is_dead in [false, true] {
        let mut world = ring(&["a1", "a2", "b1", "c1"]);
        let repartition = RingCommand::Repartition {
            hash: None,
            seed: Some(7),
            capable: world.ring_state().members.keys().cloned().collect(),
        };
        world.ring_command(repartition).unwrap();
        let (node, seed) = (id("a2"), world.ring_state().config.seed);
        let (by, change) = if is_dead {
            world.falls_silent(&node);
            world.run_until("the failover", |world| !world.owns(&node));
            let removal = ForcedRemoval::default();
            (Requester::Leader, Change::Remove { node, removal })
        } else {
            (Requester::Node, Change::Drain { node })
        };
        let requested = RingCommand::Requested {
            by,
            change,
            expected_layout_epoch: None,
        };
        world.ring_command(requested).unwrap();
        world.run_until("the change", |world| {
            let mut changes = world.ring_state().changes.values();
            changes.all(|record| record.phase == ChangePhase::Done)
        });
        let ring = world.ring_state();
        assert_eq!((&ring.repartition, ring.config.seed), (&None, seed));
    }
}
