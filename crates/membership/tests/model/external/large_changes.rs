//! A large change publishes its target a few times, and no slot's read or write set depends on that.

use annulus_membership::{
    RingConfig, RingState, SlotTotals,
    external::{MAX_EXACT_TARGET, Task},
};
use annulus_ring::{FeatureLevel, Snapshot, Strategy};

use super::{
    operator::join,
    suite::{World, config, id},
};

/// Clients route by the published target as they would by the waiting slots alone, and can tell the two apart.
pub fn check_published(ring: &RingState, snapshot: &Snapshot) {
    let (Some(running), Some(published)) = (&ring.transition, &snapshot.transition) else {
        return;
    };
    let listed = published.target.iter().map(|change| change.slot);
    for slot in listed.chain(running.target.keys().copied()) {
        let (sets, exact) = (snapshot.sets(slot), ring.sets(slot));
        assert_eq!(
            (sets.read_set(), sets.write_set()),
            (exact.read_set(), exact.write_set()),
            "PUBLISHED-TARGET: slot {slot}"
        );
    }
    let finished = ring.external.finished.len();
    assert_eq!(published.target.len(), running.target.len() + finished);
    assert!(finished == 0 || running.target.len() > MAX_EXACT_TARGET.max(finished));
}

/// Three members of a ring with 2,048 slots, and three that join.
fn doubling(level: FeatureLevel) -> World {
    let config = RingConfig {
        slot_bits: 11,
        ..config(3)
    };
    let mut world = World::declared_at(level, config, 3);
    world.bootstrap();
    world.work(None);
    for zone in ["z0", "z1", "z2"] {
        let node = world.add_node(zone);
        world.change(join(&node)).unwrap();
    }
    world.lead(0);
    world
}

/// Switches one more move, and returns the published snapshot.
fn switch(world: &mut World) -> Snapshot {
    let activation = world.reach(Task::Activate);
    world.complete(&activation);
    world.snapshot()
}

#[test]
fn the_published_target_changes_only_when_few_slots_are_left() {
    let mut world = doubling(FeatureLevel::NEWEST);
    let first = world.snapshot().transition.unwrap().target;
    let waiting = |world: &World| world.ring().transition.as_ref().unwrap().target.clone();
    let mut most_finished = 0;
    loop {
        let snapshot = switch(&mut world);
        let (placement, waiting) = (world.ring().placement(), waiting(&world));
        let shown = placement.waiting(&snapshot).map(|change| &change.slot);
        assert!(shown.eq(waiting.keys()));
        let target = snapshot.transition.unwrap().target;
        if waiting.len() <= MAX_EXACT_TARGET {
            assert_eq!(target.len(), waiting.len());
            break;
        }
        assert!(target == first);
        most_finished = placement.finished_slots;
    }
    assert!(most_finished > 500, "{most_finished}");
}

#[test]
fn the_total_of_switches_is_known_from_the_start() {
    let mut world = doubling(FeatureLevel::NEWEST);
    for _ in 0..8 {
        let ring = world.ring();
        let total = ring.external.switched + SlotTotals::new(ring).moves_left(ring);
        assert_eq!(total, 3 * 2_048 / 2);
        switch(&mut world);
    }
}

#[test]
fn an_abort_publishes_no_finished_slot_in_the_next_target() {
    let mut world = doubling(FeatureLevel::NEWEST);
    while world.ring().external.finished.is_empty() {
        switch(&mut world);
    }
    let running = world.ring().transition.clone().unwrap();
    let change = running.changes[0];
    world
        .propose(annulus_membership::RingCommand::Abort { change })
        .unwrap();
    while world.ring().last_transition == running.id {
        switch(&mut world);
    }
    let ring = world.ring();
    assert!(ring.external.finished.len() <= ring.external.switched as usize);
}

#[test]
fn tokens_from_the_previous_epoch_equal_computed_ones() {
    let config = RingConfig {
        strategy: Strategy::Tokens { count: 8 },
        ..config(3)
    };
    let mut world = World::declared(config, 4);
    world.bootstrap();
    world.work(None);
    let mut previous = (world.snapshot(), world.ring().placement());
    let mut compare = |world: &World| {
        let placement = world
            .ring()
            .placement_after(Some((&previous.0, &previous.1)));
        assert_eq!(placement, world.ring().placement());
        previous = (world.snapshot(), placement);
    };
    let node = world.add_node("z0");
    let weight = annulus_ring::Weight::new(250).unwrap();
    for change in [
        join(&node),
        annulus_membership::Change::Weight {
            node: id("n1"),
            weight,
        },
        annulus_membership::Change::Drain { node: id("n0") },
    ] {
        world.change(change).unwrap();
        world.lead(0);
        compare(&world);
        world.pass_time();
        compare(&world);
    }
    assert_eq!(world.ring().members[&id("n1")].weight, weight);
}
