//! Starts from an empty directory after a conversion. The sweep of standing faults also runs one for each seed.

use annulus_sim::{
    contained::Run,
    empty_start::{self, COMBINATIONS},
    record::Record,
};

use crate::{LOG_TAIL_LINES, env_number, for_each_seed};

pub fn run(seed: u64, record: Record) -> Run {
    let thread = std::thread::spawn(move || empty_start::run(seed, record));
    thread.join().unwrap()
}

fn check(seeds: std::ops::Range<u64>) {
    let broken = std::sync::Mutex::new(Vec::new());
    for_each_seed(seeds, |seed| {
        let run = run(seed, Record::default());
        if let Some(violation) = run.broken {
            let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
            println!("{}\nseed {seed}: {violation}", tail.join("\n"));
            broken.lock().unwrap().push(seed);
        }
    });
    let broken = broken.into_inner().unwrap();
    assert!(broken.is_empty(), "seeds {broken:?} violated an invariant");
}

#[test]
fn a_drain_ends_although_a_receiving_node_is_rebuilt_on_a_doubled_ring() {
    // One seed for each kind of ring.
    check(0..3);
}

#[test]
#[ignore = "long(sim)"]
fn changes_end_after_every_start_from_an_empty_directory() {
    let first = env_number("ANNULUS_FIRST_SEED").unwrap_or(0);
    check(first..first + env_number("ANNULUS_SIM_SEEDS").unwrap_or(COMBINATIONS));
}
