//! The conditions that come from the movers' probes and from the slot count.

use annulus_membership::SlotTotals;
use annulus_membership::{
    RingConfig,
    condition::{Code, conditions, suited_members},
    reports::{STORE_PROBE_TTL_MS, StoreProbe},
    restart,
};
use annulus_ring::Availability;

use super::suite::{World, config, id};

fn has(world: &World, code: Code) -> bool {
    let found = conditions(
        &world.state,
        world.ring(),
        &SlotTotals::new(world.ring()),
        &world.reports,
        world.now_ms,
    );
    found.iter().any(|condition| condition.code() == code)
}

fn probe(world: &mut World, mover: u128, error: Option<&str>) {
    let ring = world.ring().clone();
    let probe = StoreProbe {
        address: ring.members[&id("n0")].endpoint.clone(),
        error: error.map(str::to_owned),
    };
    let (results, now_ms) = ([(id("n0"), probe)].into(), world.now_ms);
    world
        .reports
        .movers
        .probes
        .record(&ring, mover, results, now_ms);
}

#[test]
fn the_probes_of_a_mover_that_has_stopped_expire() {
    let mut world = World::serving(1, 2);
    probe(&mut world, 1, None);
    world.now_ms += STORE_PROBE_TTL_MS - 1;
    probe(&mut world, 2, Some("refused"));
    assert!(!has(&world, Code::OwnerUnreachable));
    world.now_ms += 1;
    assert!(has(&world, Code::OwnerUnreachable), "the success expired");
    world.now_ms += STORE_PROBE_TTL_MS;
    assert!(!has(&world, Code::OwnerUnreachable), "the failure expired");
}

#[test]
fn an_owner_that_is_marked_down_is_not_also_unreachable() {
    let mut world = World::serving(1, 2);
    probe(&mut world, 1, Some("refused"));
    world.mark(&id("n0"), Availability::Down).unwrap();
    assert!(has(&world, Code::OwnerDown) && !has(&world, Code::OwnerUnreachable));
}

#[test]
fn a_restart_does_not_count_on_a_store_that_no_mover_reaches() {
    let mut world = World::serving(3, 3);
    for (error, may_stop) in [(None, true), (Some("refused"), false)] {
        probe(&mut world, 1, error);
        let answer = restart::assess(
            world.ring(),
            &world.reports,
            &[id("n1")].into(),
            world.now_ms,
        );
        assert_eq!(answer.unwrap().together, may_stop, "AVAILABLE");
    }
}

#[test]
fn a_slot_count_is_enough_for_the_members_that_it_suits() {
    let slot_bits = 5;
    for nodes in 1..=suited_members(slot_bits, true) {
        let mut world = World::declared(
            RingConfig {
                slot_bits,
                ..config(1)
            },
            nodes,
        );
        world.bootstrap();
        assert!(!has(&world, Code::TooFewSlots), "{nodes} nodes");
    }
}
