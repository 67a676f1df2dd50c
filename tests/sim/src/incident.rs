//! An incident is the one long failure in each run. It follows the short random faults, and lasts until
//! every slot with enough working replicas accepts writes again.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_ring::{Slot, Snapshot};

use crate::{
    admin::AdminRequest,
    availability::{DETECTION, Monitor, names},
    backup::Backup,
    faults::{Fault, Schedule},
    layouts::Layouts,
    operator::DriverState,
    run::{step, until},
    world::{TICK, World},
};

/// A failure that outlasts the down time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// An owner dies.
    Death,
    /// An owner dies, and the operator forces its removal.
    ForcedRemoval,
    /// An owner dies, and the operator changes the replication factor.
    ReplicationWhileDead,
    /// Two replicas of a slot die.
    QuorumLoss,
    /// Two replicas restart in turn and miss writes, then the third dies.
    Restarts,
    /// An owner starts on an old copy of its directory. Later it starts on an old copy of its store alone.
    OldDirectory,
    /// A slot's only replica starts on an old copy of its directory. Later it returns to its disk, and is accepted.
    OldSingleReplica,
    /// An owner cannot call its peers, but they can call it.
    NoOutbound,
    /// An owner's commits hang, or its disk is full.
    StalledDisk,
    /// A slot's replicas are told to stop in turn, each once the previous one is ready again.
    RollingRestart,
    /// An owner dies, and is rebuilt on an empty disk. Later it loses its store, but not its agent directory.
    LostDisk,
}

/// Seeds cycle through these eleven failures and through eight kinds of ring, so every combination occurs.
const ROTATION: [Incident; 11] = [
    Incident::QuorumLoss,
    Incident::OldDirectory,
    Incident::Restarts,
    Incident::NoOutbound,
    Incident::Death,
    Incident::StalledDisk,
    Incident::ForcedRemoval,
    Incident::OldDirectory,
    Incident::ReplicationWhileDead,
    Incident::RollingRestart,
    Incident::LostDisk,
];
const RESTARTED_TWICE: &str = "second restart on an old directory";
const OLD_REPLICA: &str = "old directory on a non-owner replica";
const SLOW_PEER: &str = "old directory with a peer that answers late";
const STILL_CATCHING_UP: &str = "survivors that are still catching up";
const LAST_REPLICA: &str = "last replica that restarts beside a dead one";
const FULL_OWNER: &str = "owner with a full disk";
const LOST_STORE: &str = "lost store beside an intact agent directory";
const OLD_STORE: &str = "old store beside a current agent directory";
const PAST_THE_BOUND: &str = "fault that outlasts the allowed outage";
const WITH_SHORT_FAULTS: &str = "long fault during short ones";
/// Peers may not detect a restored backup that was taken in the node's last 3 s, so use an older one.
const MIN_BACKUP_AGE: Duration = Duration::from_secs(4);
/// Long enough for two rounds of test writes to every slot.
const TWO_ROUNDS: Duration = Duration::from_secs(4);
/// Long enough for the hold-down of a node that an earlier fault took down.
const RESTART_TIMEOUT: Duration = Duration::from_secs(90);
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

impl Incident {
    /// Chooses a seed's failure. A ring with one replica gets only a death, an old directory or a stalled disk,
    /// because the other failures need a peer replica.
    #[must_use]
    pub fn of(seed: u64, layouts: Layouts) -> Self {
        let incident = ROTATION[(seed % ROTATION.len() as u64) as usize];
        if layouts.single && incident == Self::OldDirectory {
            return Self::OldSingleReplica;
        }
        if (layouts.single || layouts.is_cache()) && incident != Self::StalledDisk {
            return Self::Death;
        }
        incident
    }

    /// Whether a replica loses its data for good. The ring survives that on one node at a time.
    #[must_use]
    pub fn loses_data(self) -> bool {
        matches!(
            self,
            Self::ForcedRemoval | Self::OldDirectory | Self::LostDisk
        )
    }

    /// Returns the failure's name, for coverage statistics.
    #[must_use]
    pub fn kind(self) -> &'static str {
        match self {
            Self::Death => "death",
            Self::ForcedRemoval => "death and forced removal",
            Self::ReplicationWhileDead => "replication change with a dead node",
            Self::QuorumLoss => "quorum loss",
            Self::Restarts => "back-to-back restarts",
            Self::OldDirectory => "old directory",
            Self::OldSingleReplica => "old directory of a single replica",
            Self::NoOutbound => "owner without outbound calls",
            Self::StalledDisk => "owner with a stalled disk",
            Self::RollingRestart => "rolling restart",
            Self::LostDisk => "lost disk",
        }
    }

    /// The names of all long failures and their variations, for coverage statistics.
    pub fn kinds() -> impl Iterator<Item = &'static str> {
        let variations = [
            RESTARTED_TWICE,
            OLD_REPLICA,
            SLOW_PEER,
            STILL_CATCHING_UP,
            LAST_REPLICA,
            FULL_OWNER,
            LOST_STORE,
            OLD_STORE,
            PAST_THE_BOUND,
            WITH_SHORT_FAULTS,
            Self::OldSingleReplica.kind(),
        ];
        ROTATION.into_iter().map(Self::kind).chain(variations)
    }

    /// Ends the short random faults, injects this failure, checks availability meanwhile, and repairs it. With
    /// `overlaps`, short faults also strike until the failure is detected. Availability is not checked until then.
    ///
    /// # Errors
    /// A slot was unavailable for too long, or a process failed. A wrong availability status is not an
    /// error here, but is recorded in the shared state.
    pub fn play(
        self,
        world: &mut World<'_>,
        schedule: &mut Schedule,
        random: &mut fastrand::Rng,
        overlaps: bool,
    ) -> Result<(), String> {
        schedule.heal(world);
        // An owner restored from a backup can do harm only until its slots fail over, so give it longer.
        let down = Duration::from_secs(random.u64(match self {
            Self::OldDirectory => 4..=7,
            _ => 2..=4,
        }));
        world.shared.with(|state| {
            state.incident = true;
            state.light_load = true;
            state.wants_tombstones = false;
            state.stop_changes = random.bool();
        });
        let mut runner = Runner {
            monitor: Monitor::new(down, world.sim.elapsed()),
            world,
            schedule,
            random,
            down,
            running: Vec::new(),
            restored: None,
            snapshot: None,
            short_faults_until: None,
        };
        runner.update_monitor();
        runner.order(AdminRequest::DownAfter(down))?;
        runner.hold(match self {
            Self::OldDirectory => MIN_BACKUP_AGE,
            _ => Duration::ZERO,
        })?;
        runner.note(self.kind());
        if overlaps {
            runner.note(WITH_SHORT_FAULTS);
            runner.short_faults_until = Some(runner.world.sim.elapsed() + down + 2 * DETECTION);
            runner.schedule.hurry();
            runner.pause(1_000)?;
        }
        runner.inject(self)?;
        let is_long = self == Self::QuorumLoss || runner.random.u8(..8) == 0;
        if is_long {
            runner.note(PAST_THE_BOUND);
            runner.hold(runner.monitor.bound() + TWO_ROUNDS)?;
        } else {
            runner.hold(down + DETECTION)?;
        }
        if let Some(node) = runner.restored.clone().filter(|_| self == Self::LostDisk) {
            runner.lose_store(&node)?;
        }
        runner.world.shared.with(|state| state.stop_changes = true);
        if let Some(node) = runner
            .restored
            .clone()
            .filter(|_| self == Self::OldDirectory)
        {
            runner.restore_store(&node)?;
        }
        runner.restored = None;
        runner.heal();
        runner.hold(Duration::ZERO)?;
        runner.world.shared.with(|state| state.incident = false);
        Ok(())
    }
}

struct Runner<'a, 'w> {
    world: &'a mut World<'w>,
    schedule: &'a mut Schedule,
    random: &'a mut fastrand::Rng,
    monitor: Monitor,
    down: Duration,
    running: Vec<Fault>,
    /// The node that runs on an old or empty directory.
    restored: Option<String>,
    /// The snapshot that the latest round of test writes used.
    snapshot: Option<Arc<Snapshot>>,
    short_faults_until: Option<Duration>,
}

impl Runner<'_, '_> {
    fn inject(&mut self, incident: Incident) -> Result<(), String> {
        let mut replicas = self.draw_replicas(incident)?;
        let owner = replicas[0].clone();
        match incident {
            Incident::Death => self.kill(&owner),
            Incident::ForcedRemoval if self.random.bool() => self.remove_one_of_two()?,
            Incident::ForcedRemoval | Incident::ReplicationWhileDead => {
                self.kill(&owner);
                self.hold(self.down + DETECTION)?;
                self.order(match incident {
                    Incident::ForcedRemoval => AdminRequest::Remove(owner),
                    _ => AdminRequest::Replication(if replicas.len() == 3 { 2 } else { 3 }),
                })?;
            }
            Incident::QuorumLoss => replicas.iter().take(2).for_each(|node| self.kill(node)),
            Incident::Restarts => {
                self.random.shuffle(&mut replicas);
                self.restart_in_turn(&replicas)?;
            }
            Incident::OldDirectory => {
                if self.random.u8(..4) == 0 {
                    self.note(OLD_REPLICA);
                    replicas.reverse();
                }
                self.restore(&replicas)?;
            }
            Incident::OldSingleReplica => self.restore_single_replica()?,
            Incident::RollingRestart => replicas.iter().try_for_each(|node| self.restart(node))?,
            Incident::LostDisk => self.rebuild(&owner)?,
            Incident::NoOutbound => self.begin(Fault::NoOutbound(owner)),
            Incident::StalledDisk if self.random.bool() => {
                self.note(FULL_OWNER);
                self.begin(Fault::FullNodeDisk(owner));
            }
            Incident::StalledDisk => {
                self.begin(Fault::StalledDisk(owner, self.monitor.bound() + TWO_ROUNDS));
            }
        }
        Ok(())
    }

    /// The replicas of a random slot, owner first.
    fn draw_replicas(&mut self, incident: Incident) -> Result<Vec<String>, String> {
        let snapshot = self.snapshot.as_ref().ok_or("the canary has no snapshot")?;
        let mut slots: Vec<Slot> = snapshot.layout.slots.slots().collect();
        self.random.shuffle(&mut slots);
        let sets = slots
            .into_iter()
            .map(|slot| names(snapshot, snapshot.sets(slot).read_set()));
        let lacks_backup = |replicas: &Vec<String>| {
            incident == Incident::OldDirectory && !self.world.backups.contains_key(&replicas[0])
        };
        let replicas = sets.filter(|set| !set.is_empty()).min_by_key(lacks_backup);
        replicas.ok_or_else(|| "no slot has an owner".to_owned())
    }

    /// Kills both replicas of a slot at rf 2, restarts one, and removes the other. The survivor has no peer
    /// that could confirm its directory, and the removal needs it as its source.
    fn remove_one_of_two(&mut self) -> Result<(), String> {
        self.world.shared.with(|state| state.stop_changes = true);
        self.order(AdminRequest::Replication(2))?;
        self.wait_for_rest()?;
        let mut replicas = self.draw_replicas(Incident::ForcedRemoval)?;
        self.random.shuffle(&mut replicas);
        self.kill(&replicas[0]);
        if let [_, survivor] = &replicas[..] {
            self.note(LAST_REPLICA);
            self.kill(survivor);
            self.heal_from(1);
        }
        self.hold(self.down + DETECTION)?;
        self.order(AdminRequest::RemoveStopped(replicas.swap_remove(0)))?;
        self.wait_for_rest()
    }

    fn wait_for_rest(&mut self) -> Result<(), String> {
        self.world.shared.with(|state| state.at_rest = false);
        self.wait("come to rest", "the ring", |runner| {
            runner.world.shared.with(|state| state.at_rest)
        })?;
        self.hold(Duration::ZERO)
    }

    fn restart_in_turn(&mut self, replicas: &[String]) -> Result<(), String> {
        // A simulated replica catches up within milliseconds, unless it cannot call the owners.
        let lags = self.random.bool();
        let survivors = &replicas[1..replicas.len().min(3)];
        for (at, node) in survivors.iter().enumerate() {
            self.kill(node);
            self.hold(self.down + DETECTION)?;
            self.heal();
            if lags {
                self.note(STILL_CATCHING_UP);
                for node in &survivors[..=at] {
                    self.begin(Fault::NoOutbound(node.clone()));
                }
            }
            self.pause(2_000)?;
        }
        self.heal();
        self.kill(&replicas[0]);
        Ok(())
    }

    /// Stops a node as planned, keeps it away past the down time, and waits until it is ready again.
    fn restart(&mut self, node: &str) -> Result<(), String> {
        self.begin(Fault::Terminated(node.to_owned()));
        self.wait("exit", node, |runner| {
            !runner.world.sim.is_host_running(node)
        })?;
        self.hold(self.down + DETECTION)?;
        self.heal();
        self.wait_until_ready(node)
    }

    fn rebuild(&mut self, node: &str) -> Result<(), String> {
        self.kill(node);
        self.hold(self.down + DETECTION)?;
        self.order(AdminRequest::Rebuild(node.to_owned()))?;
        // The operator keeps the disk if the request is refused, as it is while another replica is down.
        if !self
            .world
            .shared
            .with(|state| state.drawn.contains("rebuild"))
        {
            return Ok(());
        }
        let seen = &self.world.seen;
        self.world
            .shared
            .with(|state| state.end_replica_counts(seen));
        self.restored = Some(node.to_owned());
        self.world.wipe_and_restart(node, self.random);
        self.heal();
        self.pause(1_000)?;
        if self.random.bool() {
            self.kill(node);
            self.heal();
        }
        self.wait_until_ready(node)
    }

    fn wait_until_ready(&mut self, node: &str) -> Result<(), String> {
        self.wait("get ready", node, |runner| {
            let mut members = runner
                .snapshot
                .iter()
                .flat_map(|snapshot| &snapshot.members);
            !members.any(|one| one.node_id.as_str() == node) || runner.world.is_ready(node)
        })
    }

    fn wait(
        &mut self,
        what: &str,
        node: &str,
        done: impl Fn(&mut Self) -> bool,
    ) -> Result<(), String> {
        let end = self.world.sim.elapsed() + RESTART_TIMEOUT;
        while !done(self) {
            if self.world.sim.elapsed() > end {
                return Err(format!(
                    "RESTARTS: {node} did not {what} in {RESTART_TIMEOUT:?}"
                ));
            }
            self.step()?;
        }
        Ok(())
    }

    fn lose_store(&mut self, node: &str) -> Result<(), String> {
        self.note(LOST_STORE);
        self.kill(node);
        if let Some(plan) = self.world.node(node) {
            plan.copies.lost();
            plan.disk.wipe();
        }
        self.start_once_or_twice(node)
    }

    /// Puts back an old copy of the store alone. The ring rests first, because detection is not guaranteed
    /// for replicas that move or are renumbered.
    fn restore_store(&mut self, node: &str) -> Result<(), String> {
        self.wait_for_rest()?;
        self.wait_until_ready(node)?;
        let holds_slot = self.snapshot.as_ref().is_some_and(|snapshot| {
            let slots = snapshot.layout.slots.slots();
            let mut replicas =
                slots.flat_map(|slot| names(snapshot, snapshot.sets(slot).read_set()));
            replicas.any(|name| name == node)
        });
        let Some(plan) = self.world.node(node).filter(|_| holds_slot) else {
            return Ok(());
        };
        let (disk, image) = (plan.disk.clone(), plan.disk.image());
        self.hold(TWO_ROUNDS + MIN_BACKUP_AGE)?;
        self.note(OLD_STORE);
        self.kill(node);
        disk.set_image(&image);
        self.start_once_or_twice(node)
    }

    /// Starts a killed node. After a second start, it must remember what the first one found.
    fn start_once_or_twice(&mut self, node: &str) -> Result<(), String> {
        self.heal();
        if self.random.bool() {
            self.pause(1_000)?;
            self.kill(node);
            self.heal();
        }
        self.hold(self.down + DETECTION)
    }

    fn restore(&mut self, replicas: &[String]) -> Result<(), String> {
        let owner = &replicas[0];
        if !self.world.can_restore(owner) {
            self.world.back_up();
            self.hold(MIN_BACKUP_AGE)?;
        }
        self.restored = Some(owner.clone());
        self.begin(Fault::OldDirectory(owner.clone()));
        self.heal();
        if let Some(peer) = replicas.get(1).filter(|_| self.random.bool()) {
            self.note(SLOW_PEER);
            self.begin(Fault::Held(owner.clone(), peer.clone()));
            self.pause(2_500)?;
            self.heal();
        }
        if self.random.bool() {
            self.note(RESTARTED_TWICE);
            self.pause(3_000)?;
            self.kill(owner);
            self.heal();
        }
        Ok(())
    }

    /// No write is lost unless the node serves from the copy, because only its original disk is accepted.
    fn restore_single_replica(&mut self) -> Result<(), String> {
        self.world.shared.with(|state| state.stop_changes = true);
        self.wait_for_rest()?;
        let node = self.draw_replicas(Incident::Death)?.swap_remove(0);
        self.world.back_up();
        self.hold(MIN_BACKUP_AGE)?;
        self.kill(&node);
        let plan = self
            .world
            .node(&node)
            .ok_or("the owner is no node")?
            .clone();
        let original = Backup::of(&plan).map_err(|error| error.to_string())?;
        self.restored = Some(node.clone());
        self.heal();
        self.begin(Fault::OldDirectory(node.clone()));
        self.heal();
        self.hold(self.down + DETECTION)?;
        self.world.backups.insert(node.clone(), original);
        self.begin(Fault::OldDirectory(node.clone()));
        self.heal();
        self.hold(self.down + DETECTION)?;
        let accepted = std::fs::write(plan.dir.join("agent/accept-old-data"), "");
        accepted.map_err(|error| error.to_string())?;
        self.restored = None;
        self.update_monitor();
        self.hold(Duration::ZERO)
    }

    fn note(&self, kind: &'static str) {
        self.world.say(&format!("INCIDENT {kind}"));
        self.world.shared.with(|state| state.drawn.insert(kind));
    }

    fn kill(&mut self, node: &str) {
        let kind = [Fault::Killed, Fault::PowerCut][self.random.usize(..2)];
        self.begin(kind(node.to_owned()));
    }

    fn begin(&mut self, fault: Fault) {
        let hosts = fault.hosts();
        self.schedule
            .end_faults(self.world, |host| hosts.contains(&host));
        self.world.say(&format!("FAULT {fault}"));
        self.world.begin(&fault, self.random);
        let (now, moves) = (self.world.sim.elapsed(), self.world.progress().moves());
        self.schedule.injected.push((now, fault.clone(), moves));
        self.running.push(fault);
        self.update_monitor();
    }

    fn heal(&mut self) {
        self.heal_from(0);
    }

    /// Ends the running faults except the first `kept`.
    fn heal_from(&mut self, kept: usize) {
        for fault in self.running.split_off(kept) {
            self.world.say(&format!("ENDED {fault}"));
            self.world.end(&fault, self.random);
        }
        self.update_monitor();
    }

    fn update_monitor(&mut self) {
        let hosts = self.running.iter().flat_map(Fault::hosts);
        let mut impaired: BTreeSet<String> = hosts.map(str::to_owned).collect();
        self.schedule.spared.clone_from(&impaired);
        impaired.extend(self.restored.clone());
        let damaged = |state: &mut DriverState| Some(state.damage.as_ref()?.node.clone());
        impaired.extend(self.world.shared.with(damaged));
        self.monitor.fault(self.world.sim.elapsed(), impaired);
    }

    /// Has the operator send an admin request, and waits for the response, which may be a rejection.
    fn order(&mut self, request: AdminRequest) -> Result<(), String> {
        // Only a step of the runner ends a short fault.
        self.schedule.end_faults(self.world, |_| true);
        self.world.shared.with(|state| state.order = Some(request));
        until(self.world, ORDER_TIMEOUT, "an admin response", |world| {
            world.shared.with(|state| state.order.is_none())
        })
    }

    /// Runs for a random time below `most_ms`.
    fn pause(&mut self, most_ms: u64) -> Result<(), String> {
        let end = self.world.sim.elapsed() + Duration::from_millis(self.random.u64(..most_ms));
        while self.world.sim.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    /// Runs for at least `least`, and then until every slot with enough working replicas accepts a write.
    fn hold(&mut self, least: Duration) -> Result<(), String> {
        let earliest = self.world.sim.elapsed() + least;
        while self.step()?.is_none_or(|began| began < earliest) {
            if self.world.sim.elapsed() > earliest + 2 * self.monitor.bound() {
                return Err("AVAILABLE: slots keep failing in turn".to_owned());
            }
        }
        Ok(())
    }

    fn step_short_faults(&mut self, end: Duration) {
        self.world.shared.with(|state| state.rounds.clear());
        if self.world.sim.elapsed() < end {
            self.schedule.step(self.world, TICK);
        } else {
            self.short_faults_until = None;
            self.schedule.end_faults(self.world, |_| true);
            self.update_monitor();
        }
    }

    /// Advances one tick. If that completes a round of writes that passes the availability check, returns
    /// the round's start time.
    fn step(&mut self) -> Result<Option<Duration>, String> {
        step(self.world)?;
        if let Some(end) = self.short_faults_until {
            self.step_short_faults(end);
            return Ok(None);
        }
        let Some(round) = self.world.shared.with(|state| state.rounds.pop_front()) else {
            return Ok(None);
        };
        let serves = self.monitor.check(&round)?;
        self.world.shared.with(|state| {
            state
                .status_violation
                .clone_from(&self.monitor.status_violation)
        });
        self.snapshot = Some(round.snapshot);
        Ok(serves.then_some(round.began))
    }
}
