//! The sweep of external rings. `every_promise_holds` runs it for the same seeds as its clusters.

use annulus_sim::{external, record::Record, scenario::Run};

use crate::{Drawn, env_number, sweep_scenario};

pub fn run(seed: u64, record: Record) -> Run {
    let thread = std::thread::spawn(move || external::run(seed, record));
    thread.join().unwrap()
}

pub fn sweep(seeds: &[u64]) -> Drawn {
    sweep_scenario(seeds.iter().copied(), run)
}

/// Only the external rings, which take a fraction of the whole sweep's time.
#[test]
#[ignore = "long(sim)"]
fn moves_lose_no_write_whatever_fails() {
    if let Some(seed) = env_number("ANNULUS_SIM_SEED") {
        annulus_sim::logs::print();
        assert_eq!(run(seed, Record::printed()).broken, None);
        return;
    }
    let first = env_number("ANNULUS_FIRST_SEED").unwrap_or(11);
    let count = env_number("ANNULUS_SIM_SEEDS").unwrap_or(10);
    sweep(&Vec::from_iter(first..first + count));
}

/// A mover or the leader is cut off from every host, or a mover from one store, for longer than a lease.
#[test]
fn a_partition_during_a_move_loses_no_write() {
    sweep_scenario([1, 2].into_iter(), |seed, record| {
        let thread = std::thread::spawn(move || external::run_partitions(seed, record));
        thread.join().unwrap()
    });
}

#[test]
fn the_same_seed_gives_the_same_moves() {
    // This seed has two movers, isolates the leader, and restores the servers.
    let [one, other] = [5, 5].map(|seed| run(seed, Record::default()).record);
    for (at, (one, other)) in one.iter().zip(&other).enumerate() {
        assert_eq!(one, other, "event {at}");
    }
    assert_eq!(one.len(), other.len());
    assert!(one.len() > 100, "{one:?}");
}
