//! The merge gate's seeds: for each scenario, a few in which every operation and fault occurs.
//!
//! A change to the product or to a scenario can change what a seed does. `cargo x seeds --choose` then runs
//! these tests with `ANNULUS_CHOOSE_SEEDS=1`, which rewrites the files in `gate-seeds/`.

use std::{cmp::Reverse, collections::BTreeSet, fs, path::Path, sync::Mutex};

use annulus_sim::{exclusive::SEED_STRIDE, record::Record};

use crate::{
    Drawn, LOG_TAIL_LINES, contained, env_number, explain, external, for_each_seed, outages,
    run_exclusive, run_on_new_thread, sweep_scenario,
};

/// Each list starts with this many consecutive seeds, whatever they cover.
const FIRST_SEEDS: usize = 4;
/// The search runs this many seeds at a time.
const BATCH: usize = 10;
/// The search gives up after this many seeds.
const MAX_SEEDS: usize = 400;

type Names = BTreeSet<&'static str>;

#[test]
fn clusters_keep_every_guarantee_under_every_fault() {
    let expected = annulus_sim::run::everything().collect();
    check("cluster", &expected, 1, |seeds| {
        let drawn = Mutex::new(Drawn::new());
        for_each_seed(seeds.iter().copied(), |seed| {
            let run = run_on_new_thread(seed, Record::default());
            println!("{run}");
            if run.broken.is_some() {
                explain(&run, LOG_TAIL_LINES);
            }
            assert_eq!(run.broken, None, "seed {seed}");
            drawn.lock().unwrap().insert(seed, run.drawn);
        });
        drawn.into_inner().unwrap()
    });
}

#[test]
fn transactions_stay_serializable_under_faults() {
    check(
        "tags",
        &annulus_sim::tags::KINDS.into(),
        1,
        crate::tags::sweep,
    );
}

#[test]
fn exclusive_rings_keep_every_guarantee_under_every_fault() {
    let expected = annulus_sim::exclusive::everything().collect();
    check("exclusive", &expected, SEED_STRIDE, |seeds| {
        sweep_scenario(seeds.iter().copied(), run_exclusive)
    });
}

#[test]
fn external_rings_keep_every_guarantee_under_every_fault() {
    let expected = annulus_sim::external::scheduled().chain(annulus_sim::external::incidental());
    check("external", &expected.collect(), 1, external::sweep);
}

#[test]
fn traffic_continues_if_the_servers_die_in_any_operation() {
    let expected = annulus_sim::outage::everything().collect();
    check("outage", &expected, 1, outages::sweep);
}

#[test]
fn healthy_members_continue_under_every_standing_fault() {
    let expected = annulus_sim::contained::everything().collect();
    check("contained", &expected, 1, contained::sweep);
}

/// Runs a scenario's seeds, which are multiples of `stride`. `sweep` must panic on a violation.
fn check(scenario: &str, expected: &Names, stride: u64, sweep: fn(&[u64]) -> Drawn) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("gate-seeds/{scenario}.txt"));
    let drawn = if env_number("ANNULUS_CHOOSE_SEEDS") == Some(1) {
        let chosen = choose(search(expected, stride, sweep), expected);
        let seeds = Vec::from_iter(chosen.keys().map(u64::to_string));
        fs::write(file, seeds.join(" ") + "\n").unwrap();
        chosen
    } else {
        let text = fs::read_to_string(file).unwrap();
        let seeds = text.split_whitespace().map(|seed| seed.parse().unwrap());
        sweep(&Vec::from_iter(seeds))
    };
    let missing = missing(expected, &drawn);
    assert!(
        missing.is_empty(),
        "never occurred in the {scenario} seeds: {missing:?}; run `cargo x seeds --choose`"
    );
}

fn missing(expected: &Names, drawn: &Drawn) -> Names {
    let is_missing = |name: &&str| !drawn.values().any(|names| names.contains(name));
    expected.iter().copied().filter(is_missing).collect()
}

/// Runs seeds in order until everything has occurred.
fn search(expected: &Names, stride: u64, sweep: fn(&[u64]) -> Drawn) -> Drawn {
    let mut seeds = (1..).map(|index| index * stride);
    let mut drawn = Drawn::new();
    while drawn.len() < MAX_SEEDS && !missing(expected, &drawn).is_empty() {
        drawn.extend(sweep(&Vec::from_iter(seeds.by_ref().take(BATCH))));
    }
    drawn
}

/// Takes the first seeds, and then always the one that adds the most.
fn choose(mut candidates: Drawn, expected: &Names) -> Drawn {
    let mut chosen = Drawn::from_iter((0..FIRST_SEEDS).filter_map(|_| candidates.pop_first()));
    loop {
        let missing = missing(expected, &chosen);
        let gains = candidates
            .iter()
            .map(|(seed, names)| (names.intersection(&missing).count(), Reverse(*seed)));
        match gains.max() {
            Some((1.., Reverse(seed))) => chosen.extend(candidates.remove_entry(&seed)),
            _ => return chosen,
        }
    }
}
