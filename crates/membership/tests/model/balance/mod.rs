//! What both models need to run the load balancer, and the test that runs it on rings with several replicas.

pub mod forgeries;
pub mod rules;
pub mod traffic;

use crate::{
    episode::balance::FIRST_WITH_BALANCER,
    run::{number, play_until},
};

/// The steps of an ordinary run. A long run takes a fifth of `ANNULUS_MODEL_STEPS`.
const STEPS: u64 = 8_000;

/// What a run must reach. A rejection counts only if the command broke no other rule.
const ROWS: &str = "round, move, unfinished round, Measuring, Moving, Suggesting, Unsupported, \
    waiting: Change, waiting: Paused, waiting: Degraded, waiting: Plan, waiting: Unmeasured, \
    rejected: level, rejected: round length, rejected: mode, rejected: pause, rejected: open change, \
    rejected: batch, rejected: layout epoch, rejected: size, rejected: order, rejected: owner, \
    rejected: pin, rejected: receiver, rejected: maintenance, rejected: copy";

#[test]
#[ignore = "slow"]
fn every_promise_holds_with_the_balancer_on() {
    let steps = (number("ANNULUS_MODEL_STEPS", 0) / 5).max(STEPS);
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let (coverage, _) = play_until(seed, FIRST_WITH_BALANCER, steps);
    let seen = &coverage.balancer;
    println!("with the balancer, {}: {seen:#?}", coverage.sum());
    let missing: Vec<_> = ROWS
        .split(", ")
        .filter(|row| !seen.contains_key(*row))
        .collect();
    // A short run with another seed may miss a row.
    assert!(
        missing.is_empty() || (seed != 1 && steps == STEPS),
        "never reached: {missing:?}"
    );
}
