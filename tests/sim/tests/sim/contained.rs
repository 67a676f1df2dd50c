//! The sweep of standing faults. `every_promise_holds` runs it for a third of its seeds.

use std::sync::Mutex;

use annulus_sim::{
    contained::{self, Run},
    dead_cache, exclusive,
    record::Record,
    refill::Scenario,
    unreadable,
};

use crate::{Drawn, LOG_TAIL_LINES, empty_starts, env_number, for_each_seed, refills, returns};

/// The seeds that are multiples of this also kill the owner of a cache.
pub const DEAD_CACHE_STRIDE: u64 = 2;

pub fn run(seed: u64, record: Record) -> Run {
    let thread = std::thread::spawn(move || contained::run(seed, record));
    thread.join().unwrap()
}

pub fn run_dead_cache(seed: u64, record: Record) -> Run {
    let thread = std::thread::spawn(move || dead_cache::run(seed, record));
    thread.join().unwrap()
}

pub fn run_unreadable(seed: u64, record: Record) -> Run {
    let thread = std::thread::spawn(move || unreadable::run(seed, record));
    thread.join().unwrap()
}

pub fn sweep(seeds: &[u64]) -> Drawn {
    let results = Mutex::new((Drawn::new(), Vec::new()));
    let note = |run: Run| {
        let seed = run.seed;
        let (drawn, broken) = &mut *results.lock().unwrap();
        println!("{run}");
        if let Some(violation) = &run.broken {
            let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
            println!("{}\nseed {seed}: {violation}", tail.join("\n"));
            println!("reproduce with: cargo x sim {seed}");
            broken.push(seed);
        }
        drawn.entry(seed).or_default().extend(run.drawn);
    };
    for_each_seed(seeds.iter().copied(), |seed| {
        note(run(seed, Record::default()));
        note(refills::run(seed, Scenario::of(seed), Record::default()));
        note(empty_starts::run(seed, Record::default()));
        note(returns::run(seed, Record::default()));
        if seed.is_multiple_of(DEAD_CACHE_STRIDE) {
            note(run_dead_cache(seed, Record::default()));
        } else {
            note(run_unreadable(seed, Record::default()));
        }
    });
    let (drawn, broken) = results.into_inner().unwrap();
    assert!(
        broken.is_empty(),
        "seeds {broken:?} violated an invariant under a standing fault"
    );
    drawn
}

#[test]
#[ignore = "long(sim)"]
fn a_join_aborts_or_counts_every_kind_of_dropped_entry() {
    for seed in 1..=6 {
        let run = run_unreadable(seed, Record::default());
        assert_eq!(run.broken, None, "seed {seed}");
    }
}

#[test]
fn a_member_drains_while_all_are_held_down() {
    let run = || exclusive::run_with_hold_downs(1, Record::default());
    let run = std::thread::spawn(run).join().unwrap();
    let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
    assert_eq!(run.broken, None, "{}", tail.join("\n"));
}

#[test]
fn open_streams_keep_only_their_own_slots_on_a_draining_member() {
    for (seed, has_old_middleware) in [(1, false), (2, true)] {
        let run =
            move || exclusive::run_with_open_streams(seed, has_old_middleware, Record::default());
        let run = std::thread::spawn(run).join().unwrap();
        let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
        assert_eq!(run.broken, None, "{}", tail.join("\n"));
    }
}

#[test]
#[ignore = "long(sim)"]
fn the_healthy_members_go_on_while_one_has_a_standing_fault() {
    if let Some(seed) = env_number("ANNULUS_SIM_SEED") {
        annulus_sim::logs::print();
        assert_eq!(run(seed, Record::printed()).broken, None);
        return;
    }
    let first = env_number("ANNULUS_FIRST_SEED").unwrap_or(101);
    let count = env_number("ANNULUS_SIM_SEEDS").unwrap_or(60);
    sweep(&Vec::from_iter(first..first + count));
}
