//! Simulates an exclusive ring: real servers, sidecars and middleware, each on a host of its own.

mod balance;
mod checker;
mod client;
mod contained;
mod driver;
mod operator;
mod recovery;
mod service;
mod sidecar;
mod stop;
mod wire;
mod work;

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use annulus_proto::v1;
use annulus_ring::Slot;

pub use crate::scenario::Run;
use crate::{
    admin::AdminRequest,
    record::Record,
    run::{cpu, describe_panic},
    world::World,
};
use checker::{Checker, Instance};
use driver::Driver;
use parking_lot::Mutex;

/// The seeds that are multiples of this simulate an exclusive ring too.
pub const SEED_STRIDE: u64 = 3;

const SLOT_BITS: u32 = 5;
const SLOTS: usize = 1 << SLOT_BITS;
const INITIAL_MEMBERS: usize = 3;
/// The steps of a move. All but the last are hooks.
const STEPS: [&str; 5] = ["prepare", "release", "catch_up", "gained", "soak"];

/// The name of every operation, fault and aimed step that can occur in a run.
pub fn everything() -> impl Iterator<Item = &'static str> {
    let operations = [
        "join",
        "drain",
        "abort",
        "forced removal",
        "automatic removal",
        "rejoin",
        "recovery",
        "planned stop",
        "stop cut short",
    ];
    let faults = ["leader kill", "kill", "freeze", "partition", "replacement"];
    let all = operations.into_iter().chain(faults).chain(STEPS);
    all.chain(["forwarded request", "stream", "busy slot", "worker"])
        .chain(balance::KINDS)
}

/// Whether a seed's exclusive ring runs the load balancer. Half of each mode's seeds do.
#[must_use]
pub fn balances(seed: u64) -> bool {
    seed / SEED_STRIDE / 4 % 2 == 1
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Every node returns after its fault.
    Faults,
    /// Only leaders are killed, so no request may fail.
    Calm,
    ForcedRemoval,
    AutoRemoval,
}

/// What the driver and the simulated hosts tell each other.
#[derive(Default)]
struct State {
    checker: Checker,
    drawn: BTreeSet<&'static str>,
    /// The hooks on slots that services have received since the driver last cleared this.
    hooks: BTreeSet<&'static str>,
    /// The source and the target of the last `prepare` or `catch_up`.
    last_copy: Option<(String, String)>,
    /// The number of each node's newest instance.
    instances: BTreeMap<String, u32>,
    frozen: Option<String>,
    /// The node whose service fails every hook on slots.
    failing: Option<String>,
    /// The node whose service must make its shutdown call.
    stopping: Option<String>,
    /// The result of that call.
    stopped: Option<Result<(), String>>,
    /// The last node whose sidecar has ended by itself.
    ended_sidecar: Option<String>,
    /// The slots in which each request opens a stream that does not end.
    open_streams: BTreeSet<Slot>,
    /// Whether services close no request, and release all of a batch or nothing, as released middleware does.
    has_old_middleware: bool,
    /// Client requests that have not ended.
    in_flight: usize,
    /// Whether clients have stopped sending requests.
    is_ending: bool,
    /// The request that the operator must send.
    order: Option<AdminRequest>,
    /// The balancer's mode that the operator must set.
    balance_mode: Option<v1::BalanceMode>,
    /// The slots whose requests cost most. Empty in a run without the balancer.
    hot_slots: BTreeSet<Slot>,
    /// The key of each slot that a client has used.
    keys: BTreeMap<Slot, String>,
    /// How much later than usual a service runs `catch_up`, in ms.
    catch_up_delay_ms: u64,
    /// The change that the last request started, unless it was rejected.
    accepted: Option<u64>,
    /// The ring's status, if it was read after the last request.
    status: Option<v1::RingStatus>,
}

impl State {
    fn start_instance(&mut self, node: &str) -> Instance {
        let number = self.instances.entry(node.to_owned()).or_default();
        *number += 1;
        Instance {
            node: node.to_owned(),
            number: *number,
        }
    }

    /// Marks the newest instance as ended. A host that still runs replaces it with the next call.
    fn retire(&mut self, node: &str) {
        let number = self.instances.get(node).copied().unwrap_or_default();
        let node = node.to_owned();
        self.checker.retired.insert(Instance { node, number });
    }
}

#[derive(Clone)]
struct Shared {
    state: Arc<Mutex<State>>,
    record: Record,
    is_calm: bool,
}

impl Shared {
    fn with<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.state.lock())
    }
}

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let mode = match seed / SEED_STRIDE % 4 {
        0 => Mode::Faults,
        1 => Mode::Calm,
        2 => Mode::ForcedRemoval,
        _ => Mode::AutoRemoval,
    };
    let balancing = balances(seed).then(|| fastrand::Rng::with_seed(seed ^ 0xba1a));
    run_script(seed, mode, record, |driver| driver.play(balancing))
}

/// Runs a ring without faults, on which a drain stops the balancer's second round. No request may fail.
#[must_use]
pub fn run_drain_during_a_round(seed: u64, record: Record) -> Run {
    run_script(seed, Mode::Calm, record, |driver| {
        driver.play_drain_during_a_round()
    })
}

/// Runs a ring on which one member's hooks keep failing, and checks CONTAINED.
#[must_use]
pub fn run_with_failing_hooks(seed: u64, balancer: v1::BalanceMode, record: Record) -> Run {
    run_script(seed, Mode::Faults, record, |driver| {
        driver.play_failing_hooks(balancer)
    })
}

/// Runs a drain of a member that has streams which never end, and checks CONTAINED.
#[must_use]
pub fn run_with_open_streams(seed: u64, has_old_middleware: bool, record: Record) -> Run {
    run_script(seed, Mode::Faults, record, |driver| {
        driver.play_open_streams(has_old_middleware)
    })
}

/// Runs a drain while every member is in its hold-down, and checks CONTAINED.
#[must_use]
pub fn run_with_hold_downs(seed: u64, record: Record) -> Run {
    run_script(seed, Mode::Faults, record, |driver| {
        driver.play_hold_downs()
    })
}

fn run_script(
    seed: u64,
    mode: Mode,
    record: Record,
    script: impl FnOnce(&mut Driver<'_>) -> Result<(), String>,
) -> Run {
    let began = cpu();
    let shared = Shared {
        state: Arc::default(),
        record: record.clone(),
        is_calm: mode == Mode::Calm,
    };
    let mut driver = Driver {
        world: World::new(seed, record),
        shared: shared.clone(),
        mode,
        random: fastrand::Rng::with_seed(seed ^ 0xe8c1),
        nodes: Vec::new(),
    };
    driver
        .world
        .say(&format!("seed {seed}: an exclusive ring, {mode:?}"));
    let outcome = catch_unwind(AssertUnwindSafe(|| script(&mut driver)));
    Run {
        kind: "exclusive",
        seed,
        drawn: shared.with(|state| state.drawn.clone()),
        lasted: driver.world.sim.elapsed(),
        cpu: cpu() - began,
        broken: outcome.map_or_else(|panic| Some(describe_panic(&*panic)), Result::err),
        record: shared.record.all(),
    }
}
