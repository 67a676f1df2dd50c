//! The comparison of replicas after an upgrade from 0.7.0.

use std::collections::BTreeSet;

use annulus_membership::{Command, RingConfig, WarmUp, reports::Comparison, restart};
use annulus_ring::{Epoch, FeatureLevel};

use super::{
    availability::{id, run},
    restarts::{directive_of, ring_of},
    support::World,
};

const NODES: [&str; 3] = ["a", "b", "c"];

fn at_level_8(config: RingConfig) -> World {
    ring_of(FeatureLevel(8), config, &NODES)
}

fn finalized(config: RingConfig) -> World {
    let mut world = at_level_8(config);
    let level = FeatureLevel(9);
    world.apply(None, Command::RaiseLevel { level });
    world
}

fn passed(world: &World) -> Comparison {
    Comparison {
        is_finalized: true,
        epoch: world.ring_state().epoch,
        slots_left: Some(0),
        is_ring_compared: false,
    }
}

fn comparing(world: &World) -> Comparison {
    Comparison {
        slots_left: Some(2),
        ..passed(world)
    }
}

/// Has `c` report `last` for one round, and the other nodes that they have passed.
fn report(world: &mut World, last: Option<Comparison>) {
    let others = Some(passed(world));
    run(world, 250, |node, report| {
        report.comparison = if node == "c" { last } else { others };
    });
}

fn is_compared(world: &mut World) -> bool {
    directive_of(world, "a").is_ring_compared
}

fn pending(world: &World) -> Vec<String> {
    let level = world.state.feature_level;
    let pending = world.reports.pending_comparisons(world.ring_state(), level);
    pending
        .iter()
        .map(|member| member.node.to_string())
        .collect()
}

fn may_stop(world: &mut World, node: &str) -> bool {
    let ring = &world.state.rings[&world.ring];
    world.reports.see(&world.state, ring, world.now_ms);
    let nodes = BTreeSet::from([id(node)]);
    let answer = restart::assess(ring, &world.reports, &nodes, world.now_ms).unwrap();
    answer.together && answer.awaiting_comparison.is_empty()
}

#[test]
fn a_ring_passes_once_every_member_has_at_level_9_and_in_the_current_epoch() {
    let mut world = finalized(World::config(3, 3));
    let done = passed(&world);
    let outdated = Epoch(done.epoch.0 - 1);
    for last in [
        None,
        Some(comparing(&world)),
        Some(Comparison {
            is_finalized: false,
            ..done
        }),
        Some(Comparison {
            epoch: outdated,
            ..done
        }),
    ] {
        report(&mut world, last);
        assert!(!is_compared(&mut world), "NO-LOST-WRITE: {last:?}");
        assert_eq!(pending(&world), ["c"]);
    }
    report(&mut world, Some(done));
    assert!(is_compared(&mut world) && pending(&world).is_empty());
}

#[test]
fn no_ring_passes_below_level_9() {
    let mut world = at_level_8(World::config(3, 3));
    let remembered = Comparison {
        is_ring_compared: true,
        ..passed(&world)
    };
    report(&mut world, Some(remembered));
    assert!(!is_compared(&mut world), "NO-LOST-WRITE");
    assert!(pending(&world).is_empty());
}

#[test]
fn a_new_leader_learns_from_one_member_that_the_ring_has_passed() {
    let mut world = finalized(World::config(3, 3));
    world.falls_silent(&id("b"));
    world.new_leader();
    let remembered = Comparison {
        is_ring_compared: true,
        ..Comparison::default()
    };
    report(&mut world, Some(remembered));
    assert!(is_compared(&mut world));
}

#[test]
fn a_new_ring_and_a_cache_wait_for_no_comparison() {
    let mut world = World::new(World::config(3, 3));
    world.agent("a", "a", 100);
    assert!(is_compared(&mut world));

    let mut world = finalized(World::cache(3, 3, WarmUp::None));
    let last = comparing(&world);
    report(&mut world, Some(last));
    assert!(pending(&world).is_empty());
}

#[test]
fn a_restart_waits_for_the_comparisons_of_other_members() {
    let config = || World::config(3, 3);
    for mut world in [at_level_8(config()), finalized(config())] {
        let last = comparing(&world);
        report(&mut world, Some(last));
        assert!(!may_stop(&mut world, "a"), "NO-LOST-WRITE");
        assert!(may_stop(&mut world, "c"));

        world.reports.unlink(&id("a"));
        assert!(may_stop(&mut world, "a"), "it is down");
        world.link(&id("a")).unwrap();
        let last = passed(&world);
        report(&mut world, Some(last));
        assert!(may_stop(&mut world, "a"));
    }
}

#[test]
fn a_restarted_member_gets_its_slots_back_only_after_its_comparison() {
    let mut world = at_level_8(World::config(3, 3));
    super::restarts::stop(&mut world, &["c"]);
    super::restarts::start(&mut world, "c");
    let last = comparing(&world);
    for _ in 0..20 {
        report(&mut world, Some(last));
    }
    assert!(world.ring_state().maintenance.is_empty());
    assert!(!world.owns(&id("c")), "NO-LOST-WRITE");
    for _ in 0..8 {
        let last = passed(&world);
        report(&mut world, Some(last));
    }
    assert!(world.owns(&id("c")));
}
