//! A seeded model of an exclusive ring: the real state machine and reconciler, with abstract sidecars and
//! services. A step is one round, in which each process may take each of its actions.
//!
//! A failure prints its seed, episode and trace. `ANNULUS_MODEL_SEED` and `ANNULUS_MODEL_EPISODE` repeat it.

mod forgeries;
mod invariants;
mod moves;
mod node;
mod service;
mod sidecar;
mod world;

use std::collections::BTreeMap;

use self::world::World;
use crate::run::number;

const STEPS: u64 = 20_000;
const EPISODE_STEPS: u64 = 300;
const LONG_RUN_STEPS: u64 = 1_000_000;

/// What every run must reach.
const COMMON: &str = "Start, Advance, Abort, Pause, Realign, Reassign, WindowRanOut, Begin, Commit, \
    batch abort, increment, finished rollback, reassignment in a transition, late call refused, \
    leader change, sidecar crash, service restart, lost stream, timeout, sidecar freeze, \
    service freeze, partition, forged Reassign, forged Begin, forged Commit, forged Requeue, \
    forged Replan";
/// What a long run must reach too.
const RARE: &str = "Replan, excused loss, reassignment after a switch, reassignment in a rollback, \
    reassignment of a joiner, reassignment of a drainer, reassignment beside another removal, \
    aborted removal, automatic removal";

#[test]
fn every_promise_holds_on_an_exclusive_ring_through_random_changes_and_failures() {
    let steps = number("ANNULUS_MODEL_STEPS", STEPS);
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let first = number("ANNULUS_MODEL_EPISODE", 0);
    let mut seen: BTreeMap<String, u64> = BTreeMap::new();
    for episode in first..first + steps.div_ceil(EPISODE_STEPS) {
        let mut world = World::new(seed, episode);
        for _ in 0..EPISODE_STEPS {
            moves::disturb(&mut world);
            forgeries::all_are_rejected(&mut world);
            world.round();
        }
        invariants::comes_to_rest(&mut world);
        invariants::survives_serialization(&world.state);
        for (row, count) in &world.seen {
            *seen.entry(row.clone()).or_default() += count;
        }
    }
    println!("exclusive rings, seed {seed}: {seen:#?}");
    for (rows, least_steps) in [(COMMON, STEPS), (RARE, LONG_RUN_STEPS)] {
        let missing = Vec::from_iter(rows.split(", ").filter(|row| !seen.contains_key(*row)));
        assert!(
            steps < least_steps || missing.is_empty(),
            "never reached: {missing:?}"
        );
    }
}
