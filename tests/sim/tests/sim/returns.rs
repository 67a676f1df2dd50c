//! Former owners that return briefly. The sweep of standing faults also runs one sequence for each seed.

use annulus_sim::{
    contained::Run,
    record::Record,
    returns::{self, Term},
};

use crate::{LOG_TAIL_LINES, env_number, for_each_seed};

pub fn run(seed: u64, record: Record) -> Run {
    let thread = std::thread::spawn(move || returns::run(seed, record));
    thread.join().unwrap()
}

fn describe(run: &Run) -> Option<String> {
    let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
    let violation = run.broken.as_ref()?;
    Some(format!(
        "{}\nseed {}: {violation}",
        tail.join("\n"),
        run.seed
    ))
}

/// n1 dies with unacknowledged writes, and takes over from n2. It serves them, and dies again.
fn check_revival(has_brief_return: bool, strands_writes: bool, passes_to_absent: bool) {
    let terms = [
        Term {
            strands_writes: true,
            ..Term::default()
        },
        Term {
            catches_up: true,
            has_brief_return,
            strands_writes,
            passes_to_absent: true,
        },
        Term {
            passes_to_absent,
            ..Term::default()
        },
    ];
    let run = std::thread::spawn(move || returns::run_terms(1, &terms, Record::default()));
    let run = run.join().unwrap();
    if let Some(violation) = describe(&run) {
        panic!("{violation}");
    }
}

#[test]
fn a_value_that_a_former_owner_serves_after_a_brief_return_survives_the_next_failover() {
    check_revival(true, false, false);
}

#[test]
fn a_served_value_survives_a_failover_to_the_owner_of_the_term_that_lacked_it() {
    check_revival(false, false, true);
}

#[test]
fn a_served_value_survives_although_the_next_owner_stranded_a_write_of_its_key() {
    check_revival(false, true, false);
}

#[test]
#[ignore = "long(sim)"]
fn values_that_were_read_survive_brief_returns_across_terms() {
    let first = env_number("ANNULUS_FIRST_SEED").unwrap_or(1);
    let seeds = first..first + env_number("ANNULUS_SIM_SEEDS").unwrap_or(100);
    let broken = std::sync::Mutex::new(Vec::new());
    for_each_seed(seeds, |seed| {
        let run = run(seed, Record::default());
        println!("{run}");
        if let Some(violation) = describe(&run) {
            println!("{violation}");
            broken.lock().unwrap().push(seed);
        }
    });
    let broken = broken.into_inner().unwrap();
    assert!(broken.is_empty(), "seeds {broken:?} violated an invariant");
}
