//! Explores every history of one slot within small bounds.
//!
//! Each replica is a real [`Store`](crate::store::Store) on an engine in memory. The owner uses the real sequencer, and
//! replicas answer each other with the agent's functions. Only the network and the order of the calls are modeled.
//! All steps together are too many, so each test explores one family of them to its end.

mod disk;
mod observed;
mod replicas;
mod slot;
mod steps;

use std::collections::{HashSet, VecDeque};

use self::{replicas::Replicas, slot::Slot, steps::Step};

/// Every family has writes, late and repeated replication, repairs, handovers and failovers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bounds {
    replicas: usize,
    keys: u8,
    writes: u8,
    terms: u64,
    /// The most failed writes, restarts and rebuilds together.
    faults: u8,
    /// Commits end late or fail, leases lapse, and reads answer late.
    fails_writes: bool,
    /// A replica stores a write, but the owner does not learn of it.
    loses_responses: bool,
    /// Replicas learn the acknowledged position without a write.
    publishes: bool,
    /// The owner rewrites record by record, and other steps come before it serves.
    opens_late: bool,
    /// Other steps come between a repair's tail, its sift and its end.
    interrupts_repairs: bool,
    /// Repairs and failovers break off after any part of a tail.
    breaks_tails: bool,
    restarts: bool,
    cuts_power: bool,
    rebuilds: bool,
    /// An incoming replica replaces a follower.
    moves: bool,
    /// A write can be a delete, whose tombstone can be collected.
    deletes: bool,
    /// The cluster starts at feature level 8, is finalized, and compares its replicas.
    upgrades: bool,
}

impl Bounds {
    fn new(replicas: usize, keys: u8, writes: u8, terms: u64) -> Self {
        Self {
            replicas,
            keys,
            writes,
            terms,
            ..Self::default()
        }
    }

    fn quorum(&self) -> usize {
        self.replicas / 2 + 1
    }
}

/// Visits every state, breadth first. Panics with a shortest history that violates a property.
fn explore(bounds: Bounds) {
    // The store schedules its background work on a runtime, which need not run.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().build().unwrap();
    let _entered = runtime.enter();
    let mut replicas = Replicas::default();
    replicas.tracks_syncs = bounds.cuts_power;
    let first = Slot::new(&bounds, &mut replicas);
    let mut seen = HashSet::new();
    seen.insert(first.fingerprint());
    // For each state after the first: the number of its predecessor, and the step between them.
    let mut origins: Vec<(u32, Step)> = Vec::new();
    let mut waiting = VecDeque::from([(0, first)]);
    let mut steps = Vec::new();
    while let Some((number, slot)) = waiting.pop_front() {
        slot.steps(&bounds, &mut replicas, &mut steps);
        for step in steps.drain(..) {
            let mut next = slot.clone();
            if let Err(violation) = next.apply(step, &bounds, &mut replicas) {
                panic!("{violation}:\n{}", history(&origins, number, step));
            }
            if seen.insert(next.fingerprint()) {
                origins.push((number, step));
                waiting.push_back((origins.len() as u32, next));
            }
        }
    }
    println!("{} states, {} of one store", seen.len(), replicas.count());
}

/// The steps that lead to the state `number`, and then `last`, one on each line.
fn history(origins: &[(u32, Step)], number: u32, last: Step) -> String {
    let origin = |number: u32| Some(origins[number.checked_sub(1)? as usize]);
    let earlier = std::iter::successors(origin(number), |(number, _)| origin(*number));
    let mut steps: Vec<Step> = earlier.map(|(_, step)| step).collect();
    steps.reverse();
    steps.push(last);
    let lines: Vec<String> = steps.iter().map(|step| format!("  {step:?}")).collect();
    lines.join("\n")
}

#[test]
#[ignore = "slow"]
fn four_terms_of_one_key() {
    explore(Bounds::new(3, 1, 2, 4));
}

#[test]
#[ignore = "slow"]
fn failed_commits_and_lapsed_leases() {
    explore(Bounds {
        faults: 2,
        fails_writes: true,
        restarts: true,
        ..Bounds::new(3, 1, 2, 2)
    });
}

#[test]
#[ignore = "slow"]
fn deletes_and_collection() {
    explore(Bounds {
        deletes: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "slow"]
fn interrupted_openings_and_repairs() {
    explore(Bounds {
        opens_late: true,
        interrupts_repairs: true,
        breaks_tails: true,
        ..Bounds::new(3, 1, 1, 3)
    });
}

#[test]
#[ignore = "slow"]
fn a_move() {
    explore(Bounds {
        moves: true,
        ..Bounds::new(3, 1, 1, 2)
    });
}

#[test]
#[ignore = "slow"]
fn a_rebuild_and_a_power_cut() {
    explore(Bounds {
        faults: 2,
        rebuilds: true,
        cuts_power: true,
        ..Bounds::new(3, 1, 1, 2)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn four_terms_of_two_keys() {
    explore(Bounds::new(3, 2, 2, 4));
}

#[test]
#[ignore = "long(kv, optimized)"]
fn three_writes_of_one_key() {
    explore(Bounds::new(3, 1, 3, 3));
}

#[test]
#[ignore = "long(kv, optimized)"]
fn published_positions_of_two_keys() {
    explore(Bounds {
        publishes: true,
        ..Bounds::new(3, 2, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn lost_responses() {
    explore(Bounds {
        loses_responses: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn interrupted_openings_of_two_keys() {
    explore(Bounds {
        faults: 1,
        opens_late: true,
        restarts: true,
        ..Bounds::new(3, 2, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn interrupted_repairs_of_two_writes() {
    explore(Bounds {
        interrupts_repairs: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn partial_tails_of_two_keys() {
    explore(Bounds {
        breaks_tails: true,
        ..Bounds::new(3, 2, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn failed_writes_of_two_keys() {
    explore(Bounds {
        faults: 1,
        fails_writes: true,
        ..Bounds::new(3, 2, 3, 2)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn failed_writes_over_three_terms() {
    explore(Bounds {
        faults: 2,
        fails_writes: true,
        restarts: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn power_cuts_over_three_terms() {
    explore(Bounds {
        faults: 1,
        cuts_power: true,
        opens_late: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn rebuilds_over_three_terms() {
    explore(Bounds {
        faults: 2,
        rebuilds: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn a_move_over_three_terms() {
    explore(Bounds {
        moves: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn deletes_over_four_terms() {
    explore(Bounds {
        deletes: true,
        ..Bounds::new(3, 1, 2, 4)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn four_terms_during_an_upgrade() {
    explore(Bounds {
        upgrades: true,
        ..Bounds::new(3, 1, 2, 4)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn restarts_during_an_upgrade() {
    explore(Bounds {
        faults: 1,
        upgrades: true,
        restarts: true,
        ..Bounds::new(3, 1, 2, 3)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn aborted_failovers_during_an_upgrade() {
    explore(Bounds {
        upgrades: true,
        breaks_tails: true,
        ..Bounds::new(3, 1, 1, 4)
    });
}

#[test]
#[ignore = "long(kv, optimized)"]
fn five_replicas() {
    explore(Bounds::new(5, 1, 2, 3));
}

#[test]
#[ignore = "long(kv, optimized)"]
fn five_replicas_with_a_restart() {
    explore(Bounds {
        faults: 1,
        restarts: true,
        publishes: true,
        ..Bounds::new(5, 1, 2, 1)
    });
}
