//! A node starts empty while a change runs, on a ring whose slots were renumbered earlier. Checks NEVER-STUCK.
//!
//! ```text
//!   bootstrap --> conversion --> a change begins --> a node starts empty --> every change is done --> audit
//! ```

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use annulus_agent::simulated;
use annulus_membership::{ChangePhase, RingState};
use annulus_ring::{Availability, HashName, NodeId};

use crate::{
    admin::AdminRequest,
    contained::{Run, order, run_for},
    dead_cache::{WITHIN, administer},
    faults::{Fault, Schedule},
    judge::judge,
    layouts::Layouts,
    record::Record,
    run::{describe_panic, judged_history, recover, until},
    world::World,
};

/// This many consecutive seeds cover every combination of start, ring, conversion and change.
pub const COMBINATIONS: u64 =
    (STARTS.len() * RINGS.len() * CONVERSIONS.len() * CHANGES.len()) as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// A member loses its directory, and is rebuilt.
    Rebuild,
    /// A member loses its store, but not its agent's directory.
    LostStore,
    /// A member is removed by force, and joins again under its name.
    Rejoin,
    /// A new node joins.
    Join,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ring {
    Durable,
    ReplicatedCache,
    SingleCache,
}

#[derive(Clone, Copy, Debug)]
enum Conversion {
    Double,
    Hash,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Drain,
    Weight,
    Join,
}

const STARTS: [Start; 4] = [Start::Rebuild, Start::LostStore, Start::Rejoin, Start::Join];
const RINGS: [Ring; 3] = [Ring::Durable, Ring::ReplicatedCache, Ring::SingleCache];
const CONVERSIONS: [Conversion; 2] = [Conversion::Double, Conversion::Hash];
const CHANGES: [Change; 3] = [Change::Drain, Change::Weight, Change::Join];

/// The victim's zone has three, so that it keeps one through a drain and a removal.
const MEMBERS: usize = 7;
/// The member that loses its data. It receives slots in the drain and in the change of weight.
const VICTIM: &str = "n1";
/// Another member in its zone.
const NEIGHBOR: &str = "n4";
const SPARES: [&str; 2] = ["n8", "n9"];
const DOWN_TIME: Duration = Duration::from_secs(2);
/// Longer than an agent delays its reports, so that its progress reaches the leader before its ack does.
const ACK_DELAY: Duration = Duration::from_millis(120);

#[derive(Clone, Copy, Debug)]
struct Scenario {
    start: Start,
    ring: Ring,
    conversion: Conversion,
    change: Change,
}

impl Scenario {
    fn of(seed: u64) -> Self {
        let mut rest = (seed % COMBINATIONS) as usize;
        let mut digit = |base: usize| {
            let digit = rest % base;
            rest /= base;
            digit
        };
        Self {
            ring: RINGS[digit(RINGS.len())],
            start: STARTS[digit(STARTS.len())],
            conversion: CONVERSIONS[digit(CONVERSIONS.len())],
            change: CHANGES[digit(CHANGES.len())],
        }
    }

    fn layouts(self) -> Layouts {
        let caches = self.ring != Ring::Durable;
        Layouts {
            caches,
            warms_up: caches,
            cache_quorum: (self.ring == Ring::ReplicatedCache).then_some((3, 2)),
            ..Layouts::default()
        }
    }
}

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let scenario = Scenario::of(seed);
    let mut world = World::new(seed, record);
    world.say(&format!("seed {seed}: {scenario:?}"));
    simulated::delay_acks(ACK_DELAY);
    world.add_server();
    (0..MEMBERS + SPARES.len()).for_each(|_| world.add_node());
    world.shared.with(|state| {
        // During an incident, the operator wipes no node.
        (state.stop_changes, state.incident, state.light_load) = (true, true, true);
        state.end_replica_counts(&world.seen);
    });
    world.add_operator(MEMBERS, scenario.layouts());
    world.add_client();
    let outcome = catch_unwind(AssertUnwindSafe(|| play(&mut world, scenario, seed)));
    let broken = outcome.map_or_else(|panic| Some(describe_panic(&*panic)), Result::err);
    let verdict = judge(&judged_history(&world, scenario.layouts()));
    let broken = verdict
        .violations
        .first()
        .map(ToString::to_string)
        .or(broken);
    Run {
        seed,
        drawn: BTreeSet::from(["empty start after a conversion"]),
        lasted: world.sim.elapsed(),
        broken: broken.map(|violation| format!("{violation} ({scenario:?})")),
        record: world.record.all(),
    }
}

fn play(world: &mut World<'_>, scenario: Scenario, seed: u64) -> Result<(), String> {
    let random = &mut fastrand::Rng::with_seed(seed ^ 0xe397);
    until(world, WITHIN, "ring bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })?;
    order(world, AdminRequest::DownAfter(DOWN_TIME))?;
    convert(world, scenario)?;

    let node = match scenario.start {
        Start::Join => SPARES[1],
        _ => VICTIM,
    };
    let fault = Fault::Killed(node.to_owned());
    world.say(&format!("FAULT {fault}"));
    world.begin(&fault, random);
    let change = match scenario.change {
        Change::Drain => AdminRequest::Drain(NEIGHBOR.to_owned()),
        // A removal would cancel a change of the victim's own weight.
        Change::Weight if scenario.start == Start::Rejoin => {
            AdminRequest::Weigh(NEIGHBOR.to_owned(), 300)
        }
        Change::Weight => AdminRequest::Weigh(VICTIM.to_owned(), 300),
        Change::Join => AdminRequest::Join(SPARES[0].to_owned()),
    };
    order(world, change)?;
    wait(world, "the change to begin", |ring| {
        ring.transition.is_some()
    })?;
    start_empty(world, scenario, node, random)?;

    recover(world, &mut Schedule::new(seed))?;
    wait(world, "every change to succeed", |ring| {
        let mut changes = ring.changes.values();
        changes.all(|record| record.phase == ChangePhase::Done)
    })
}

fn convert(world: &mut World<'_>, scenario: Scenario) -> Result<(), String> {
    // The leader refuses a repartition until every member has reported that it supports one.
    run_for(world, Duration::from_secs(1))?;
    match (scenario.conversion, scenario.ring) {
        (Conversion::Double, _) => order(world, AdminRequest::Double)?,
        (Conversion::Hash, Ring::Durable) => {
            order(world, AdminRequest::Repartition(HashName::SipHash24, 1))?;
        }
        (Conversion::Hash, _) => administer(world, |admin, ring| async move {
            let request = annulus_proto::v1::ConvertRequest {
                ring,
                hash: Some(HashName::SipHash24.to_string()),
                accept: true,
                ..Default::default()
            };
            admin.convert_ring(request).await.map(drop)
        }),
    }
    wait(world, "the conversion", |ring| !ring.converted.is_zero())?;
    run_for(world, Duration::from_secs(1))
}

fn start_empty(
    world: &mut World<'_>,
    scenario: Scenario,
    node: &str,
    random: &mut fastrand::Rng,
) -> Result<(), String> {
    let id = NodeId::new(node).map_err(|error| error.to_string())?;
    let incarnation = |ring: &RingState| ring.registered(&id).map(|known| known.incarnation);
    let former = read(world, incarnation).flatten();
    if matches!(scenario.start, Start::Rebuild | Start::Rejoin) {
        wait(world, "the node to be down", |ring| {
            let member = ring.members.get(&id);
            member.is_some_and(|member| member.availability == Availability::Down)
        })?;
    }
    match scenario.start {
        Start::LostStore => {
            let plan = world.node(node).ok_or("VACUOUS: no such node")?;
            plan.copies.lost();
            plan.disk.wipe();
            world.end(&Fault::Killed(node.to_owned()), random);
            return Ok(());
        }
        Start::Rebuild => order(world, AdminRequest::Rebuild(node.to_owned()))?,
        Start::Rejoin => {
            order(world, AdminRequest::RemoveStopped(node.to_owned()))?;
            wait(world, "the removal", |ring| !ring.members.contains_key(&id))?;
        }
        Start::Join => {}
    }
    world.wipe_and_restart(node, random);
    wait(world, "the empty directory to register", |ring| {
        incarnation(ring) > former
    })?;
    if scenario.start != Start::Rebuild {
        order(world, AdminRequest::Join(node.to_owned()))?;
    }
    wait(world, "the empty directory to be a member", |ring| {
        ring.members.get(&id).map(|member| member.incarnation) > former
    })
}

fn read<T>(world: &World<'_>, read: impl FnOnce(&RingState) -> T) -> Option<T> {
    world.servers[0].peek.read_ring(&world.ring, read)
}

fn wait(
    world: &mut World<'_>,
    what: &str,
    holds: impl Fn(&RingState) -> bool,
) -> Result<(), String> {
    until(world, 2 * WITHIN, what, |world| {
        read(world, &holds) == Some(true)
    })
}
