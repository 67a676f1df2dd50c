//! Joins on a ring of plain sidecars.

use annulus_sim::{plain, record::Record};

use crate::{LOG_TAIL_LINES, for_each_seed};

pub(crate) fn sweep(seeds: &[u64]) {
    for_each_seed(seeds.iter().copied(), |seed| {
        let record = Record::default();
        let written = record.clone();
        let run = std::thread::spawn(move || plain::run(seed, written));
        let (outcome, lines) = (run.join().unwrap(), record.all());
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        assert_eq!(outcome, Ok(()), "seed {seed}\n{}", tail.join("\n"));
    });
}

#[test]
fn slots_wait_for_a_slow_prepare_however_short_the_warm_up() {
    sweep(&[2, 4]);
}
