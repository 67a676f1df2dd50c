//! The main model tests, and the regression scenarios from earlier runs.

#![allow(
    clippy::disallowed_types,
    reason = "how long a run took is printed, and nothing else"
)]

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::Instant,
};

use super::{coverage::Coverage, episode, golden, invariants::Violation, shrink, verb};

/// The number of steps in an ordinary run. `ANNULUS_MODEL_STEPS` overrides it,
/// `ANNULUS_MODEL_SEED` sets the seed, and `ANNULUS_MODEL_EPISODE` sets the first episode, to reproduce a
/// failure.
const STEPS: u64 = 20_000;
/// A run with at least this many steps must cover every row of the coverage table.
const LONG_RUN_STEPS: u64 = 1_000_000;
/// How often a long run must see each row.
const MIN_ROW_COUNT: u64 = 100;
/// The minimum percentage of steps that must lead to an accepted entry.
const ACCEPTED_PERCENT: u64 = 30;

pub fn number(name: &str, or: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name}={text} is no number")),
        Err(_) => or,
    }
}

/// Runs episodes from `first` on, on all cores, until they total `steps` moves. The result does not
/// depend on the number of cores, because surplus episodes are discarded.
///
/// # Panics
/// If an invariant is violated. The message has the shortest scenario found that violates it.
pub fn play_until(seed: u64, first: u64, steps: u64) -> (Coverage, u64) {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(first);
    let is_enough = AtomicBool::new(false);
    let (to, played) = mpsc::sync_channel(cores);
    thread::scope(|scope| {
        for _ in 0..cores {
            let (to, next, is_enough) = (to.clone(), &next, &is_enough);
            scope.spawn(move || {
                while !is_enough.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if to
                        .send((number, episode::play(seed, number, None)))
                        .is_err()
                    {
                        return;
                    }
                }
            });
        }
        drop(to);
        let mut coverage = Coverage::default();
        let mut early = BTreeMap::new();
        let mut episodes = first;
        for (number, run) in &played {
            early.insert(number, run);
            while let Some(run) = early.remove(&episodes) {
                if let Some(violation) = run.violation {
                    is_enough.store(true, Ordering::Relaxed);
                    drop(played);
                    tell(seed, episodes, run.moves, violation);
                }
                coverage.add(run.coverage);
                episodes += 1;
                if coverage.moves >= steps {
                    is_enough.store(true, Ordering::Relaxed);
                    // Close the channel, or workers with unsent results would block forever.
                    drop(played);
                    return (coverage, episodes - first);
                }
            }
        }
        unreachable!("threads play until it is enough")
    })
}

/// Shrinks the moves that caused a violation, and panics with the resulting scenario.
pub fn tell(seed: u64, episode: u64, moves: Vec<verb::Move>, violation: Violation) -> ! {
    let count = moves.len();
    // Save the full scenario first, because shrinking can take minutes.
    let whole = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("model-{seed}-{episode}.txt"));
    let counterexample = shrink::Counterexample { moves, violation };
    fs::write(&whole, counterexample.scenario()).unwrap();
    let shrink::Counterexample { moves, violation } = counterexample;
    println!(
        "seed {seed}, episode {episode}, after {count} moves: {violation}; all of them are in {}; shrinking",
        whole.display()
    );
    let short = shrink::shrink(moves, violation, None);
    panic!(
        "seed {seed}, episode {episode}, after {count} moves; shrunk to {}:\n{}",
        short.moves.len(),
        short.scenario()
    );
}

#[test]
fn invariants_hold_in_the_first_episodes() {
    for number in 0..3 {
        let run = episode::play(1, number, None);
        assert_eq!(run.violation, None, "episode {number}");
        assert!(run.coverage.accepted > 20, "episode {number}");
    }
}

#[test]
#[ignore = "slow"]
fn every_promise_holds_through_random_changes_and_failures() {
    let steps = number("ANNULUS_MODEL_STEPS", STEPS);
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let started = Instant::now();
    let first = number("ANNULUS_MODEL_EPISODE", 0);
    let (coverage, episodes) = play_until(seed, first, steps);
    println!("{}", coverage.table());
    println!(
        "seed {seed}: {episodes} episodes, {}, 0 violations, {:.1} s",
        coverage.sum(),
        started.elapsed().as_secs_f64()
    );
    let accepted = 100 * coverage.accepted_moves / coverage.moves;
    assert!(
        accepted >= ACCEPTED_PERCENT,
        "only {accepted} % of the steps were accepted"
    );
    let is_long = steps >= LONG_RUN_STEPS;
    golden::edges_match_golden(&coverage, is_long);
    let missing = coverage.missing(MIN_ROW_COUNT);
    assert!(
        !is_long || missing.is_empty(),
        "seen fewer than {MIN_ROW_COUNT} times in {} steps (a move in tests/model/moves reaches it):\n{}",
        coverage.moves,
        missing.join("\n")
    );
}

#[test]
#[ignore = "slow"]
fn every_promise_holds_through_restores_at_every_step() {
    let steps = (number("ANNULUS_MODEL_STEPS", 0) / 5).max(STEPS);
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let (coverage, _) = play_until(seed, episode::FIRST_WITH_RESTORES, steps);
    assert!(coverage.commands["SetLoss"].0 > 0, "no loss was stored");
    let restores = coverage.restores;
    println!("restores by step: {restores:?}");
    // A short run with another seed may miss a step.
    if seed == 1 || steps > STEPS {
        assert_eq!(restores.len(), annulus_ring::Step::ALL.len() + 1);
    }
}

/// The short run above has too few episodes to reach every layout and an aborted chain.
#[test]
#[ignore = "slow"]
fn every_promise_holds_on_every_layout() {
    let seed = number("ANNULUS_MODEL_SEED", 1);
    let mut coverage = Coverage::default();
    for turn in 0..14 {
        let number = 202 + 4 * turn;
        let run = episode::play(seed, number, None);
        if let Some(violation) = run.violation {
            tell(seed, number, run.moves, violation);
        }
        coverage.add(run.coverage);
    }
    for verb in ["layout", "abort-chained"] {
        assert!(coverage.verbs[verb].1 > 0, "no {verb} was accepted");
    }
    assert!(coverage.step_edges.keys().any(|edge| edge.1 == "Realign"));
}

/// Runs these episodes explicitly, because the default short run ends before it reaches them.
#[test]
#[ignore = "slow"]
fn every_promise_holds_at_the_seal_limit_and_in_concurrent_failovers() {
    for (number, row) in [
        (117, "rejection BadWave/TooMany: 0"),
        (128, "accepted HandOvers: 0"),
    ] {
        let run = episode::play(1, number, None);
        assert_eq!(run.violation, None, "episode {number}");
        assert!(!run.coverage.missing(1).contains(&row.to_owned()), "{row}");
    }
}

/// If every replica must acknowledge, the old set has no write quorum until the rebuilt owner is replaced.
#[test]
#[ignore = "slow"]
fn a_member_can_be_rebuilt_at_every_step_of_a_transition() {
    let agents: String = (0..7)
        .map(|at| format!("agent n{at} z{} 100\n", at % 3 + 1))
        .collect();
    for quorums in ["rf=2 w=2 r=2", "rf=3 w=3 r=2"] {
        for rounds in 0..24 {
            let scenario = format!(
                "upgrades\nring layout=rendezvous bits=3 {quorums} seed=27 soak=1500 grace=500\n{agents}\
                 found accept n0 n1 n2 n3 n4 n5 n6\nlayout tokens:2\n{}rebuilds n5\nrests\n",
                "goes\n".repeat(rounds)
            );
            let (world, violation) = episode::replay(&verb::parse(&scenario).unwrap(), None);
            assert_eq!(violation, None, "{scenario}");
            let ring = world.ring_state().unwrap();
            assert!(
                ring.members.values().any(|member| member.incarnation.0 > 1),
                "{scenario}"
            );
        }
    }
}

/// Random episodes rarely lose two nodes in the soak of a cache with one replica.
#[test]
#[ignore = "long(sim)"]
fn every_promise_holds_when_any_two_nodes_of_a_cache_fail_in_a_soak() {
    let agents: String = (0..6).map(|at| format!("agent n{at} z1 100\n")).collect();
    let goes = "goes\n".repeat(12);
    for layout in ["slots", "tokens:8", "jump"] {
        let mut salvages = 0;
        for changes in [
            "join n4\njoin n5",
            "drain n3\ndrain n2",
            "join n5\nreplace n0 n4",
            "layout rendezvous",
        ] {
            for (first, second) in
                (0..6).flat_map(|first| (0..first).map(move |second| (first, second)))
            {
                let scenario = format!(
                    "upgrades\nring layout={layout} kind=cache bits=4 rf=1 soak=60000 grace=500\n{agents}\
                     found accept n0 n1 n2 n3\n{changes}\n{goes}dies n{first}\ndies n{second}\nwaits\n{goes}\
                     returns n{first}\nreturns n{second}\nrests\n"
                );
                let (world, violation) = episode::replay(&verb::parse(&scenario).unwrap(), None);
                assert_eq!(violation, None, "{scenario}");
                salvages += world
                    .coverage
                    .commands
                    .get("Salvage")
                    .map_or(0, |counts| counts.0);
            }
        }
        assert!(salvages > 0, "{layout}");
    }
}

/// Replays the scenarios in `found/`, each of which once violated an invariant.
#[test]
#[ignore = "slow"]
fn saved_counterexamples_no_longer_violate_an_invariant() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/model/found");
    let mut files: Vec<_> = fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    assert!(!files.is_empty(), "{} is empty", folder.display());
    for file in files {
        let name = file.display();
        let text = fs::read_to_string(&file).unwrap();
        // As it was found, and with the newest feature level from the start.
        for first in ["", "upgrades"] {
            let moves = verb::parse(&format!("{first}\n{text}"))
                .unwrap_or_else(|why| panic!("{name}: {why}"));
            let (world, violation) = episode::replay(&moves, None);
            assert_eq!(violation, None, "{name} {first}");
            assert!(world.coverage.accepted > 3, "{name} does nothing any more");
        }
    }
}
