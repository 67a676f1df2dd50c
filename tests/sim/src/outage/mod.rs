//! Kills all servers in the middle of an operation, and checks OUTAGE-CALM while they stay down.
//!
//! ```text
//!   bootstrap --> operation --> some hosts miss an epoch --> all servers die --> check
//!     --> nodes and a client restart --> check --> (again) --> the servers return --> audit
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use annulus_ring::Step;

use crate::{
    admin::AdminRequest,
    balance::{self, Balancing},
    faults::{Fault, Schedule},
    judge::{History, Moment, Observation, judge},
    layouts::Layouts,
    probe::Probe,
    record::Record,
    run::{describe_panic, judged_history, recover, step, until},
    world::World,
};

mod exceptions;
pub mod hour;
mod removal;

use exceptions::Nodes;
use removal::{BEGIN_EMPTY, CONFIRMED, UNSEEN};

const NODES: usize = 6;
const DOWN_TIME: Duration = Duration::from_secs(2);
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the driver waits for the instant that it has chosen, before it takes any.
const AIM_TIMEOUT: Duration = Duration::from_secs(12);
/// Views spread within this time, once the nodes have noticed that the servers are gone.
const SPREAD_TIME: Duration = Duration::from_secs(2);
/// How long nodes take to notice servers that lost power.
const SILENCE: Duration = Duration::from_secs(5);
/// The bound of OUTAGE-CALM.
const CALM_WITHIN: Duration = Duration::from_secs(15);

const HALF_EPOCH: &str = "epoch that only some nodes have";
const CLIENT_AHEAD: &str = "epoch that only a client has";
const CLIENT_BEHIND: &str = "client that missed an epoch";
const RESTARTS: [&str; 3] = [
    "one node restarts",
    "two nodes restart",
    "all nodes restart",
];
const RETURN: &str = "removed node returns";

/// What the ring is doing when the servers die. Most are named by [`Peek::activity`](crate::peek::Peek::activity).
const OPERATIONS: [&str; 17] = [
    "join",
    "drain",
    "replace",
    "weight",
    "layout",
    "replication",
    "repartition",
    "conversion",
    "handover",
    "failover",
    "remove",
    "rebuild",
    "planned stop",
    "balancer",
    "realignment",
    BEGIN_EMPTY,
    UNSEEN,
];

/// Everything that must occur in a long series of runs.
pub fn everything() -> impl Iterator<Item = &'static str> {
    (OPERATIONS.into_iter())
        .chain(Step::ALL.map(Step::as_str))
        .chain(RESTARTS)
        .chain([HALF_EPOCH, CLIENT_AHEAD, CLIENT_BEHIND, RETURN, CONFIRMED])
}

/// The result of one seed.
#[derive(Debug, Default)]
pub struct Run {
    /// The run's seed.
    pub seed: u64,
    /// The items of [`everything`] that occurred.
    pub drawn: BTreeSet<&'static str>,
    /// The number of keys that had to be served without the servers, and were.
    pub served: usize,
    /// The number of keys that were not served, by exception.
    pub excused: BTreeMap<&'static str, usize>,
    /// The first violation or other failure.
    pub broken: Option<String>,
    /// The run's event log.
    pub record: Vec<String>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            drawn,
            served,
            excused,
            ..
        } = self;
        write!(
            f,
            "seed {seed}, outage {drawn:?}: {served} keys served, excused {excused:?}"
        )
    }
}

/// Runs one seed on this thread.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let mut random = fastrand::Rng::with_seed(seed ^ 0x0d07);
    let aim = OPERATIONS[(seed % OPERATIONS.len() as u64) as usize];
    let layouts = layouts(aim, &mut random);
    let mut world = World::new(seed, record);
    (0..3).for_each(|_| world.add_server());
    (0..NODES).for_each(|_| world.add_node());
    let members = match aim {
        _ if layouts.chains => NODES,
        BEGIN_EMPTY => NODES,
        "drain" | "remove" | "replication" | UNSEEN => 5,
        _ => random.usize(3..=5),
    };
    world.add_operator(members, layouts);
    world.add_client();
    world.add_client();
    world.add_prober();
    let probes = [(); 2].map(|()| Probe::start(&mut world));
    let mut driver = Driver {
        world,
        random,
        layouts,
        probes,
        nodes: Nodes::default(),
        cuts: Vec::new(),
        removed: BTreeSet::new(),
        data_lost_at: None,
        run: Run {
            seed,
            ..Run::default()
        },
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| driver.play(aim)));
    let broken = outcome.unwrap_or_else(|panic| Err(describe_panic(&*panic)));
    let mut history = judged_history(&driver.world, layouts);
    if let Some(lost_at) = driver.data_lost_at {
        forget_older_keys(&mut history, lost_at);
    }
    let verdict = judge(&history);
    let judged = verdict.violations.first().map(ToString::to_string);
    Run {
        broken: judged.or(broken.err()),
        record: driver.world.record.all(),
        ..driver.run
    }
}

/// Drops the operations on keys that were in use when the operator gave up data.
fn forget_older_keys(history: &mut History, lost_at: Moment) {
    let older = history.observations.iter().filter_map(|seen| match seen {
        Observation::Operation(one) if one.span.begin <= lost_at => Some(one.key.clone()),
        _ => None,
    });
    let older = BTreeSet::from_iter(older);
    history
        .observations
        .retain(|seen| !matches!(seen, Observation::Operation(one) if older.contains(&one.key)));
}

/// A ring on which the operator may start the operation `aim`.
fn layouts(aim: &str, random: &mut fastrand::Rng) -> Layouts {
    let plain = Layouts::default();
    match aim {
        // Every fifth of these is a cache.
        "layout" => Layouts::of([0, 2, 3, 4, 7][random.usize(..5)]),
        "realignment" => Layouts::of(0),
        "replication" => Layouts {
            replicates: true,
            ..plain
        },
        "repartition" | "conversion" => Layouts {
            repartitions: aim == "repartition" || random.bool(),
            doubles: aim == "conversion",
            ..plain
        },
        "join" | "drain" | "replace" | BEGIN_EMPTY => Layouts {
            single: random.u8(..4) == 0,
            ..plain
        },
        _ => plain,
    }
}

struct Driver<'w> {
    world: World<'w>,
    random: fastrand::Rng,
    layouts: Layouts,
    /// The probing clients, with their hosts.
    probes: [(String, Probe); 2],
    nodes: Nodes,
    /// The partitions that end when the servers die.
    cuts: Vec<Fault>,
    /// The nodes that the operator has removed by force.
    removed: BTreeSet<String>,
    data_lost_at: Option<Moment>,
    run: Run,
}

impl Driver<'_> {
    fn play(&mut self, aim: &'static str) -> Result<(), String> {
        let balancing = (aim == "balancer").then(|| Balancing::new(&self.world, self.run.seed));
        until(&mut self.world, ORDER_TIMEOUT, "ring bootstrap", |world| {
            world.shared.with(|state| state.bootstrapped)
        })?;
        self.probe()?;
        if let Some(mut balancing) = balancing {
            balancing.start(&mut self.world)?;
        }
        self.begin(aim)?;
        let silence = self.kill_servers()?;
        self.check(silence + SPREAD_TIME)?;
        for _ in 0..self.random.u8(1..=2) {
            self.restart_some();
            self.check(Duration::ZERO)?;
        }
        let stay_stopped = !self.removed.is_empty() && self.random.bool();
        if stay_stopped {
            self.stop_removed();
        }
        for host in self.world.server_hosts() {
            self.end(Fault::PowerCut(host));
        }
        if stay_stopped {
            self.confirm_stopped()?;
        }
        recover(&mut self.world, &mut Schedule::new(self.run.seed))?;
        if aim == "balancer" {
            balance::finish(&mut self.world)?;
        }
        Ok(())
    }

    /// Starts the operation if the operator does not by itself, and runs to a random instant of it.
    fn begin(&mut self, aim: &'static str) -> Result<(), String> {
        let owners = self.world.ownership().map(|now| now.owners);
        let owner = self.random.choice(owners.unwrap_or_default());
        let owner = owner.ok_or("the ring has no owner")?;
        match aim {
            "replace" => self.order(AdminRequest::Replace(owner, format!("n{NODES}")))?,
            "planned stop" => self.start(Fault::Terminated(owner)),
            "failover" | "remove" | "rebuild" => self.lose(owner, aim)?,
            BEGIN_EMPTY => return self.remove_all_replicas(),
            UNSEEN => return self.remove_unseen(owner),
            _ => {}
        }
        self.wait(AIM_TIMEOUT, |world| world.activity().contains(aim))?;
        // Short operations have ended after one epoch.
        let is_short = [
            "conversion",
            "handover",
            "failover",
            "planned stop",
            "balancer",
            "rebuild",
        ];
        if is_short.contains(&aim) {
            let ms = self.random.u64(..30);
            return self.wait(Duration::from_millis(ms), |_| false);
        }
        let wanted = Step::ALL[self.random.usize(..Step::ALL.len())];
        let before = match wanted {
            Step::FlippingBack => Step::Switched,
            _ => wanted,
        };
        let has_reached = |world: &World<'_>| {
            let step = world.progress().transition.map(|(_, step)| step);
            step.is_none_or(|step| step >= before) && world.progress().moves()
        };
        if before > Step::Prepared {
            self.wait(AIM_TIMEOUT / 4, has_reached)?;
        }
        if wanted == Step::FlippingBack
            && let Some(change) = self.world.running_change()
        {
            let abort = AdminRequest::Abort(change);
            self.world.shared.with(|state| state.order = Some(abort));
            let is_over = |world: &World<'_>| !world.activity().contains(Step::Switched.as_str());
            self.wait(AIM_TIMEOUT / 4, is_over)?;
        }
        Ok(())
    }

    /// Drops what the servers send to `hosts`. Reports still arrive, so that the leader can commit the
    /// next step.
    fn cut_off(&mut self, hosts: &[String]) {
        for server in self.world.server_hosts() {
            for host in hosts {
                let cut = Fault::OneWayPartition(server.clone(), host.clone());
                self.world.begin(&cut, &mut self.random);
                self.cuts.push(cut);
            }
        }
    }

    /// Kills the servers, often just after an epoch that some hosts cannot receive. Returns how long the
    /// nodes may take to notice.
    fn kill_servers(&mut self) -> Result<Duration, String> {
        let servers = self.world.server_hosts();
        let (nodes, client) = (self.world.node_hosts(), self.probes[0].0.clone());
        let mut hosts = match self.random.u8(..3) {
            0 => Vec::new(),
            _ => [nodes, vec![client]].concat(),
        };
        match self.random.u8(..3) {
            0 => drop(hosts.pop()),
            _ => hosts.retain(|_| self.random.bool()),
        }
        self.run.drawn.extend(self.world.activity());
        if !hosts.is_empty() {
            let epoch = self.world.progress().epoch;
            self.cut_off(&hosts);
            self.wait(Duration::from_millis(400), |world| {
                world.progress().epoch > epoch
            })?;
            let ms = self.random.u64(10..40);
            self.wait(Duration::from_millis(ms), |_| false)?;
            self.run.drawn.extend(self.world.activity());
        }
        let loses_power = self.random.u8(..4) == 0;
        for server in servers {
            self.start(if loses_power {
                Fault::PowerCut(server)
            } else {
                Fault::Killed(server)
            });
        }
        // What the servers sent is lost, and so is the end of their connections.
        self.wait(Duration::from_millis(50), |_| false)?;
        let cuts = std::mem::take(&mut self.cuts);
        if !loses_power {
            cuts.iter()
                .for_each(|cut| self.world.end(cut, &mut self.random));
        }
        self.world
            .shared
            .with(|state| (state.stop_changes, state.light_load) = (true, true));
        self.observe();
        let members = self.nodes.views.values().filter(|view| view.own.is_some());
        if BTreeSet::from_iter(members.map(|view| view.epoch())).len() > 1 {
            self.run.drawn.insert(HALF_EPOCH);
        }
        Ok(if loses_power || !cuts.is_empty() {
            SILENCE
        } else {
            Duration::ZERO
        })
    }

    /// Restarts some nodes, including any that had stopped, and one client.
    fn restart_some(&mut self) {
        let mut hosts = self.world.node_hosts();
        self.random.shuffle(&mut hosts);
        let kind = self.random.usize(..RESTARTS.len());
        hosts.truncate([1, 2, NODES][kind]);
        self.run.drawn.insert(RESTARTS[kind]);
        if !self.removed.is_empty() && self.random.bool() {
            hosts.retain(|host| !self.removed.contains(host));
            hosts.extend(self.removed.iter().cloned());
        }
        for host in hosts {
            let was_removed = self.removed.contains(&host);
            self.run.drawn.extend(was_removed.then_some(RETURN));
            let fault = [Fault::Killed, Fault::PowerCut][self.random.usize(..2)](host.clone());
            self.start(fault.clone());
            self.end(fault);
            self.nodes.restarted.insert(host);
        }
        let (client, _) = &self.probes[self.random.usize(..2)];
        self.world.say(&format!("{client} restarts"));
        self.world.bounce(client);
    }

    /// Waits for `least`, and then until a round of both probes fails only where an exception applies.
    fn check(&mut self, least: Duration) -> Result<(), String> {
        let deadline = self.world.sim.elapsed() + CALM_WITHIN;
        self.wait(least, |_| false)?;
        loop {
            let began = self.world.sim.elapsed();
            self.probe()?;
            self.observe();
            match self.judge_round() {
                Ok(()) => return Ok(()),
                Err(failure) if began > deadline => return Err(format!("OUTAGE-CALM: {failure}")),
                Err(_) => self.wait(Duration::from_millis(500), |_| false)?,
            }
        }
    }

    fn probe(&mut self) -> Result<(), String> {
        self.probes.iter().for_each(|(_, probe)| probe.ask());
        let probes = &self.probes;
        until(&mut self.world, ORDER_TIMEOUT, "a round of probes", |_| {
            probes.iter().all(|(_, probe)| probe.has_answered())
        })
    }

    fn judge_round(&mut self) -> Result<(), String> {
        let (nodes, is_cache) = (&self.nodes, self.layouts.is_cache());
        let newest = nodes.newest().map(|view| view.epoch());
        let (mut served, mut excused) = (0, Vec::new());
        for (host, probe) in &self.probes {
            let judged = probe.round(|round| {
                let held = round.ring.as_ref().ok_or(format!("{host} has no snapshot"))?;
                self.run.drawn.extend(match newest {
                    Some(newest) if held.epoch() > newest => Some(CLIENT_AHEAD),
                    Some(newest) if held.epoch() < newest => Some(CLIENT_BEHIND),
                    Some(_) | None => None,
                });
                for (key, is_served) in &round.keys {
                    match (nodes.excuse(held, key.as_bytes(), is_cache), is_served) {
                        (None, false) => {
                            let (slot, epoch) = (held.slot(key.as_bytes()), held.epoch());
                            let epochs = nodes.views.iter().map(|(node, view)| (node, view.epoch().0));
                            let epochs = BTreeMap::from_iter(epochs);
                            return Err(format!(
                                "{host} at epoch {epoch} cannot use {key} in slot {slot}; the nodes have {epochs:?}"
                            ));
                        }
                        (None, true) => served += 1,
                        (Some(exception), false) => excused.push(exception),
                        (Some(_), true) => {}
                    }
                }
                Ok(())
            });
            judged.ok_or("a probe has not answered")??;
        }
        let mut awaited = nodes
            .restarted
            .iter()
            .filter(|node| nodes.must_be_ready(node, is_cache));
        if let Some(node) = awaited.find(|node| !self.world.is_ready(node)) {
            return Err(format!("{node} is not ready after its restart"));
        }
        self.run.served += served;
        for exception in excused {
            *self.run.excused.entry(exception).or_default() += 1;
        }
        Ok(())
    }

    /// Notes the view of each running node. A process without one is judged by its predecessor's.
    fn observe(&mut self) {
        for node in self.world.nodes.clone() {
            let host = node.name.to_string();
            if !self.world.sim.is_host_running(host.as_str()) {
                self.nodes.views.remove(&host);
            } else if let Some(view) = node.supervisor.view().filter(|view| view.lookup.is_some()) {
                self.nodes.views.insert(host, view);
            }
        }
    }

    fn start(&mut self, fault: Fault) {
        self.world.say(&format!("FAULT {fault}"));
        self.world.begin(&fault, &mut self.random);
    }

    fn end(&mut self, fault: Fault) {
        self.world.say(&format!("ENDED {fault}"));
        self.world.end(&fault, &mut self.random);
    }

    fn order(&mut self, request: AdminRequest) -> Result<(), String> {
        self.world.shared.with(|state| state.order = Some(request));
        self.wait(ORDER_TIMEOUT, |world| {
            world.shared.with(|state| state.order.is_none())
        })
    }

    /// Runs until the condition holds, or for `most`.
    fn wait(&mut self, most: Duration, holds: impl Fn(&World<'_>) -> bool) -> Result<(), String> {
        let end = self.world.sim.elapsed() + most;
        while self.world.sim.elapsed() < end && !holds(&self.world) {
            step(&mut self.world)?;
            if let Some(host) = self.world.shared.with(|state| state.node_to_wipe.take()) {
                self.world.wipe_and_restart(&host, &mut self.random);
            }
        }
        Ok(())
    }
}
