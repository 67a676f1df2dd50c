//! What an operator is told, and what the leader does by itself, when a dead node's peers are down or old.

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, ForcedRemoval, MIN_AUTO_REMOVE_MS, Report, RingCommand, Spans,
    at_risk_from_old_replicas, check_rebuild_sources,
    condition::{Code, conditions},
    slots_at_risk, waiting_for,
};
use annulus_ring::Slot;

use super::{
    availability::{id, run},
    support::World,
};

const DOWN_MS: u64 = 20_000;

fn four() -> World {
    let mut world = World::new(World::config(6, 3));
    let nodes = ["a", "b", "c", "d"];
    for node in nodes {
        world.agent(node, node, 100);
    }
    world.found(&nodes, false).unwrap();
    world.run_to_rest();
    world
}

fn a_is_old(node: &str, report: &mut Report) {
    if node == "a" {
        report.untrusted = (0..64).map(Slot).collect();
    }
}

fn sentences(world: &World) -> String {
    let ring = world.ring_state();
    waiting_for(&world.state, ring, &world.reports, world.now_ms).join("\n")
}

#[test]
fn slots_are_at_risk_if_a_replica_is_old_and_no_owner_can_repair_it() {
    let mut world = four();
    world.falls_silent(&id("b"));
    run(&mut world, DOWN_MS, a_is_old);
    let ring = world.ring_state();
    let [a, b] = ["a", "b"].map(|node| ring.members[&id(node)].handle);
    let shared = ring.slots.slots().filter(|slot| {
        let list = ring.slots.list(*slot);
        list.contains(&a) && list.contains(&b)
    });
    let (stopped, repairable): (Vec<_>, Vec<_>) =
        shared.partition(|slot| [a, b].contains(&ring.slots.list(*slot)[0]));
    assert!(!stopped.is_empty() && !repairable.is_empty());
    let dead = &ring.members[&id("b")];
    assert_eq!(
        at_risk_from_old_replicas(ring, &world.reports, dead),
        stopped
    );
    let advice = sentences(&world);
    let removal = advice.find("--dead").expect(&advice);
    assert!(
        removal < advice.find("accept-old-data").unwrap(),
        "{advice}"
    );
}

#[test]
fn a_node_is_not_rebuilt_from_old_replicas_whether_or_not_it_is_marked_down() {
    for is_down in [false, true] {
        let mut world = four();
        run(&mut world, 1_000, |_, _| {});
        if is_down {
            world.falls_silent(&id("b"));
        }
        let check = |world: &World| {
            check_rebuild_sources(world.ring_state(), &world.reports, &id("b"), world.now_ms)
                .is_ok()
        };
        assert!(check(&world));
        run(&mut world, if is_down { DOWN_MS } else { 1_000 }, a_is_old);
        assert!(!check(&world));
    }
}

#[test]
fn a_node_is_not_rebuilt_while_another_replica_is_absent_although_it_is_marked_up() {
    let check = |world: &World| {
        check_rebuild_sources(world.ring_state(), &world.reports, &id("b"), world.now_ms).is_ok()
    };
    let mut world = four();
    assert!(!check(&world), "no replica has reported");
    run(&mut world, 1_000, |_, _| {});
    assert!(check(&world));
    world.reports.unlink(&id("c"));
    assert!(!check(&world), "c has stopped");

    let mut world = four();
    run(&mut world, 1_000, |_, _| {});
    world.silent.insert(id("c"));
    run(&mut world, 6_000, |_, _| {});
    assert!(!check(&world), "c hangs");
}

#[test]
#[ignore = "slow"]
fn automatic_removal_spares_a_node_that_may_hold_the_only_copy_of_a_write() {
    let mut world = four();
    let after_ms = Some(MIN_AUTO_REMOVE_MS);
    world
        .ring_command(RingCommand::AutoRemove { after_ms })
        .unwrap();
    world.falls_silent(&id("b"));
    run(&mut world, MIN_AUTO_REMOVE_MS + DOWN_MS, a_is_old);
    let is_removed = |world: &World| world.ring_state().is_force_removed(&id("b"));
    assert!(
        world
            .ring_state()
            .changes
            .values()
            .all(|record| record.change.forced_removal().is_none())
    );
    run(&mut world, 2_000, |_, _| ());
    assert!(is_removed(&world));
}

#[test]
#[ignore = "slow"]
fn with_two_dead_nodes_the_advice_names_the_one_that_was_not_declared_dead() {
    let mut world = four();
    for node in ["b", "c"] {
        world.falls_silent(&id(node));
    }
    run(&mut world, DOWN_MS, |_, _| ());
    let (lost, _) = slots_at_risk(world.ring_state(), &id("b")).unwrap();
    let removal = ForcedRemoval {
        lost,
        empty: Spans::default(),
        stopped: Some("powered off".to_owned()),
        accepts_zone_loss: false,
    };
    let node = id("b");
    world.change(Change::Remove { node, removal }).unwrap();
    let mut named_c = false;
    for _ in 0..40 {
        run(&mut world, 250, |_, _| ());
        let advice = sentences(&world);
        for wrong in ["for b to connect", "restart b", "remove RING b"] {
            assert!(!advice.contains(wrong), "{advice}");
        }
        named_c |= advice.contains("restart c");
    }
    assert!(named_c);
    let found = conditions(
        &world.state,
        world.ring_state(),
        &SlotTotals::new(world.ring_state()),
        &world.reports,
        world.now_ms,
    );
    let dead = found
        .iter()
        .filter(|condition| condition.code() == Code::NodeDeclaredDead);
    assert_eq!(
        dead.map(|condition| condition.node.clone())
            .collect::<Vec<_>>(),
        [Some(id("b"))]
    );
}
