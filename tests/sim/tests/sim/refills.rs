//! One seed of each scenario in which a cache's replicas lose or miss writes. The sweep runs more.

use annulus_sim::{
    contained::Run,
    record::Record,
    refill::{self, Scenario},
};

use crate::{LOG_TAIL_LINES, env_number};

pub fn run(seed: u64, scenario: Scenario, record: Record) -> Run {
    let thread = std::thread::spawn(move || refill::run(seed, scenario, record));
    thread.join().unwrap()
}

fn holds(scenario: Scenario) {
    let seed = env_number("ANNULUS_SIM_SEED").inspect(|_| annulus_sim::logs::print());
    let run = run(seed.unwrap_or(1), scenario, Record::default());
    let tail = &run.record[run.record.len().saturating_sub(LOG_TAIL_LINES)..];
    assert_eq!(run.broken, None, "{}", tail.join("\n"));
}

#[test]
fn a_new_owner_returns_the_writes_that_it_missed() {
    holds(Scenario::Missed);
}

#[test]
fn a_slot_opens_cold_rather_than_outdated() {
    holds(Scenario::MissedAndEmptied);
}

#[test]
fn emptying_each_node_in_turn_is_reported_and_loses_nothing() {
    holds(Scenario::EmptiedInTurn);
}

#[test]
fn a_replica_that_missed_writes_can_outlast_its_peers() {
    holds(Scenario::MissedAndMoved);
}

#[test]
fn a_joining_node_fetches_the_writes_since_its_copy() {
    holds(Scenario::MissedInMove);
}

#[test]
fn a_node_that_reports_a_loss_serves_nothing_until_it_is_refilled() {
    holds(Scenario::Reported);
}

#[test]
#[ignore = "long(sim)"]
fn a_reported_loss_is_refilled_with_and_without_a_warm_up() {
    for warms_up in [false, true] {
        let seed = (1..100).find(|seed| fastrand::Rng::with_seed(*seed).bool() == warms_up);
        let run = run(seed.unwrap(), Scenario::Reported, Record::default());
        assert_eq!(run.broken, None, "{warms_up}");
    }
}

#[test]
fn a_restored_store_serves_no_old_value() {
    holds(Scenario::OldStore);
}

#[test]
fn a_restored_directory_that_the_leader_reveals_serves_no_old_value() {
    holds(Scenario::OldDirectoryKnownToLeader);
}

#[test]
fn a_restored_directory_is_reported_and_keeps_later_writes() {
    holds(Scenario::OldDirectory);
}

#[test]
fn an_owner_that_is_restored_to_an_earlier_term_reuses_no_position() {
    holds(Scenario::OldTerm);
}

#[test]
fn a_drain_first_refills_the_replicas_that_become_owners() {
    holds(Scenario::Dropped);
}
