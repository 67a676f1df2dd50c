//! AVAILABLE: the leader restores writes to every slot whose replicas can fence and write.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, ChangePhase, Outage, OutageCause, Report, RingCommand, WarmUp,
    condition::{Code, Since, conditions},
    joint_blocker, outages,
    removal::AtRisk,
    restart,
    steps::FAILOVER_BUDGET_MS,
};
use annulus_ring::{Availability, FeatureLevel, NodeId, Replication, Step};

use super::support::{NEWEST, World};

/// Twice the default down time, plus 20 s.
const BOUND_MS: u64 = 40_000;

pub fn id(node: &str) -> NodeId {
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
pub fn run(world: &mut World, ms: u64, fault: impl Fn(&str, &mut Report)) -> Vec<RingCommand> {
    let mut commands = Vec::new();
    for _ in 0..ms / 250 {
        for node in world.nodes.keys().cloned().collect::<Vec<_>>() {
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

pub fn stopped(world: &World) -> Vec<Outage> {
    outages(world.ring_state(), &world.reports, world.now_ms)
}

pub fn is_up(world: &World, node: &str) -> bool {
    world.ring_state().members[&id(node)].availability == Availability::Up
}

fn all_slots(world: &World) -> BTreeSet<annulus_ring::Slot> {
    world.ring_state().slots.slots().collect()
}

#[test]
fn failover_succeeds_even_if_the_surviving_replicas_are_still_catching_up() {
    for level in [FeatureLevel::FLOOR, FeatureLevel::NEWEST] {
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
            AtRisk::about(ring, &ring.members[&id("c")]),
            AtRisk::default()
        );
    }
}

#[test]
fn a_stalled_disk_causes_a_failover_unless_the_disks_of_all_nodes_stall() {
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
#[ignore = "slow"]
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
        .map(|outage| (outage.cause, outage.recoverable));
    assert_eq!(
        causes.collect::<Vec<_>>(),
        [(OutageCause::OwnerCutOff, false); 3]
    );
}

#[test]
fn a_node_with_outdated_data_loses_ownership_and_does_not_count_toward_a_failover() {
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
    assert!(stopped(&world).iter().any(|outage| !outage.recoverable));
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
#[ignore = "slow"]
fn an_outgoing_replica_takes_over_and_only_from_the_joint_step_on_needs_a_rollback() {
    for (step, rollbacks) in [(Step::Copying, 0), (Step::Joint, 1), (Step::Switched, 1)] {
        let mut world = ring_of(FeatureLevel(NEWEST), &["a", "b", "c"]);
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
        let requeues = commands.iter().filter(is_requeue).count();
        assert_eq!(requeues, rollbacks, "{step}");
        assert!(!world.owns(&id("a")), "{step}");
        assert_eq!(stopped(&world), [], "{step}");
        world.silent.clear();
        world.link(&id("a")).unwrap();
        world.run_until("the changes", |world| {
            changes
                .iter()
                .all(|id| world.ring_state().changes[id].phase == ChangePhase::Done)
        });
    }
}

#[test]
fn a_failover_that_a_connected_replica_never_seals_stops_counting_as_recoverable() {
    let mut world = three();
    world.falls_silent(&id("a"));
    // So it is with a restarted replica that no peer has confirmed.
    let unproven = |node: &str, report: &mut Report| {
        if node == "c" {
            report.fenced.clear();
        }
    };
    run(&mut world, BOUND_MS, unproven);
    for _ in 0..40 {
        run(&mut world, 250, unproven);
        assert!(stopped(&world).iter().any(|outage| !outage.recoverable));
    }
    run(&mut world, 10_000, |_, _| ());
    assert_eq!(stopped(&world), []);
}

#[test]
fn a_failover_completes_although_its_tails_take_longer_than_its_first_timeout() {
    const TAILS_MS: u64 = 3 * FAILOVER_BUDGET_MS;
    let mut world = three();
    world.falls_silent(&id("a"));
    let mut started_ms = BTreeMap::new();
    for _ in 0..(BOUND_MS + 2 * TAILS_MS) / 250 {
        for batch in world.ring_state().batches.keys() {
            started_ms.entry(*batch).or_insert(world.now_ms);
        }
        let now_ms = world.now_ms;
        run(&mut world, 250, |_, report| {
            report
                .succeeded
                .retain(|batch, _| now_ms >= started_ms[batch] + TAILS_MS);
        });
    }
    assert!(!world.owns(&id("a")));
}

#[test]
fn a_node_is_not_safe_to_restart_while_another_replica_has_outdated_data() {
    let mut world = three();
    let slots = all_slots(&world);
    let may_restart = |world: &World, node: &str| {
        let up = restart::up(world.ring_state(), &world.reports, world.now_ms);
        restart::without(world.ring_state(), up, &id(node)).is_none()
    };
    assert!(may_restart(&world, "b"));
    run(&mut world, 5_000, |node, report| {
        if node == "a" {
            report.untrusted.clone_from(&slots);
        }
    });
    assert!(!may_restart(&world, "b") && may_restart(&world, "a"));
}

#[test]
#[ignore = "slow"]
fn every_kind_of_slot_outage_reports_when_it_began() {
    let slots = all_slots(&three());
    type Fault<'a> = &'a dyn Fn(&mut Report);
    let faults: [(Code, &[&str], Fault<'_>); 4] = [
        (Code::OwnerDown, &["a", "b"], &|_| ()),
        (Code::NoWriteQuorum, &["a", "b"], &|_| ()),
        (Code::OwnerDataOld, &[], &|report| {
            report.untrusted.clone_from(&slots)
        }),
        (Code::OwnerCutOff, &[], &|report| {
            report.failing = ["a", "b", "c"].map(id).into()
        }),
    ];
    for (code, dead, fault) in faults {
        let mut world = three();
        dead.iter().for_each(|node| world.falls_silent(&id(node)));
        run(&mut world, BOUND_MS, |_, report| fault(report));
        let found = conditions(
            &world.state,
            world.ring_state(),
            &SlotTotals::new(world.ring_state()),
            &world.reports,
            world.now_ms,
        );
        let outage = found.iter().find(|condition| condition.code() == code);
        let Some(Since::AgoMs(ago_ms)) = outage.and_then(|condition| condition.since) else {
            panic!("{code:?}: {found:?}");
        };
        assert!(ago_ms.abs_diff(BOUND_MS) < 2_000, "{code:?}: {ago_ms}");
    }
}

#[test]
fn a_replica_that_never_seals_delays_the_failover_of_its_own_slots_only() {
    let mut world = World::new(World::config(6, 3));
    let nodes = ["a", "b", "c", "d", "e"];
    for node in nodes {
        world.agent(node, node, 100);
    }
    world.found(&nodes, false).unwrap();
    world.run_to_rest();
    world.falls_silent(&id("a"));
    run(&mut world, BOUND_MS, |node, report| {
        if node == "b" {
            report.fenced.clear();
        }
    });
    let ring = world.ring_state();
    let [a, b] = ["a", "b"].map(|node| ring.members[&id(node)].handle);
    let replica_sets = ring.slots.slots().map(|slot| ring.slots.list(slot));
    let stopped: Vec<_> = replica_sets.filter(|set| set[0] == a).collect();
    assert!(
        !stopped.is_empty() && stopped.iter().all(|set| set.contains(&b)),
        "{stopped:?}"
    );
}

#[test]
fn a_missing_replica_counts_toward_no_write_quorum() {
    let mut world = three();
    let slots = all_slots(&world);
    world.falls_silent(&id("b"));
    run(&mut world, BOUND_MS, |node, report| {
        if node == "a" {
            report.untrusted.clone_from(&slots);
            report.unheld = slots.len() as u32;
        }
    });
    let stopped = stopped(&world).into_iter().flat_map(|outage| outage.slots);
    assert_eq!(stopped.collect::<BTreeSet<_>>(), slots);
}

#[test]
fn a_stalled_disk_causes_a_failover_although_the_node_cannot_adopt_a_doubling() {
    let mut world = three();
    let double = RingCommand::Convert {
        hash: None,
        layout: None,
        double: true,
    };
    world.ring_command(double).unwrap();
    let stopped_at = world.ring_state().epoch;
    world.run_until("the doubling", |world| {
        world.ring_state().conversion.is_none()
    });
    // The leader sees the new slot numbers before the stall is first reported.
    world.leader_acts();
    run(&mut world, BOUND_MS, |node, report| {
        if node == "a" {
            (report.adopted, report.stalled_ms) = (stopped_at, Some(12_000));
        }
    });
    assert!(!is_up(&world, "a") && !world.owns(&id("a")));
}

#[test]
fn a_cache_leaves_the_joint_step_only_if_its_owner_replicates_to_a_dead_incoming_replica() {
    let mut world = World::new(World::cache(3, 1, WarmUp::None));
    for node in ["a", "g"] {
        world.agent(node, node, 100);
    }
    world.found(&["a"], true).unwrap();
    world.run_to_rest();
    world.join("g").unwrap();
    world.run_until("the joint step", |world| world.step() == Some(Step::Joint));
    world.falls_silent(&id("g"));
    run(&mut world, BOUND_MS, |_, _| ());
    assert_eq!((world.step(), stopped(&world)), (Some(Step::Joint), vec![]));

    run(&mut world, 5_000, |_, report| {
        report.failing = BTreeSet::from([id("g")]);
    });
    assert!(world.step() < Some(Step::Joint));
    assert_eq!(stopped(&world), []);
}
