//! Shows that the releases' recorded logs depend on each rule, so that a change of one fails their replay.

use std::{cell::Cell, io::Read as _};

use super::{RULES, Rules};
use crate::model::{Entry, HashCache, State};

/// Copies one rule from the second argument.
type Copy = fn(&mut Rules, &Rules);

thread_local! {
    static FLIP: Cell<Option<(Copy, Rules)>> = const { Cell::new(None) };
}

pub(super) fn applied_to(mut rules: Rules) -> Rules {
    if let Some((copy, other)) = FLIP.get() {
        copy(&mut rules, &other);
    }
    rules
}

macro_rules! rules {
    ($($level:literal: $($rule:ident)*;)*) => {
        [$($(($level, stringify!($rule), (|to, from| to.$rule = from.$rule) as Copy),)*)*]
    };
}

macro_rules! logs {
    ($($level:literal)*) => {
        [$(parse(include_bytes!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/compatibility/fixtures/format-",
            $level,
            "/commands.jsonl.gz"
        )))),*]
    };
}

fn parse(file: &[u8]) -> Vec<Entry> {
    let mut text = String::new();
    let mut lines = flate2::read::GzDecoder::new(file);
    lines.read_to_string(&mut text).unwrap();
    let entry = |line: &str| Entry::from_json(line.as_bytes()).unwrap();
    text.lines().map(entry).collect()
}

fn replay(log: &[Entry], flip: Option<(Copy, Rules)>) -> [u8; 32] {
    FLIP.set(flip);
    let mut state = State::new();
    for entry in log {
        state.apply(entry);
    }
    FLIP.set(None);
    state.hash(HashCache::Reuse)
}

/// Each rule gets its former value at the level that changed it.
#[test]
#[ignore = "slow"]
fn flipping_a_released_rule_changes_the_replay_of_a_recorded_log() {
    let rules = rules! {
        2: skips_stopped_cache_owners moves_single_replicas;
        3: time_may_fall fails_over_by_slot plans_restarts balances_load;
        4: skips_dead_cache_members yields_to_later_changes fails_over_to_outgoing hands_over_at_exit recovers_caches;
        5: records_removals keeps_balance_measure recovery_reason;
        6: orders_elections recovery_reason;
        7: keeps_finished_slots spreads_each_move interrupts_copies unblocks_maintenance passes_over_heirs;
        8: records_activations publishes_received aborts_for_drops;
    };
    let logs = logs!(1 2 3 4 5 6 7 8);
    let hashes: Vec<[u8; 32]> = logs.iter().map(|log| replay(log, None)).collect();
    let differs = |level: usize, copy: Copy, other: usize| {
        replay(&logs[level - 1], Some((copy, RULES[other - 1]))) != hashes[level - 1]
    };
    let mut unguarded = Vec::new();
    for (level, rule, copy) in rules {
        if !differs(level, copy, level - 1) {
            unguarded.push(rule);
        }
    }
    // No log recovers a ring that has balancer settings. A test in `tests/lifecycle/recovery.rs` guards these two.
    assert_eq!(unguarded, ["balances_load", "keeps_balance_measure"]);
}
