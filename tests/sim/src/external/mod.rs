//! Simulates an external ring: real servers, movers and routers around an in-memory store.

mod balance;
mod client;
mod deaths;
mod driver;
mod elections;
mod faults;
mod invariants;
mod maintenance;
mod mover;
mod operations;
mod outages;
mod overlap;
mod owners;
mod plays;
mod recovery;
mod reporter;
mod setup;

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use annulus_mover::{Task, TaskKind, Token};
use annulus_test_support::external::{self as store, Store};

use crate::{
    record::Record,
    run::{cpu, describe_panic},
    scenario::Run,
    world::World,
};
use driver::Driver;
use elections::{ELECTIONS, Elections};
use faults::FAULTS;
use operations::OPERATIONS;
use outages::Outages;
use overlap::OVERLAPS;
use parking_lot::Mutex;
use plays::{INCIDENTS, WIDE_INCIDENTS};

const SLOT_BITS: u32 = 6;
const SLOTS: u32 = 1 << SLOT_BITS;
/// The tasks at which any operation can be hit. An abort is hit at its `cancel`.
const TASKS: [TaskKind; 6] = [
    TaskKind::Copy,
    TaskKind::CatchUp,
    TaskKind::Fence,
    TaskKind::Unfence,
    TaskKind::Activate,
    TaskKind::Delete,
];

/// The name of every operation and fault. Consecutive seeds take them in turn.
pub fn scheduled() -> impl Iterator<Item = &'static str> {
    let operations = OPERATIONS.iter().chain(&INCIDENTS).chain(&WIDE_INCIDENTS);
    let names = operations.map(|(name, _)| *name);
    names.chain(FAULTS.map(|(name, _)| name)).chain([
        "forced removal",
        "maintenance",
        "crossed reports",
        "tokens layout",
        "balancing",
    ])
}

/// The name of every task that a fault can hit, and of the rarer effects.
pub fn incidental() -> impl Iterator<Item = &'static str> {
    let effects = [
        "cancel",
        "slot returned during grace",
        "late task refused",
        "long task",
        "timed-out task",
        "elected outgoing replica",
        "redirected activation",
        "detour",
        "intermediate replica set",
        "repair beside other moves",
        "repairs of unequal urgency",
        "accepted abort",
        "zone replaced",
        "failed handover",
    ];
    let tasks = TASKS.map(TaskKind::as_str).into_iter();
    tasks
        .chain(ELECTIONS.map(|(_, name)| name))
        .chain(OVERLAPS.map(|(name, _)| name))
        .chain(effects)
}

/// The store, and what the driver and the simulated hosts tell each other.
#[derive(Default)]
struct State {
    store: Store,
    /// The acknowledged rows of each slot.
    written: BTreeMap<u32, store::Rows>,
    /// The slots that have served a request since the driver last cleared this.
    served: BTreeSet<u32>,
    /// The tasks that are running, each with its mover's host.
    running: BTreeMap<Token, (String, Task)>,
    /// The rest of each interrupted task, as a program that outlived its mover would perform it.
    orphans: Vec<store::Run>,
    /// The task that makes no progress.
    hung: Option<Token>,
    /// Whether the next activation of a move becomes that task.
    hangs_activation: bool,
    /// The sizes that movers report. Without any, they report nothing.
    slot_bytes: BTreeMap<u32, u64>,
    /// Whether the next fence fails after it has done its work.
    fails_fence: bool,
    /// The host of the mover that does not run.
    frozen: Option<String>,
    /// The host of the mover that is told to stop, until it has.
    stopping: Option<String>,
    /// The host of a mover, and the store that it cannot reach although clients can.
    cut_off: Option<(String, String)>,
    /// The member to which every handover fails.
    failing_follower: Option<String>,
    elections: Elections,
    outages: Outages,
    drawn: BTreeSet<&'static str>,
    violation: Option<String>,
}

impl State {
    /// Performs one transaction of a task.
    fn step(&mut self, run: &mut store::Run) -> Option<Result<(), store::Failure>> {
        let result = run.step(&mut self.store);
        for &slot in run.task.groups.iter().flat_map(|group| &group.slots) {
            let owners = Vec::from_iter(self.store.serving(slot));
            if owners.len() > 1 {
                self.violation
                    .get_or_insert(format!("ONE-OWNER: {owners:?} serve slot {slot}"));
            }
        }
        result
    }

    /// Like [`Self::step`], for the mover on `host`, which may be cut off from a store.
    fn step_from(
        &mut self,
        host: &str,
        run: &mut store::Run,
    ) -> Option<Result<(), store::Failure>> {
        let Some((_, node)) = self.cut_off.clone().filter(|(mover, _)| mover == host) else {
            return self.step(run);
        };
        let is_up = std::mem::take(&mut self.store.node(&node).is_up);
        let result = self.step(run);
        self.store.node(&node).is_up = is_up;
        result
    }

    fn wake_orphans(&mut self) {
        for mut run in std::mem::take(&mut self.orphans) {
            let result = std::iter::repeat_with(|| self.step(&mut run))
                .flatten()
                .next();
            if matches!(result, Some(Err(store::Failure::StaleToken(_)))) {
                self.drawn.insert("late task refused");
            }
        }
    }
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<State>>);

impl Shared {
    fn with<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.0.lock())
    }
}

/// Runs one seed of the sweep on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    simulate(seed, record, plays::sweep)
}

/// Runs changes through every kind of partition, on this thread. Odd seeds have three replicas.
#[must_use]
pub fn run_partitions(seed: u64, record: Record) -> Run {
    simulate(seed, record, plays::partitions)
}

fn simulate(seed: u64, record: Record, play: fn(&mut Driver, u64) -> driver::Result) -> Run {
    let began = cpu();
    let mut driver = Driver::new(World::new(seed, record.clone()), seed);
    let outcome = catch_unwind(AssertUnwindSafe(|| play(&mut driver, seed)));
    Run {
        kind: "external",
        seed,
        drawn: driver.shared.with(|state| state.drawn.clone()),
        lasted: driver.world.sim.elapsed(),
        cpu: cpu() - began,
        broken: outcome.map_or_else(|panic| Some(describe_panic(&*panic)), Result::err),
        record: record.all(),
    }
}
