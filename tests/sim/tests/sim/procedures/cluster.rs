//! A cluster whose load, ring changes and faults continue while a test calls the admin API.

use std::time::Duration;

use annulus_client::{AdminClient, AdminConfig, AdminError};
use annulus_sim::{
    faults::Schedule,
    judge::{Moment, Observation, judge},
    layouts::Layouts,
    record::Record,
    run::{recover, until},
    world::{TICK, World},
};
use tokio::sync::oneshot;

use super::archive::Archive;

pub const HOSTS: [&str; 6] = [
    "server-1", "server-2", "server-3", "server-4", "server-5", "server-6",
];
pub const RETRY: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(120);
/// Refusals that a fault can cause. Any other fails the test.
const TRANSIENT: [&str; 3] = ["QuorumAtRisk", "ServerNotReady", "NodesAbsent"];

pub struct Cluster {
    pub world: World<'static>,
    pub random: fastrand::Rng,
    /// When the control plane was first destroyed.
    pub destroyed: Option<Moment>,
    schedule: Schedule,
    archive: Archive,
    /// The start time and host of the next fault that is timed to interrupt an admin call.
    interruption: Option<(Duration, String)>,
    calls: u32,
}

impl Cluster {
    /// Starts servers 1 to 3 on the first three hosts.
    pub fn start(seed: u64) -> Self {
        let mut world = World::new(seed, Record::printed());
        (0..3).for_each(|_| world.add_server());
        HOSTS[3..].iter().for_each(|host| world.vacate(host));
        (0..6).for_each(|_| world.add_node());
        let durable = Some(Layouts::of(seed)).filter(|layouts| !layouts.is_cache());
        world.add_operator(4, durable.unwrap_or_default());
        (0..2).for_each(|_| world.add_client());
        world.add_watcher();
        world.add_prober();
        until(&mut world, TIMEOUT, "the first write", |world| {
            world
                .shared
                .with(|state| state.bootstrapped && state.writes > 0)
        })
        .unwrap();
        let mut schedule = Schedule::new(seed);
        schedule.changes_voters = false;
        Self {
            world,
            random: fastrand::Rng::with_seed(seed),
            destroyed: None,
            schedule,
            archive: Archive::default(),
            interruption: None,
            calls: 0,
        }
    }

    /// Runs with faults until `poll` returns a value.
    pub fn wait<T>(&mut self, what: &str, mut poll: impl FnMut(&World<'_>) -> Option<T>) -> T {
        let world = &mut self.world;
        world.say(&format!("waiting for {what}"));
        let deadline = world.sim.elapsed() + TIMEOUT;
        loop {
            world.sim.step().unwrap();
            self.archive.update(world).unwrap();
            if let Some(value) = poll(world) {
                return value;
            }
            let now = world.sim.elapsed();
            assert!(now < deadline, "timed out waiting for {what}");
            self.schedule.step(world, TICK);
            if let Some((_, host)) = self.interruption.take_if(|(at, _)| *at <= now) {
                self.schedule.interrupt(world, host);
            }
        }
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.world.sim.elapsed() + time;
        self.wait("time to pass", |world| {
            (world.sim.elapsed() >= end).then_some(())
        });
    }

    pub fn wait_for_writes(&mut self, count: u64) {
        let writes = |world: &World<'_>| world.shared.with(|state| state.writes);
        let target = writes(&self.world) + count;
        self.wait("writes", |world| (writes(world) >= target).then_some(()));
    }

    /// Ends the current faults and runs without new ones for `time`.
    pub fn heal_for(&mut self, time: Duration) {
        self.schedule.heal(&mut self.world);
        self.world.run_for(time).unwrap();
        self.archive.update(&self.world).unwrap();
    }

    /// Schedules a fault on `host` or the leader, timed to hit the next call.
    pub fn interrupt(&mut self, host: &str) {
        let leader = self.wait("a leader", |world| world.leader());
        let victim = if self.random.bool() {
            leader
        } else {
            host.to_owned()
        };
        let at = self.world.sim.elapsed() + TICK * self.random.u32(..40);
        self.interruption = Some((at, victim));
    }

    /// Runs an admin call from a new simulated client, and retries transient errors until it succeeds.
    pub fn call<T: 'static>(
        &mut self,
        what: &str,
        call: impl AsyncFn(&AdminClient) -> Result<T, AdminError> + 'static,
    ) -> T {
        self.calls += 1;
        let config = AdminConfig {
            seed: Some(self.random.u64(..)),
            ..self.world.admin_config()
        };
        let record = self.world.record.clone();
        let (sender, mut result) = oneshot::channel();
        self.world
            .sim
            .client(format!("admin-{}", self.calls), async move {
                let admin = AdminClient::start(config)?;
                loop {
                    match call(&admin).await {
                        Ok(value) => {
                            return sender.send(value).map_err(|_| "the test ended".into());
                        }
                        Err(error) if is_transient(&error) => {
                            record.say("admin", &error.to_string())
                        }
                        Err(error) => return Err(error.into()),
                    }
                    tokio::time::sleep(RETRY).await;
                }
            });
        self.wait(what, |_| result.try_recv().ok())
    }

    /// Waits for a new transition to start, then ends all faults and checks liveness and all invariants.
    pub fn check(mut self) {
        let transition = |world: &World<'_>| world.progress().transition.map(|(id, _)| id);
        let last = transition(&self.world);
        self.wait("a new transition", |world| {
            (transition(world) > last).then_some(())
        });
        recover(&mut self.world, &mut self.schedule).unwrap();
        let mut history = self.world.seen.so_far();
        if let Some(destroyed) = self.destroyed {
            // A restore loses the request IDs and change records that are newer than the backup.
            history.observations.retain(|seen| match seen {
                Observation::Request(request) => request.span.end < destroyed,
                Observation::Listed(listed) => listed.span.end < destroyed,
                _ => true,
            });
        }
        let verdict = judge(&history);
        assert!(verdict.violations.is_empty(), "{verdict}");
        assert!(self.schedule.injected.len() >= 5, "too few faults");
    }
}

fn is_transient(error: &AdminError) -> bool {
    match error {
        AdminError::Refused { name, .. } => TRANSIENT.contains(&name.as_str()),
        _ => error.is_retryable(),
    }
}
