//! Holds one fault on one node while the operator changes the ring, and checks CONTAINED.
//!
//! ```text
//!   bootstrap --> changes --> the fault begins --> more changes --> every key is served
//!     --> a healthy owner stops or dies --> its slots move --> it returns --> it owns slots again
//!     --> an open change names the faulty node --> removal or repair --> audit
//! ```

use std::{
    collections::BTreeSet,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use annulus_proto::v1::BalanceMode;

use crate::{
    admin::AdminRequest,
    balance, exclusive,
    faults::{Fault, Schedule},
    judge::judge,
    layouts::Layouts,
    peek::Share,
    probe::Probe,
    record::Record,
    run::{describe_panic, judged_history, recover, step, until},
    world::World,
};

const MEMBERS: usize = 6;
const DOWN_TIME: Duration = Duration::from_secs(3);
const ORDER_WITHIN: Duration = Duration::from_secs(30);
/// The bound of AVAILABLE.
const SERVES_WITHIN: Duration = Duration::from_secs(26);
/// A node that was down waits out its hold-down, and rebalancing waits as long for a faulty member.
const REBALANCES_WITHIN: Duration = Duration::from_secs(75);
/// Peers may not detect a backup from a node's last 3 s.
const MIN_BACKUP_AGE: Duration = Duration::from_secs(4);
/// With fewer replicas that rest, a node's even share may be no slot at all.
const MIN_RESTING: usize = 4;

const FAULTS: [&str; 7] = [DEAD, FROZEN, HUNG_DISK, FULL, SLOW, OLD, FAILING_HOOKS];
const DEAD: &str = "dead";
const FROZEN: &str = "frozen";
const HUNG_DISK: &str = "hung disk";
const FULL: &str = "full disk";
const SLOW: &str = "slow disk";
const OLD: &str = "old directory";
const FAILING_HOOKS: &str = "failing hooks";
const MODES: [BalanceMode; 3] = [BalanceMode::Off, BalanceMode::Suggest, BalanceMode::On];

const HANDOVER: &str = "handover";
const FAILOVER: &str = "failover";
const REBALANCED: &str = "rebalancing";
const BESIDE_STUCK: &str = "rebalancing beside a stuck change";
const REMOVED: &str = "stuck change that yields to a removal";

/// Everything that must occur in a long series of runs.
pub fn everything() -> impl Iterator<Item = &'static str> {
    (FAULTS.into_iter()).chain([HANDOVER, FAILOVER, REBALANCED, BESIDE_STUCK, REMOVED])
}

/// The result of one seed.
#[derive(Debug, Default)]
pub struct Run {
    /// The run's seed.
    pub seed: u64,
    /// The items of [`everything`] that occurred.
    pub drawn: BTreeSet<&'static str>,
    /// The run's duration in simulated time.
    pub lasted: Duration,
    /// The first violation or other failure.
    pub broken: Option<String>,
    /// The run's event log.
    pub record: Vec<String>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seed, drawn, lasted) = (self.seed, &self.drawn, self.lasted);
        write!(
            f,
            "seed {seed}, standing fault {drawn:?}: {lasted:.1?} simulated"
        )
    }
}

/// Runs one seed on this thread. Any 21 consecutive seeds cover each fault in each mode of the balancer.
#[must_use]
pub fn run(seed: u64, record: Record) -> Run {
    let kind = FAULTS[(seed % FAULTS.len() as u64) as usize];
    let mode = MODES[(seed % MODES.len() as u64) as usize];
    if kind == FAILING_HOOKS {
        let run = exclusive::run_with_failing_hooks(seed, mode, record);
        return Run {
            seed,
            drawn: BTreeSet::from([kind]),
            lasted: run.lasted,
            broken: run.broken,
            record: run.record,
        };
    }
    let mut world = World::new(seed, record);
    // Other runs cover the servers' faults, and each server costs as much time as several nodes.
    world.add_server();
    (0..=MEMBERS).for_each(|_| world.add_node());
    world.shared.with(|state| {
        // During an incident, the operator wipes no node.
        (state.stop_changes, state.incident) = (true, true);
        state.light_load = mode == BalanceMode::Off;
    });
    world.add_operator(MEMBERS, Layouts::default());
    world.add_client();
    let mut driver = Driver {
        probe: Probe::start(&mut world).1,
        world,
        random: fastrand::Rng::with_seed(seed ^ 0xc0a7),
        faulty: String::new(),
        drawn: BTreeSet::from([kind]),
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| driver.play(kind, mode, seed)));
    let broken = outcome.unwrap_or_else(|panic| Err(describe_panic(&*panic)));
    let verdict = judge(&judged_history(&driver.world, Layouts::default()));
    let judged = verdict.violations.first().map(ToString::to_string);
    Run {
        seed,
        drawn: driver.drawn,
        lasted: driver.world.sim.elapsed(),
        broken: judged.or(broken.err()),
        record: driver.world.record.all(),
    }
}

/// Has the operator send `request`, and waits for the response.
pub(crate) fn order(world: &mut World<'_>, request: AdminRequest) -> Result<(), String> {
    world.shared.with(|state| state.order = Some(request));
    until(world, ORDER_WITHIN, "an admin response", |world| {
        world.shared.with(|state| state.order.is_none())
    })
}

pub(crate) fn run_for(world: &mut World<'_>, time: Duration) -> Result<(), String> {
    (world.run_for(time)).map_err(|error| format!("a process ended: {error}"))
}

struct Driver<'w> {
    world: World<'w>,
    random: fastrand::Rng,
    probe: Probe,
    faulty: String,
    drawn: BTreeSet<&'static str>,
}

impl Driver<'_> {
    fn play(&mut self, kind: &str, mode: BalanceMode, seed: u64) -> Result<(), String> {
        until(&mut self.world, ORDER_WITHIN, "ring bootstrap", |world| {
            world.shared.with(|state| state.bootstrapped)
        })?;
        order(&mut self.world, AdminRequest::DownAfter(DOWN_TIME))?;
        if mode != BalanceMode::Off {
            balance::shift_load(&self.world, &mut self.random);
            balance::set_mode(&mut self.world, mode)?;
        }
        if kind == OLD {
            self.world.back_up();
            run_for(&mut self.world, MIN_BACKUP_AGE)?;
        }
        self.world.shared.with(|state| state.stop_changes = false);
        let ms = self.random.u64(..2_000);
        run_for(&mut self.world, Duration::from_millis(ms))?;
        let faults = self.begin_fault(kind);
        run_for(&mut self.world, 2 * DOWN_TIME)?;
        self.world
            .shared
            .with(|state| (state.stop_changes, state.light_load) = (true, true));

        self.serves_every_key()?;
        self.cycle_a_healthy_owner()?;
        self.names_its_blocker(kind)?;
        if kind == DEAD && !self.is_at_rest() {
            self.yields_to_a_removal()?;
        }
        for fault in faults {
            self.world.end(&fault, &mut self.random);
        }
        recover(&mut self.world, &mut Schedule::new(seed))
    }

    /// Returns the faults that last.
    fn begin_fault(&mut self, kind: &str) -> Vec<Fault> {
        let mut hosts = self.world.node_hosts();
        hosts.retain(|host| kind != OLD || self.world.can_restore(host));
        let node = hosts.swap_remove(self.random.usize(..hosts.len()));
        self.world.say(&format!("FAULT {kind}: {node}"));
        self.faulty.clone_from(&node);
        let faults = match kind {
            DEAD => vec![[Fault::Killed, Fault::PowerCut][self.random.usize(..2)](
                node,
            )],
            FROZEN => {
                let others = self.world.others(&node).into_iter();
                others
                    .map(|other| Fault::Held(node.clone(), other))
                    .collect()
            }
            HUNG_DISK => vec![Fault::StalledDisk(node, Duration::from_secs(3_600))],
            FULL => vec![Fault::FullNodeDisk(node)],
            SLOW => vec![Fault::SlowDisk(
                node,
                Duration::from_millis(self.random.u64(100..400)),
            )],
            _ => vec![Fault::OldDirectory(node)],
        };
        for fault in &faults {
            self.world.begin(fault, &mut self.random);
        }
        if kind == OLD {
            // The node runs on the old directory from now on.
            self.world.end(&faults[0], &mut self.random);
            return Vec::new();
        }
        faults
    }

    fn serves_every_key(&mut self) -> Result<(), String> {
        let deadline = self.world.sim.elapsed() + SERVES_WITHIN;
        let mut served = BTreeSet::new();
        loop {
            self.probe.ask();
            until(&mut self.world, ORDER_WITHIN, "a round of probes", |_| {
                self.probe.has_answered()
            })?;
            // A slow disk may fail a few requests in every round, so each slot counts by itself.
            let failed = self.probe.round(|round| {
                let ring = round.ring.as_ref()?;
                let slot = |(key, _): &(String, bool)| ring.slot(key.as_bytes());
                served.extend(
                    round
                        .keys
                        .iter()
                        .filter(|(_, is_served)| *is_served)
                        .map(slot),
                );
                Some(BTreeSet::from_iter(
                    round
                        .keys
                        .iter()
                        .map(slot)
                        .filter(|slot| !served.contains(slot)),
                ))
            });
            match failed.flatten() {
                Some(failed) if failed.is_empty() => return Ok(()),
                failed if self.world.sim.elapsed() > deadline => {
                    return Err(format!("CONTAINED: slots {failed:?} are not served"));
                }
                _ => {}
            }
        }
    }

    /// Stops or kills a healthy owner, and starts it again once its slots have moved.
    fn cycle_a_healthy_owner(&mut self) -> Result<(), String> {
        let mut owners = self.world.node_hosts();
        owners.retain(|node| {
            *node != self.faulty && self.share(node).is_some_and(|one| one.owned_apart > 0)
        });
        let Some(node) = self.random.choice(owners) else {
            return Ok(());
        };
        let (kind, fault) = match self.random.u8(..3) {
            0 => (FAILOVER, Fault::Killed(node.clone())),
            _ => (HANDOVER, Fault::Terminated(node.clone())),
        };
        self.world.say(&format!("FAULT {fault}"));
        self.world.begin(&fault, &mut self.random);
        // A node that stops as planned stays in maintenance for longer than this, so no failover can help it.
        self.expect(SERVES_WITHIN, &format!("the {kind} of {node}"), |driver| {
            driver.share(&node).is_none_or(|one| one.owned_apart == 0)
        })?;
        self.drawn.insert(kind);
        self.world.say(&format!("ENDED {fault}"));
        self.world.end(&fault, &mut self.random);

        self.expect(REBALANCES_WITHIN, &format!("slots for {node}"), |driver| {
            let share = driver.share(&node);
            share.is_none_or(|one| one.owned > 0 || one.resting < MIN_RESTING)
        })?;
        if self.share(&node).is_some_and(|one| one.owned_apart > 0) {
            self.drawn.insert(if self.is_at_rest() {
                REBALANCED
            } else {
                BESIDE_STUCK
            });
        }
        Ok(())
    }

    fn names_its_blocker(&mut self, kind: &str) -> Result<(), String> {
        self.forget_status();
        self.expect(
            REBALANCES_WITHIN,
            "an open change to end or name its blocker",
            |driver| {
                let names = |text: &String| {
                    let mut words = text.split(|letter: char| !letter.is_alphanumeric());
                    words.any(|word| word == driver.faulty)
                        && (kind != DEAD || text.contains("`annulus "))
                };
                (driver.world.shared)
                    .with(|state| state.at_rest || state.waiting_for.iter().any(names))
            },
        )
    }

    fn yields_to_a_removal(&mut self) -> Result<(), String> {
        order(
            &mut self.world,
            AdminRequest::RemoveStopped(self.faulty.clone()),
        )?;
        // It is refused for the last node of a zone, and while another replica is marked down.
        if self
            .world
            .shared
            .with(|state| state.drawn.contains("forced removal"))
        {
            self.forget_status();
            self.expect(REBALANCES_WITHIN, "every change to end", Self::is_at_rest)?;
            self.drawn.insert(REMOVED);
        }
        Ok(())
    }

    fn share(&self, node: &str) -> Option<Share> {
        let peek = &self.world.servers[0].peek;
        peek.share_apart_from(&self.world.ring, node, &self.faulty)
    }

    fn is_at_rest(&self) -> bool {
        self.world.shared.with(|state| state.at_rest)
    }

    fn forget_status(&self) {
        self.world
            .shared
            .with(|state| (state.at_rest, state.waiting_for) = (false, Vec::new()));
    }

    fn expect(
        &mut self,
        within: Duration,
        what: &str,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let deadline = self.world.sim.elapsed() + within;
        while !holds(self) {
            if self.world.sim.elapsed() > deadline {
                let waiting_for = self.world.shared.with(|state| state.waiting_for.clone());
                return Err(format!(
                    "CONTAINED: {within:?} was not enough for {what}; waiting for {waiting_for:?}"
                ));
            }
            step(&mut self.world)?;
        }
        Ok(())
    }
}
