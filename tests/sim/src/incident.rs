//! A seed's long failure. It follows the short faults, and lasts until the slots that must serve do.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_ring::{Slot, Snapshot};

use crate::{
    admin::AdminRequest,
    availability::{DETECTION, Monitor, names},
    faults::{Fault, Schedule},
    layouts::Layouts,
    run::{step, until},
    world::World,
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
    /// An owner starts on an old copy of its directory.
    OldDirectory,
    /// An owner cannot call its peers, but they can call it.
    NoOutbound,
    /// An owner's commits hang.
    StalledDisk,
}

/// Nine entries, so that each meets each of the eight kinds of ring.
const ROTATION: [Incident; 9] = [
    Incident::QuorumLoss,
    Incident::OldDirectory,
    Incident::Restarts,
    Incident::NoOutbound,
    Incident::Death,
    Incident::StalledDisk,
    Incident::ForcedRemoval,
    Incident::OldDirectory,
    Incident::ReplicationWhileDead,
];
const RESTARTED_TWICE: &str = "second restart on an old directory";
const OLD_REPLICA: &str = "old directory of another replica than the owner";
const LATE_WITNESS: &str = "late witness of an old directory";
const STILL_CATCHING_UP: &str = "survivors that are still catching up";
const PAST_THE_BOUND: &str = "fault that outlasts the bound";
/// A copy from a process's last 3 s may go undetected.
const MIN_BACKUP_AGE: Duration = Duration::from_secs(4);
/// Enough for two of the canary's rounds.
const TWO_ROUNDS: Duration = Duration::from_secs(4);
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

impl Incident {
    /// The incident of a seed. A single replica has no peer to fail over to or to expose an old copy.
    #[must_use]
    pub fn of(seed: u64, layouts: Layouts) -> Self {
        let incident = ROTATION[(seed % ROTATION.len() as u64) as usize];
        if (layouts.single || layouts.is_cache()) && incident != Self::StalledDisk {
            return Self::Death;
        }
        incident
    }

    /// Its name, for counting.
    #[must_use]
    pub fn kind(self) -> &'static str {
        match self {
            Self::Death => "death",
            Self::ForcedRemoval => "death and forced removal",
            Self::ReplicationWhileDead => "replication change with a dead node",
            Self::QuorumLoss => "quorum loss",
            Self::Restarts => "back-to-back restarts",
            Self::OldDirectory => "old directory",
            Self::NoOutbound => "owner without outbound calls",
            Self::StalledDisk => "owner with a stalled disk",
        }
    }

    /// The names of all incidents and their variations.
    pub fn kinds() -> impl Iterator<Item = &'static str> {
        let variations = [
            RESTARTED_TWICE,
            OLD_REPLICA,
            LATE_WITNESS,
            STILL_CATCHING_UP,
            PAST_THE_BOUND,
        ];
        ROTATION.into_iter().map(Self::kind).chain(variations)
    }

    /// Ends the short faults, plays the incident, and ends it too.
    ///
    /// # Errors
    /// A violation of AVAILABLE, or a failed process. One of TRUTHFUL is left on the desk.
    pub fn play(
        self,
        world: &mut World<'_>,
        schedule: &mut Schedule,
        random: &mut fastrand::Rng,
    ) -> Result<(), String> {
        schedule.heal(world);
        // An old owner can do harm only until its slots fail over.
        let down = Duration::from_secs(random.u64(match self {
            Self::OldDirectory => 4..=7,
            _ => 2..=4,
        }));
        world.desk.with(|notes| {
            notes.incident = true;
            notes.light_load = true;
            notes.wants_tombstones = false;
            notes.enough = random.bool();
        });
        let mut stage = Stage {
            monitor: Monitor::new(down, world.sim.elapsed()),
            world,
            schedule,
            random,
            down,
            running: Vec::new(),
            restored: None,
            snapshot: None,
        };
        stage.order(AdminRequest::DownAfter(down))?;
        stage.hold(match self {
            Self::OldDirectory => MIN_BACKUP_AGE,
            _ => Duration::ZERO,
        })?;
        stage.note(self.kind());
        stage.strike(self)?;
        let is_long = self == Self::QuorumLoss || stage.random.u8(..8) == 0;
        if is_long {
            stage.note(PAST_THE_BOUND);
            stage.hold(stage.monitor.bound() + TWO_ROUNDS)?;
        } else {
            stage.hold(down + DETECTION)?;
        }
        stage.world.desk.with(|notes| notes.enough = true);
        stage.restored = None;
        stage.heal();
        stage.hold(Duration::ZERO)?;
        stage.world.desk.with(|notes| notes.incident = false);
        Ok(())
    }
}

struct Stage<'a, 'w> {
    world: &'a mut World<'w>,
    schedule: &'a mut Schedule,
    random: &'a mut fastrand::Rng,
    monitor: Monitor,
    down: Duration,
    running: Vec<Fault>,
    /// The node that runs on an old directory.
    restored: Option<String>,
    /// The snapshot of the canary's last round.
    snapshot: Option<Arc<Snapshot>>,
}

impl Stage<'_, '_> {
    fn strike(&mut self, incident: Incident) -> Result<(), String> {
        let mut replicas = self.draw_replicas(incident)?;
        let owner = replicas[0].clone();
        match incident {
            Incident::Death => self.kill(&owner),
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
            Incident::NoOutbound => self.begin(Fault::NoOutbound(owner)),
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

    fn restore(&mut self, replicas: &[String]) -> Result<(), String> {
        let owner = &replicas[0];
        if !self.world.backups.contains_key(owner) {
            self.world.back_up();
            self.hold(MIN_BACKUP_AGE)?;
        }
        self.restored = Some(owner.clone());
        self.begin(Fault::OldDirectory(owner.clone()));
        self.heal();
        if let Some(witness) = replicas.get(1).filter(|_| self.random.bool()) {
            self.note(LATE_WITNESS);
            self.begin(Fault::Held(owner.clone(), witness.clone()));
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

    fn note(&self, kind: &'static str) {
        self.world.say(&format!("INCIDENT {kind}"));
        self.world.desk.with(|notes| notes.drawn.insert(kind));
    }

    fn kill(&mut self, node: &str) {
        let kind = [Fault::Killed, Fault::PowerCut][self.random.usize(..2)];
        self.begin(kind(node.to_owned()));
    }

    fn begin(&mut self, fault: Fault) {
        self.world.say(&format!("FAULT {fault}"));
        self.world.begin(&fault, self.random);
        let (now, moves) = (self.world.sim.elapsed(), self.world.place().moves());
        self.schedule.came.push((now, fault.clone(), moves));
        self.running.push(fault);
        self.tell_monitor();
    }

    fn heal(&mut self) {
        for fault in std::mem::take(&mut self.running) {
            self.world.say(&format!("ENDED {fault}"));
            self.world.end(&fault, self.random);
        }
        self.tell_monitor();
    }

    fn tell_monitor(&mut self) {
        let hosts = self.running.iter().flat_map(Fault::hosts);
        let mut impaired: BTreeSet<String> = hosts.map(str::to_owned).collect();
        impaired.extend(self.restored.clone());
        self.monitor.fault(self.world.sim.elapsed(), impaired);
    }

    /// Waits until the operator has an answer, which may be a refusal.
    fn order(&mut self, wish: AdminRequest) -> Result<(), String> {
        self.world.desk.with(|notes| notes.order = Some(wish));
        until(self.world, ORDER_TIMEOUT, "an answer", |world| {
            world.desk.with(|notes| notes.order.is_none())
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

    /// Runs for `least`, and on until a round finds every slot serving that must.
    fn hold(&mut self, least: Duration) -> Result<(), String> {
        let earliest = self.world.sim.elapsed() + least;
        while self.step()?.is_none_or(|began| began < earliest) {
            if self.world.sim.elapsed() > earliest + 2 * self.monitor.bound() {
                return Err("AVAILABLE: slots keep failing in turn".to_owned());
            }
        }
        Ok(())
    }

    /// One tick. If it ends a round that found nothing amiss, returns when that round began.
    fn step(&mut self) -> Result<Option<Duration>, String> {
        step(self.world)?;
        let Some(round) = self.world.desk.with(|notes| notes.rounds.pop_front()) else {
            return Ok(None);
        };
        let serves = self.monitor.check(&round)?;
        self.world
            .desk
            .with(|notes| notes.untruth.clone_from(&self.monitor.untruth));
        self.snapshot = Some(round.snapshot);
        Ok(serves.then_some(round.began))
    }
}
