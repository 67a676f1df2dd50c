//! Runs the simulation for one seed and checks its history.
//!
//! ```text
//!   bootstrap --> changes, load, short faults --> long failure --> liveness deadlines --> audit
//! ```

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use crate::judge::{History, Observation, Verdict, judge};
use annulus_agent::simulated::{self, PagedCopies};
use annulus_ring::Step;
use rustix::time::{ClockId, clock_gettime};

use crate::{
    balance::{self, Balancing},
    damage, export,
    extras::Extras,
    faults::{Fault, Schedule},
    incident::Incident,
    layouts::Layouts,
    operator::{DOUBLED, OPERATIONS},
    record::Record,
    replicas, upgrade,
    world::{TICK, World},
};

/// The minimum activity for a run to count toward the required number of runs.
const MIN_ACTIVITY: Activity = Activity {
    changes: 20,
    transitions: 2,
    faults: 5,
};
struct Activity {
    changes: u64,
    transitions: usize,
    faults: usize,
}
/// The minimum and maximum duration of the random-fault phase.
const FAULT_PHASE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(40));
/// How long a run continues before and after all nodes lose power at once.
const BLACKOUT_PHASE: Duration = Duration::from_secs(5);
/// The interval, in ticks, between the times at which the nodes' directories may be backed up.
const BACKUP_TICKS: u32 = 37;
const BOOTSTRAP_WITHIN: Duration = Duration::from_secs(20);
/// Liveness deadlines after all faults end: for a leader, finished changes and up-to-date watchers.
const LEADER_WITHIN: Duration = Duration::from_secs(3);
const VOTE_WITHIN: Duration = Duration::from_secs(15);
/// A change may wait for a node's hold-down, which is 120 s after its third failure.
const SETTLE_WITHIN: Duration = Duration::from_secs(150);
const CURRENT_WITHIN: Duration = Duration::from_secs(2);
/// An export in pages of one record takes a round trip for each key.
const EXPORT_WITHIN: Duration = Duration::from_secs(60);
const AUDIT_WITHIN: Duration = Duration::from_secs(20);

/// The result of simulating one seed.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// The run's seed.
    pub seed: u64,
    /// The number of epochs that the ring committed.
    pub changes: u64,
    /// The number of completed transitions and repartitions.
    pub transitions: usize,
    /// The number of changes that were accepted while another was in progress.
    pub overlaps: usize,
    /// The layouts that the run exercised.
    pub layouts: Layouts,
    /// Layout conversions that completed.
    pub conversions: usize,
    /// Repartitions that completed.
    pub cutovers: usize,
    /// Replicas whose tombstones were collected.
    pub collections: usize,
    /// The copies that took several pages.
    pub paged: PagedCopies,
    /// Whether a server purged its log. No run has enough entries for that, unless their size is bounded.
    pub compacted: bool,
    /// The items of [`everything`] that occurred in this run.
    pub drawn: BTreeSet<&'static str>,
    /// The run's long failure scenario, if any.
    pub incident: Option<Incident>,
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, usize>,
    /// The number of faults that began while data was moving.
    pub faults_inside: usize,
    /// Every fault, with its start time.
    pub schedule: Vec<(Duration, Fault)>,
    /// The run's duration in simulated time.
    pub lasted: Duration,
    /// The CPU time that the run took.
    pub cpu: Duration,
    /// The first invariant violation or other failure.
    pub broken: Option<String>,
    /// The checker's result.
    pub verdict: Verdict,
    /// The run's event log.
    pub record: Vec<String>,
    /// The observations that the checker examined.
    pub history: History,
}

impl Run {
    /// Whether the run had enough changes, transitions and faults to count toward the required number of runs.
    #[must_use]
    pub fn counts(&self) -> bool {
        self.changes >= MIN_ACTIVITY.changes
            && self.transitions >= MIN_ACTIVITY.transitions
            && self.faults_inside >= MIN_ACTIVITY.faults
    }

    fn converted(&self, layout: &str) -> bool {
        self.layouts.initial.name() == layout && self.conversions > 0
    }

    /// Formats each fault as a line with its start time.
    pub fn schedule(&self) -> impl Iterator<Item = String> {
        let faults = self.schedule.iter();
        faults.map(|(at, fault)| format!("{:>9.3} {fault}", at.as_secs_f64()))
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: usize = self.faults.values().sum();
        write!(
            f,
            "seed {} ({}, {}, {} conversions, {} cutovers, {} collections): {} changes, {} transitions, {faults} faults ({} while data moved), {} observations, {:.1} s simulated",
            self.seed,
            self.layouts.initial.name(),
            self.incident.map_or("blackout", Incident::kind),
            self.conversions,
            self.cutovers,
            self.collections,
            self.changes,
            self.transitions,
            self.faults_inside,
            self.history.observations.len(),
            self.lasted.as_secs_f64(),
        )
    }
}

type Occurred = fn(&Run) -> bool;

/// The outcomes that must each occur at least once in a long series of runs.
const OUTCOMES: [(&str, Occurred); 11] = [
    ("log compacted by size", |run| run.compacted),
    ("copy of several pages", |run| run.paged.later_pages > 0),
    ("resumed copy", |run| run.paged.resumed > 0),
    ("cutover", |run| run.cutovers > 0),
    ("tombstone collection", |run| run.collections > 0),
    ("single-replica move", |run| {
        run.layouts.single && run.transitions > run.cutovers
    }),
    ("overlapping changes", |run| run.overlaps > 0),
    ("converted slots ring", |run| run.converted("slots")),
    ("converted token ring", |run| run.converted("tokens")),
    ("converted rendezvous ring", |run| {
        run.converted("rendezvous")
    }),
    ("converted jump ring", |run| run.converted("jump")),
];

/// The name of every operation, outcome, short fault and long failure that can occur in a run.
pub fn everything() -> impl Iterator<Item = &'static str> {
    let outcomes = OUTCOMES.into_iter().map(|(name, _)| name);
    let operations = OPERATIONS.into_iter().chain([DOUBLED]).chain(outcomes);
    let faults = Fault::KINDS.into_iter().chain(damage::KINDS);
    operations
        .chain(export::KINDS)
        .chain(balance::KINDS)
        .chain(upgrade::KINDS)
        .chain(faults)
        .chain(Incident::kinds())
}

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    run_with(seed, record, None)
}

/// What the nodes' disks keep through a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disks {
    /// Everything that was synced.
    Honest,
    /// All but the last few syncs.
    Lying,
}

/// As [`run`]. With `blackout`, the run ends with all nodes losing power at once.
#[must_use]
pub fn run_with(seed: u64, record: Record, blackout: Option<Disks>) -> Run {
    simulate(seed, record, blackout, false)
}

/// As [`run`], on a ring with transactions. The seed's ring must be durable.
#[must_use]
pub fn run_with_tags(seed: u64, record: Record) -> Run {
    simulate(seed, record, None, true)
}

fn simulate(seed: u64, record: Record, blackout: Option<Disks>, has_tags: bool) -> Run {
    let began = cpu();
    let mut random = fastrand::Rng::with_seed(seed);
    let mut world = World::new(seed, record);
    let servers = if random.u8(..5) == 0 { 5 } else { 3 };
    let layouts = if blackout.is_some() {
        Layouts::default()
    } else {
        Layouts {
            has_tags,
            ..Layouts::of_sweep(seed)
        }
    };
    let incident = blackout.is_none().then(|| Incident::of(seed, layouts));
    let (nodes, initial_members) = if layouts.chains {
        (7, 6)
    } else {
        (random.usize(5..=7), random.usize(3..=4))
    };
    let extras = incident.map_or_else(Extras::default, |incident| {
        Extras::of(seed, layouts, incident)
    });
    world.max_log_bytes = extras.max_log_bytes.unwrap_or(world.max_log_bytes);
    for _ in 0..servers {
        world.add_server();
    }
    for _ in 0..nodes {
        world.add_node();
    }
    if blackout == Some(Disks::Lying) {
        world.nodes.iter().for_each(|node| node.disk.lie());
    }
    world.add_operator(initial_members, layouts);
    for _ in 0..3 {
        world.add_client();
    }
    world.add_watcher();
    world.add_prober();
    world.add_canary();
    extras.install(&mut world, seed, layouts);
    if has_tags {
        crate::tags::install(&mut world);
    }
    let balances = blackout.is_none() && balance::balances(seed);
    let mut balancing = balances.then(|| Balancing::new(&world, seed));
    world.say(&format!(
        "seed {seed}: {servers} servers, {nodes} data nodes, {initial_members} of them initial members, {extras:?}"
    ));
    let mut schedule = Schedule::new(seed);
    schedule.lapses_lease = layouts.has_window;
    let mut finished = BTreeSet::new();
    // Report a panic in production code like any other failure, so that the event log is kept.
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let most = blackout.map_or(FAULT_PHASE.1, |_| BLACKOUT_PHASE);
        let mut backups = (incident == Some(Incident::OldDirectory)).then(|| random.fork());
        world
            .shared
            .with(|state| state.wants_tombstones = backups.is_some());
        run_fault_phase(
            &mut world,
            &mut schedule,
            &mut finished,
            most,
            backups.as_mut(),
            balancing.as_mut(),
        )?;
        let Some(incident) = incident else {
            schedule.heal(&mut world);
            return power_cycle_all_nodes(&mut world, &mut random)
                .map_err(|error| error.to_string());
        };
        incident.play(
            &mut world,
            &mut schedule,
            &mut random,
            extras.overlaps_phases,
        )?;
        settle(&mut world, &mut schedule)?;
        upgrade::finish(&mut world)?;
        if balances {
            balance::finish(&mut world)?;
        }
        if extras.damages {
            replicas::until_equal(&mut world, SETTLE_WITHIN)?;
        }
        until(&mut world, EXPORT_WITHIN, "the last export", |world| {
            world.shared.with(|state| !state.exports)
        })?;
        if has_tags {
            crate::tags::audit(&mut world)?;
        }
        audit(&mut world)
    }));
    let broken = match outcome {
        Ok(outcome) => outcome.err(),
        Err(panic) => Some(describe_panic(&*panic)),
    };
    let changes = world.progress().epoch.0;
    let broken = broken.or_else(|| vacuous(changes, schedule.injected.len()));
    let mut faults = BTreeMap::new();
    for (_, fault, _) in &schedule.injected {
        *faults.entry(fault.kind()).or_default() += 1;
    }
    let history = judged_history(&world, layouts);
    let verdict = judge(&history);
    let judged = verdict.violations.first().map(ToString::to_string);
    let mut run = Run {
        seed,
        incident,
        drawn: world.shared.with(|state| state.drawn.clone()),
        changes,
        transitions: finished.len(),
        overlaps: world.shared.with(|state| state.overlaps),
        layouts,
        conversions: world.shared.with(|state| state.conversions.len()),
        cutovers: world.shared.with(|state| state.cutovers.len()),
        collections: world
            .nodes
            .iter()
            .map(|node| node.copies.collections())
            .sum(),
        paged: simulated::paged_copies(),
        compacted: world.servers.iter().any(|server| server.log.has_purged()),
        faults,
        faults_inside: schedule.inside(),
        schedule: schedule
            .injected
            .into_iter()
            .map(|(at, fault, _)| (at, fault))
            .collect(),
        lasted: world.sim.elapsed(),
        cpu: cpu() - began,
        broken: judged
            .or(broken)
            .or(world.shared.with(|state| state.status_violation.clone())),
        verdict,
        record: world.record.all(),
        history,
    };
    run.drawn.extend(run.faults.keys());
    for (name, occurred) in OUTCOMES {
        if occurred(&run) {
            run.drawn.insert(name);
        }
    }
    run
}

/// The observations that the checker can judge on this ring.
pub(crate) fn judged_history(world: &World<'_>, layouts: Layouts) -> History {
    let mut history = world.seen.so_far();
    if let Some(end) = world.shared.with(|state| state.replica_counts_end) {
        let mut later = history.observations.split_off(end);
        later.retain(|seen| !matches!(seen, Observation::Copied(_)));
        history.observations.extend(later);
    }
    if layouts.is_cache() {
        // A cache may lose entries and copies. All other invariants apply to it.
        history
            .observations
            .retain(|seen| !matches!(seen, Observation::Operation(_) | Observation::Copied(_)));
    }
    history
}

pub(crate) fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| Some((*panic.downcast_ref::<&str>()?).to_owned()));
    format!("a panic: {}", text.unwrap_or_default())
}

fn power_cycle_all_nodes(world: &mut World<'_>, random: &mut fastrand::Rng) -> turmoil::Result {
    world.run_for(BLACKOUT_PHASE)?;
    let cuts = Vec::from_iter(world.node_hosts().into_iter().map(Fault::PowerCut));
    cuts.iter().for_each(|cut| world.begin(cut, random));
    cuts.iter().for_each(|cut| world.end(cut, random));
    world.run_for(BLACKOUT_PHASE)
}

/// Fails a run without changes or without faults, because such a run proves nothing.
fn vacuous(changes: u64, faults: usize) -> Option<String> {
    let nothing = changes == 0 || faults == 0;
    nothing.then(|| format!("VACUOUS: {changes} changes were committed, {faults} faults injected"))
}

/// Returns this thread's CPU time.
pub(crate) fn cpu() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    let nanos = u32::try_from(now.tv_nsec).unwrap_or_default();
    Duration::new(u64::try_from(now.tv_sec).unwrap_or_default(), nanos)
}

/// Waits for bootstrap, then injects random faults for a while. With `backups`, the nodes are backed up
/// at a uniformly random time in this phase.
fn run_fault_phase(
    world: &mut World<'_>,
    schedule: &mut Schedule,
    finished: &mut BTreeSet<u64>,
    most: Duration,
    mut backups: Option<&mut fastrand::Rng>,
    mut balancing: Option<&mut Balancing>,
) -> Result<(), String> {
    until(world, BOOTSTRAP_WITHIN, "ring bootstrap", |world| {
        world.shared.with(|state| state.bootstrapped)
    })?;
    if let Some(balancing) = &mut balancing {
        balancing.start(world)?;
    }
    let began = world.sim.elapsed();
    let mut last = None;
    for tick in 0_u32.. {
        step(world)?;
        // Reservoir sampling: the n-th opportunity replaces the backup with probability 1 / n.
        if let Some(random) = &mut backups
            && tick.is_multiple_of(BACKUP_TICKS)
            && random.u32(..=tick / BACKUP_TICKS) == 0
        {
            world.back_up();
        }
        schedule.step(world, TICK);
        if let Some(balancing) = &mut balancing {
            balancing.step(world, schedule);
        }
        let progress = world.progress();
        if let Some((id, Step::Switched)) = last
            && progress.transition.is_none_or(|(now, _)| now != id)
        {
            finished.insert(id);
        }
        finished.extend(progress.cutover);
        world
            .shared
            .with(|state| state.cutovers.extend(progress.cutover));
        // Keep tracking an unfinished transition even if the servers that are now up have not seen it yet.
        last = progress
            .transition
            .or(last.filter(|(id, _)| !finished.contains(id)));
        let lasted = world.sim.elapsed() - began;
        let enough = progress.epoch.0 >= MIN_ACTIVITY.changes
            && finished.len() >= MIN_ACTIVITY.transitions
            && schedule.inside() >= MIN_ACTIVITY.faults
            && !schedule.waits();
        if lasted >= most || (enough && lasted >= FAULT_PHASE.0) {
            break;
        }
    }
    if let Some(balancing) = balancing {
        balancing.leave_on(world);
    }
    Ok(())
}

/// Ends all faults, checks that the cluster converges within the deadlines, and runs the audit.
///
/// # Errors
/// A deadline passed, or the audit failed.
pub fn recover(world: &mut World<'_>, schedule: &mut Schedule) -> Result<(), String> {
    settle(world, schedule)?;
    audit(world)
}

fn settle(world: &mut World<'_>, schedule: &mut Schedule) -> Result<(), String> {
    schedule.heal(world);
    world.shared.with(|state| {
        state.stop_changes = true;
        state.damage = None;
    });
    until(world, LEADER_WITHIN, "a leader", |world| {
        world.leader().is_some()
    })?;
    // Discard the operator's earlier status, which may predate the end of the faults.
    world.shared.with(|state| state.at_rest = false);
    until(world, VOTE_WITHIN, "every server to vote again", |world| {
        world.all_vote()
    })?;
    until(world, SETTLE_WITHIN, "every change to be done", |world| {
        world.shared.with(|state| state.at_rest)
    })?;
    until(
        world,
        CURRENT_WITHIN,
        "every watcher to be current",
        |world| {
            let newest = world.progress().epoch;
            world.held().iter().all(|held| *held >= newest)
        },
    )
}

fn audit(world: &mut World<'_>) -> Result<(), String> {
    world.add_audit();
    let until = world.sim.elapsed() + AUDIT_WITHIN;
    while !step(world)? {
        if world.sim.elapsed() > until {
            return Err("LIVENESS: the final audit did not finish in time".to_owned());
        }
    }
    Ok(())
}

pub(crate) fn step(world: &mut World<'_>) -> Result<bool, String> {
    world
        .sim
        .step()
        .map_err(|error| format!("a process ended: {error}"))
}

/// Steps the simulation until the condition holds.
///
/// # Errors
/// The time ran out, or a process failed.
pub fn until(
    world: &mut World<'_>,
    timeout: Duration,
    what: &str,
    holds: impl Fn(&World<'_>) -> bool,
) -> Result<(), String> {
    let until = world.sim.elapsed() + timeout;
    while !holds(world) {
        if world.sim.elapsed() > until {
            let waiting_for = world.shared.with(|state| state.waiting_for.clone());
            return Err(format!(
                "LIVENESS: {timeout:?} was not enough for {what}; at epoch {}, waiting for {waiting_for:?}",
                world.progress().epoch
            ));
        }
        step(world)?;
    }
    Ok(())
}
