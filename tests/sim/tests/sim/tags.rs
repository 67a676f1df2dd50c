//! The cluster's faults and operations, on a ring with transactions.

use std::sync::Mutex;

use annulus_sim::{layouts::Layouts, record::Record, run::run_with_tags};

use crate::{Drawn, LOG_TAIL_LINES, explain, for_each_seed};

/// Skips the seeds whose ring is a cache.
pub(crate) fn sweep(seeds: &[u64]) -> Drawn {
    let drawn = Mutex::new(Drawn::new());
    let durable = seeds
        .iter()
        .copied()
        .filter(|seed| !Layouts::of_sweep(*seed).is_cache());
    for_each_seed(durable, |seed| {
        let run = std::thread::spawn(move || run_with_tags(seed, Record::default()));
        let run = run.join().unwrap();
        println!("with tags: {run}");
        if run.broken.is_some() {
            explain(&run, LOG_TAIL_LINES);
        }
        assert_eq!(run.broken, None, "seed {seed}, with tags");
        drawn.lock().unwrap().insert(seed, run.drawn);
    });
    drawn.into_inner().unwrap()
}

#[test]
#[ignore = "long(sim)"]
fn transactions_stay_serializable_over_many_seeds() {
    let first = crate::env_number("ANNULUS_FIRST_SEED").unwrap_or(1);
    let count = crate::env_number("ANNULUS_SIM_SEEDS").unwrap_or(30);
    assert!(!sweep(&(first..first + count).collect::<Vec<_>>()).is_empty());
}
