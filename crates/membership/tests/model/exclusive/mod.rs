//! A seeded model of an exclusive ring: the real state machine and reconciler, with abstract sidecars and
//! services. A step is one round, in which each process may take each of its actions.
//!
//! A failure prints its seed, episode and trace. `ANNULUS_MODEL_SEED` and `ANNULUS_MODEL_EPISODE` repeat it.

mod balance;
mod forgeries;
mod invariants;
mod moves;
mod node;
mod recovery;
mod service;
mod sidecar;
mod suite;

use std::collections::BTreeMap;

use self::suite::World;
use crate::run::number;

const STEPS: u64 = 20_000;
const EPISODE_STEPS: u64 = 300;
const LONG_RUN_STEPS: u64 = 1_000_000;

/// What every run must reach.
const COMMON: &str = "Start, Advance, Abort, Pause, Realign, Reassign, WindowRanOut, Begin, Commit, \
    batch abort, increment, finished rollback, reassignment in a transition, late call refused, \
    leader change, sidecar crash, service restart, lost stream, timeout, sidecar freeze, \
    service freeze, partition, forged Reassign, forged Begin, forged Commit, forged Requeue, \
    forged Replan, stop after a switch, RenewTerms, Requested, Evacuate, new directory, \
    recovery, recovery in a batch, busy slot";
/// What a long run must reach too.
const RARE: &str = "Replan, excused loss, reassignment after a switch, reassignment in a rollback, \
    reassignment of a joiner, reassignment of a drainer, reassignment beside another removal, \
    aborted removal, automatic removal, spared node";

/// The steps of an ordinary run with the balancer on. A long run takes a fifth of `ANNULUS_MODEL_STEPS`.
const BALANCER_STEPS: u64 = 12_000;
/// What every run with the balancer on must reach. A rejection counts only if the command broke no other
/// rule.
const BALANCER: &str = "planned round, balancing move, finished round, stopped by a change, \
    stopped by the mode, stopped by maintenance, stopped by a fault, stopped halfway, \
    stopped in a batch, increment, rejected: mode, rejected: transition, rejected: layout epoch, \
    rejected: owner, rejected: pin";

/// Plays episodes for `steps` rounds, and returns how often each kind of event happened. It skips an
/// episode for which `prepare` returns false.
fn play(
    steps: u64,
    prepare: fn(&mut World) -> bool,
    disturb: fn(&mut World),
) -> BTreeMap<String, u64> {
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let first = number("ANNULUS_MODEL_EPISODE", 0);
    let mut seen: BTreeMap<String, u64> = BTreeMap::new();
    for episode in first..first + steps.div_ceil(EPISODE_STEPS) {
        let mut world = World::new(seed, episode);
        if !prepare(&mut world) {
            continue;
        }
        for _ in 0..EPISODE_STEPS {
            disturb(&mut world);
            forgeries::all_are_rejected(&mut world);
            world.round();
        }
        invariants::comes_to_rest(&mut world);
        world.restart_twin();
        for (row, count) in &world.seen {
            *seen.entry(row.clone()).or_default() += count;
        }
    }
    println!("exclusive rings, seed {seed}: {seen:#?}");
    seen
}

fn assert_reached(seen: &BTreeMap<String, u64>, rows: &str) {
    let missing: Vec<_> = rows
        .split(", ")
        .filter(|row| !seen.contains_key(*row))
        .collect();
    assert!(missing.is_empty(), "never reached: {missing:?}");
}

#[test]
#[ignore = "slow"]
fn every_promise_holds_on_an_exclusive_ring_through_random_changes_and_failures() {
    let steps = number("ANNULUS_MODEL_STEPS", STEPS);
    let seen = play(steps, |_| true, moves::disturb);
    for (rows, least_steps) in [(COMMON, STEPS), (RARE, LONG_RUN_STEPS)] {
        if steps >= least_steps {
            assert_reached(&seen, rows);
        }
    }
}

#[test]
#[ignore = "slow"]
fn every_promise_holds_on_an_exclusive_ring_with_the_balancer_on() {
    let steps = (number("ANNULUS_MODEL_STEPS", 0) / 5).max(BALANCER_STEPS);
    assert_reached(&play(steps, balance::start, balance::disturb), BALANCER);
}

#[test]
fn invariants_hold_in_one_episode_of_an_exclusive_ring() {
    assert_reached(&play(EPISODE_STEPS, |_| true, moves::disturb), "increment");
}
