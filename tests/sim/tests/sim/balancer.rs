//! The load balancer moves slots through a leader kill, and gives way to a drain.

use std::time::Duration;

use annulus_proto::v1::BalanceMode;
use annulus_sim::{
    balance::{ROUND_WITHIN, finish, set_mode, shift_load},
    exclusive,
    faults::{Fault, Schedule},
    judge::judge,
    layouts::Layouts,
    record::Record,
    run::{recover, until},
    world::World,
};

const BOOTSTRAP_WITHIN: Duration = Duration::from_secs(20);

/// Runs until the condition holds, and fails if a transition begins. Only a transition copies slots.
fn without_copies(world: &mut World<'_>, what: &str, holds: impl Fn(&World<'_>) -> bool) {
    until(world, ROUND_WITHIN, what, |world| {
        assert_eq!(world.progress().transition, None);
        holds(world)
    })
    .unwrap();
}

fn has_batches(world: &World<'_>) -> bool {
    world.ownership().is_some_and(|now| !now.batches.is_empty())
}

#[test]
fn a_replicated_ring_is_balanced_through_a_leader_kill_with_nothing_copied_or_lost() {
    let world = &mut World::new(1, Record::printed());
    let random = &mut fastrand::Rng::with_seed(1);
    (0..3).for_each(|_| world.add_server());
    (0..4).for_each(|_| world.add_node());
    // The operator only bootstraps, observes and sets the mode.
    world.shared.with(|state| state.stop_changes = true);
    world.add_operator(4, Layouts::default());
    until(world, BOOTSTRAP_WITHIN, "bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })
    .unwrap();
    (0..3).for_each(|_| world.add_client());
    world.add_prober();

    shift_load(world, random);
    set_mode(world, BalanceMode::On).unwrap();
    without_copies(world, "a handover of the first round", |world| {
        world.balance().rounds > 0 && has_batches(world)
    });
    let kill = Fault::Killed(world.leader().unwrap());
    world.say(&format!("FAULT {kill}"));
    world.begin(&kill, random);
    without_copies(world, "the next leader to move slots", |world| {
        world.balance().moved > 0 && !has_batches(world)
    });
    world.end(&kill, random);

    let before = world.balance();
    shift_load(world, random);
    without_copies(world, "a whole round on the new load", |world| {
        let now = world.balance();
        now.rounds > before.rounds && now.unmoved == 0
    });
    assert!(world.balance().moved > before.moved);

    finish(world).unwrap();
    recover(world, &mut Schedule::new(1)).unwrap();
    assert!(world.shared.with(|state| state.writes) > 50);
    let verdict = judge(&world.seen.so_far());
    assert!(verdict.violations.is_empty(), "{verdict}");
}

#[test]
fn a_drain_stops_the_balancer_on_an_exclusive_ring_and_every_increment_counts_once() {
    let run = exclusive::run_drain_during_a_round(1, Record::printed());
    assert_eq!(run.broken, None);
}
