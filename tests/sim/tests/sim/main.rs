//! Runs simulated clusters and checks their histories against the invariants.
//!
//! `ANNULUS_SIM_SEEDS` sets how many runs with enough activity are required. `ANNULUS_SIM_SEED` (`cargo x
//! sim SEED`) runs one seed and prints its events. `RUST_LOG=info` adds server and node logs.
//! Every seed also simulates a control-plane outage and an external ring, and every third an exclusive ring. The first
//! third also hold a standing fault, and run again with transactions.
//! `ANNULUS_SIM_CLUSTERS_ONLY=1` leaves those out. With `ANNULUS_SIM_BALANCER=1`, only the seeds that
//! run the load balancer are simulated. `gate.rs` runs fewer seeds, chosen so that every fault occurs.

#![cfg(tokio_unstable)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod balancer;
mod batches;
mod contained;
mod empty_starts;
mod external;
mod gate;
mod latency;
mod outages;
mod plain;
mod procedures;
mod refills;
mod restarts;
mod returns;
mod tag_model;
mod tags;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use annulus_sim::{
    balance,
    exclusive::{self, SEED_STRIDE},
    record::Record,
    run::{Disks, Run, run, run_with},
    scenario,
};

/// The allocator of the shipped binary. A run allocates for every message, so glibc's would slow it down.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of concurrent simulations, each on its own thread.
const CONCURRENT_RUNS: usize = 2;
/// The default for `ANNULUS_SIM_SEEDS`.
const SEEDS: u64 = 10;
/// The number of final event log lines printed when an invariant is violated.
const LOG_TAIL_LINES: usize = 200;

/// The operations, faults and outcomes that occurred, by seed.
type Drawn = BTreeMap<u64, BTreeSet<&'static str>>;

fn env_number(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().unwrap())
}

fn is_balancer_only() -> bool {
    env_number("ANNULUS_SIM_BALANCER") == Some(1)
}

/// Calls `work` for each seed, on [`CONCURRENT_RUNS`] threads.
fn for_each_seed(seeds: impl Iterator<Item = u64> + Send, work: impl Fn(u64) + Sync) {
    let seeds = Mutex::new(seeds);
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENT_RUNS {
            scope.spawn(|| std::iter::from_fn(|| seeds.lock().unwrap().next()).for_each(&work));
        }
    });
}

/// Runs a seed on a new thread, which resets the production code's thread-local state.
fn run_on_new_thread(seed: u64, record: Record) -> Run {
    std::thread::spawn(move || run(seed, record))
        .join()
        .unwrap()
}

fn explain(run: &Run, lines: usize) {
    let skipped = run.record.len().saturating_sub(lines);
    println!("{run}");
    for line in run.schedule() {
        println!("  {line}");
    }
    println!(
        "the last {} of {} events:",
        run.record.len() - skipped,
        run.record.len()
    );
    for line in &run.record[skipped..] {
        println!("{line}");
    }
    print!("{}", run.verdict);
    if let Some(broken) = &run.broken {
        println!("seed {}: {broken}", run.seed);
        println!("reproduce with: cargo x sim {}", run.seed);
    }
}

#[derive(Default)]
struct Sum {
    runs: Vec<Run>,
    counted: u64,
    broken: Vec<u64>,
}

#[test]
#[ignore = "long(sim)"]
fn every_promise_holds() {
    if let Some(seed) = env_number("ANNULUS_SIM_SEED") {
        annulus_sim::logs::print();
        let outage = outages::run(seed, Record::printed());
        println!("{outage}");
        assert_eq!(outage.broken, None);
        let moves = external::run(seed, Record::printed());
        println!("{moves}");
        assert_eq!(moves.broken, None);
        let standing = contained::run(seed, Record::printed());
        println!("{standing}");
        assert_eq!(standing.broken, None);
        let scenario = annulus_sim::refill::Scenario::of(seed);
        assert_eq!(refills::run(seed, scenario, Record::printed()).broken, None);
        assert_eq!(empty_starts::run(seed, Record::printed()).broken, None);
        assert_eq!(returns::run(seed, Record::printed()).broken, None);
        plain::sweep(&[seed]);
        tags::sweep(&[seed]);
        if seed.is_multiple_of(contained::DEAD_CACHE_STRIDE) {
            let run = contained::run_dead_cache(seed, Record::printed());
            assert_eq!(run.broken, None);
        } else {
            let run = contained::run_unreadable(seed, Record::printed());
            assert_eq!(run.broken, None);
        }
        if seed.is_multiple_of(SEED_STRIDE) {
            let run = run_exclusive(seed, Record::printed());
            println!("{run}");
            assert_eq!(run.broken, None);
        }
        let run = run_on_new_thread(seed, Record::printed());
        explain(&run, 0);
        assert_eq!(run.broken, None);
        return;
    }
    let required = env_number("ANNULUS_SIM_SEEDS").unwrap_or(SEEDS);
    let first = env_number("ANNULUS_FIRST_SEED").unwrap_or(1);
    if env_number("ANNULUS_SIM_CLUSTERS_ONLY") == Some(1) {
        return sweep(first, required);
    }
    sweep_exclusive(first, required);
    if !is_balancer_only() {
        let seeds = Vec::from_iter(first..first + required);
        external::sweep(&seeds);
        outages::sweep(&seeds);
        plain::sweep(&seeds[..seeds.len().div_ceil(3)]);
        tags::sweep(&seeds[..seeds.len().div_ceil(3)]);
        contained::sweep(&seeds[..seeds.len().div_ceil(3)]);
    }
    sweep(first, required);
}

fn run_exclusive(seed: u64, record: Record) -> exclusive::Run {
    let thread = std::thread::spawn(move || exclusive::run(seed, record));
    thread.join().unwrap()
}

/// Simulates an exclusive ring for every third of `count` seeds.
fn sweep_exclusive(first: u64, count: u64) {
    let has_ring = |seed: &u64| seed.is_multiple_of(SEED_STRIDE);
    let runs = (first..first + count).filter(has_ring).count();
    let is_wanted = |seed: &u64| !is_balancer_only() || exclusive::balances(*seed);
    let seeds = (first..).filter(has_ring).filter(is_wanted).take(runs);
    sweep_scenario(seeds, run_exclusive);
}

/// Fails if any seed violates an invariant. Returns the operations and faults that occurred.
fn sweep_scenario(
    seeds: impl Iterator<Item = u64> + Send,
    run: fn(u64, Record) -> scenario::Run,
) -> Drawn {
    let (drawn, broken) = (Mutex::new(Drawn::new()), Mutex::new(Vec::<u64>::new()));
    for_each_seed(seeds, |seed| {
        let run = run(seed, Record::default());
        println!("{run}");
        if let Some(violation) = run.broken {
            let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
            println!("{}\nseed {seed}: {violation}", tail.join("\n"));
            println!("reproduce with: cargo x sim {seed}");
            broken.lock().unwrap().push(seed);
        }
        drawn.lock().unwrap().insert(seed, run.drawn);
    });
    let broken = broken.into_inner().unwrap();
    assert!(broken.is_empty(), "seeds {broken:?} violated an invariant");
    drawn.into_inner().unwrap()
}

/// Runs consecutive seeds until `required` runs have had enough changes and faults.
fn sweep(first: u64, required: u64) {
    let began = Instant::now();
    let next = AtomicU64::new(first);
    let sum = Mutex::new(Sum::default());
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENT_RUNS {
            scope.spawn(|| {
                while sum.lock().unwrap().counted < required {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if is_balancer_only() && !balance::balances(seed) {
                        continue;
                    }
                    let run = run_on_new_thread(seed, Record::default());
                    let mut sum = sum.lock().unwrap();
                    sum.counted += u64::from(run.counts());
                    println!("{run}");
                    if run.broken.is_some() {
                        explain(&run, LOG_TAIL_LINES);
                        sum.broken.push(run.seed);
                    }
                    sum.runs.push(Run {
                        record: Vec::new(),
                        history: Default::default(),
                        ..run
                    });
                    assert!(
                        sum.runs.len() as u64 <= 2 * required + 10,
                        "most seeds had too few changes or faults to count"
                    );
                }
            });
        }
    });
    let sum = sum.into_inner().unwrap();
    print_totals(&sum, began.elapsed());
    assert!(sum.counted > 0, "no run had enough changes and faults");
    assert!(
        sum.broken.is_empty(),
        "seeds {:?} violated an invariant",
        sum.broken
    );
}

fn print_totals(sum: &Sum, took: Duration) {
    let total = |of: fn(&Run) -> f64| sum.runs.iter().map(of).sum::<f64>();
    let mut faults: BTreeMap<&str, usize> = BTreeMap::new();
    let mut judged: BTreeMap<&str, usize> = BTreeMap::new();
    let mut drawn: BTreeMap<&str, usize> = BTreeMap::new();
    for run in &sum.runs {
        for name in &run.drawn {
            *drawn.entry(name).or_default() += 1;
        }
        for (kind, count) in &run.faults {
            *faults.entry(kind).or_default() += count;
        }
        for (invariant, count) in &run.verdict.judged {
            *judged.entry(invariant).or_default() += count;
        }
    }
    let cpu = total(|run| run.cpu.as_secs_f64()) / sum.runs.len() as f64;
    // Write to stderr directly, because the test harness hides `println!` output of passing tests.
    let _ = writeln!(
        std::io::stderr(),
        "{} simulated clusters with enough activity, {cpu:.2} CPU seconds each",
        sum.counted
    );
    println!("-- totals");
    println!(
        "{} seeds, {} with enough activity: {} changes, {} transitions, {} overlapping changes, {} faults while data moved, {:.0} s simulated",
        sum.runs.len(),
        sum.counted,
        total(|run| run.changes as f64),
        total(|run| run.transitions as f64),
        total(|run| run.overlaps as f64),
        total(|run| run.faults_inside as f64),
        total(|run| run.lasted.as_secs_f64()),
    );
    println!("faults: {faults:?}");
    println!("seeds in which each occurred: {drawn:?}");
    println!("checks by invariant: {judged:?}");
    println!("{cpu:.2} CPU seconds per seed, {took:.1?} in total");
}

#[test]
#[ignore = "long(sim)"]
fn lookups_keep_working_through_a_one_hour_control_plane_outage() {
    let seen = std::thread::spawn(|| annulus_sim::outage::hour::an_hour(1));
    let seen = seen.join().unwrap();
    println!("{seen:?}");
    let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
    assert_eq!(read(&seen.failed), 0, "{seen:?}");
    assert!(
        read(&seen.lookups) > 20_000 && read(&seen.restarts) > 30,
        "{seen:?}"
    );
}

/// The checker must detect lost writes, and must not report any for the same run on disks that really sync.
#[test]
#[ignore = "slow"]
fn the_checker_detects_writes_lost_by_disks_that_fake_syncs() {
    let violations = |seed, disks| {
        let run = std::thread::spawn(move || run_with(seed, Record::default(), Some(disks)));
        run.join().unwrap().verdict.violations
    };
    let seed = (1..=10).find(|seed| !violations(*seed, Disks::Lying).is_empty());
    let seed = seed.expect("a blackout on lying disks violates an invariant");
    let honest = violations(seed, Disks::Honest);
    assert!(honest.is_empty(), "seed {seed}: {honest:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    // Seed 9 runs the load balancer.
    for seed in [9, 3] {
        let one = run_on_new_thread(seed, Record::default());
        // Advance tokio's process-wide task counter, which must not affect the run.
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(async {
            tokio::spawn(async {}).await.unwrap();
        });
        let other = run_on_new_thread(seed, Record::default());
        let differs = one
            .record
            .iter()
            .zip(&other.record)
            .position(|(one, other)| one != other);
        if let Some(at) = differs {
            panic!(
                "seed {seed}, event {at}:\n{}\n{}",
                one.record[at], other.record[at]
            );
        }
        assert_eq!(one.record.len(), other.record.len(), "seed {seed}");
        assert_eq!(one.history, other.history, "seed {seed}");
        assert!(one.record.len() > 100, "seed {seed}: {:?}", one.record);
    }
}

#[test]
#[ignore = "long(sim)"]
fn the_same_seed_gives_the_same_run_on_an_exclusive_ring() {
    // This seed runs the load balancer.
    let [one, other] = [18, 18].map(|seed| run_exclusive(seed, Record::default()).record);
    for (at, (one, other)) in one.iter().zip(&other).enumerate() {
        assert_eq!(one, other, "event {at}");
    }
    assert_eq!(one.len(), other.len());
    assert!(one.len() > 100, "{one:?}");
}
