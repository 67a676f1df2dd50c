//! Faults that hit a running task, and what must hold while each lasts.

use std::time::Duration;

use annulus_mover::{Task, TaskKind};
use annulus_proto::v1;

use super::{
    SLOTS, State,
    driver::{Driver, Result},
    mover::FENCE_TIMEOUT,
    operations::zone_of,
    outages::Outage,
    overlap::Effect,
};
use crate::faults::Fault;

/// Begins and ends a fault, given the task and its mover's host.
pub(super) type Injection = (&'static str, fn(&mut Driver, String, &Task) -> Result);

pub(super) const PARTITIONS: [Injection; 3] = [
    ("mover partition", |driver, mover, _| {
        driver.endure(Fault::Isolated(mover))
    }),
    ("leader partition", |driver, _, _| {
        driver.hit_leader(Fault::Isolated)
    }),
    ("store partition", Driver::cut_off_store),
];

pub(super) const FAULTS: [Injection; 13] = [
    ("mover kill", |driver, mover, _| {
        driver.endure(Fault::Killed(mover))
    }),
    ("leader kill", |driver, _, _| {
        driver.hit_leader(Fault::Killed)
    }),
    ("store kill", |driver, _, task| {
        driver.kill_store(task, false)
    }),
    ("mover freeze", |driver, mover, _| {
        driver.freeze_mover(mover)
    }),
    ("outage", |driver, _, _| driver.kill_servers()),
    ("mover stop", |driver, mover, _| driver.stop_mover(&mover)),
    PARTITIONS[0],
    ("standby", |driver, _, task| driver.kill_store(task, true)),
    ("hung program", |driver, _, task| driver.hang(task)),
    PARTITIONS[1],
    ("restore", |driver, _, _| driver.restore()),
    ("zone outage", |driver, _, task| driver.stop_zone(task)),
    PARTITIONS[2],
];

pub(super) const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(12);

impl Driver {
    /// Injects the fault during or just after a task of the aimed kind, if the operation has one. Half of the faults
    /// overlap with others.
    pub fn inject(&mut self, fault: Injection) -> Result {
        self.allow_elections();
        let Some((mover, task)) = self.reach(self.aim)? else {
            return Ok(());
        };
        // About the task's duration.
        self.run_up_to(
            if matches!(task.kind, TaskKind::Unfence | TaskKind::Cancel) {
                40
            } else {
                100
            },
        )?;
        self.has_overlaps = self.random.bool();
        if self.has_overlaps {
            self.schedule_overlaps(&mover, &task);
        }
        self.hit(fault, mover, &task)
    }

    /// Injects the fault now, and returns after its end.
    pub fn hit(&mut self, (name, fault): Injection, mover: String, task: &Task) -> Result {
        self.shared.with(State::wake_orphans);
        self.world
            .say(&format!("FAULT: {name} in {} {}", task.kind, task.token));
        self.drew(name);
        self.drew(task.kind.as_str());
        fault(self, mover, task)?;
        self.world.say("the fault ends");
        if self.random.bool() {
            self.run_up_to(1_000)?;
            self.shared.with(State::wake_orphans);
        }
        Ok(())
    }

    /// Whether something other than the injected fault can end a claim.
    fn is_disturbed(&self) -> bool {
        self.has_overlaps || self.shared.with(|state| !state.elections.slots.is_empty())
    }

    /// Lets a fault last. One in three outlasts a lease.
    fn prolong(&mut self) -> Result {
        match self.outlasts_leases || self.random.u8(..3) == 0 {
            true => self.run_for(LONGER_THAN_A_LEASE),
            false => self.run_up_to(3_000),
        }
    }

    fn endure(&mut self, fault: Fault) -> Result {
        self.world.begin(&fault, &mut self.random);
        if let Fault::Isolated(host) = &fault
            && self.has_one_server
            && self.world.server_hosts().contains(host)
        {
            self.isolated_server = Some(host.clone());
        }
        self.prolong()?;
        if matches!(fault, Fault::Isolated(_)) {
            self.expect_undisturbed_service("slots to serve in a partition")?;
        }
        self.isolated_server = None;
        self.world.end(&fault, &mut self.random);
        Ok(())
    }

    fn hit_leader(&mut self, fault: fn(String) -> Fault) -> Result {
        self.wait("a leader", |world, _| world.leader().is_some())?;
        self.endure(fault(self.world.leader().expect("there is one")))
    }

    /// Waits until every slot has served that is not fenced, and has kept an owner that is up.
    fn expect_undisturbed_service(&mut self, what: &str) -> Result {
        self.shared.with(|state| state.served.clear());
        let owners = self.settled_owners.clone();
        self.wait(what, |_, state| {
            (0..).zip(&owners).all(|(slot, owner)| {
                state.served.contains(&slot)
                    || state.elections.slots.contains(&slot)
                    || !state.store.nodes[owner].is_up
                    || state.store.serving(slot).all(|serving| serving != owner)
            })
        })
    }

    /// The task's mover cannot reach one of the task's stores, which goes on serving clients.
    fn cut_off_store(&mut self, mover: String, task: &Task) -> Result {
        let needed = task.target.as_ref().filter(|_| self.random.bool());
        let member = needed.or(task.source.as_ref()).unwrap_or(&task.members[0]);
        self.shared
            .with(|state| state.cut_off = Some((mover, member.node.clone())));
        self.prolong()?;
        self.expect_undisturbed_service("slots to serve in a partition")?;
        self.shared.with(|state| state.cut_off = None);
        Ok(())
    }

    /// The zone of one of the task's members goes down. With several replicas, every slot must serve without it.
    fn stop_zone(&mut self, task: &Task) -> Result {
        let zone = zone_of(&task.members[self.random.usize(..task.members.len())].node);
        let stores = self.shared.with(|state| state.stores_in(zone));
        let outage = Effect::Stores(stores, Outage::Detected);
        self.begin(&outage);
        self.prolong()?;
        // After a death, a slot can have its only live replica in that zone.
        let has_survivors = self.shared.with(|state| {
            (0..SLOTS).all(|slot| {
                let mut replicas = state.store.replicas(slot).iter();
                replicas.any(|node| state.store.nodes[node].is_up)
            })
        });
        let has_deaths = self.read(|ring| {
            let mut members = ring.members.keys();
            members.any(|node| ring.is_force_removed(node))
        })?;
        if self.setup.rf > 1 && (has_survivors || !has_deaths) {
            self.expect_full_service("every slot to serve in a zone outage")?;
        }
        self.end(&outage);
        Ok(())
    }

    /// Every slot that is neither fenced nor has just moved must serve without the servers.
    fn kill_servers(&mut self) -> Result {
        let faults = Vec::from_iter(self.world.server_hosts().into_iter().map(Fault::Killed));
        for fault in &faults {
            self.world.begin(fault, &mut self.random);
        }
        self.prolong()?;
        self.expect_undisturbed_service("slots to serve in an outage")?;
        for fault in &faults {
            self.world.end(fault, &mut self.random);
        }
        Ok(())
    }

    /// The store returns, either itself or as its synchronous standby at another address.
    fn kill_store(&mut self, task: &Task, has_standby: bool) -> Result {
        let member = &task.members[self.random.usize(..task.members.len())];
        self.shared
            .with(|state| state.stop_store(&member.node, Outage::Unnoticed));
        self.prolong()?;
        self.shared
            .with(|state| state.start_store(&member.node, Outage::Unnoticed));
        let is_member = |ring: &annulus_membership::RingState| {
            ring.members.keys().any(|node| node.as_str() == member.node)
        };
        if !has_standby || !self.read(is_member)? {
            return Ok(());
        }
        let address = format!("standby-{}", member.address);
        self.shared
            .with(|state| state.store.node(&member.node).address.clone_from(&address));
        self.declare(v1::DeclareNodeRequest {
            node: member.node.clone(),
            address,
            old_address: Some(member.address.clone()),
            stopped: Some("the test killed it".to_owned()),
            ..Default::default()
        })
    }

    fn freeze_mover(&mut self, mover: String) -> Result {
        self.shared.with(|state| state.frozen = Some(mover));
        self.run_for(LONGER_THAN_A_LEASE)?;
        self.shared.with(|state| state.frozen = None);
        Ok(())
    }

    /// A mover that has stopped holds no claim, and has left no fence without a mover.
    fn stop_mover(&mut self, mover: &str) -> Result {
        self.shared
            .with(|state| (state.stopping, state.fails_fence) = (Some(mover.to_owned()), false));
        self.wait("the mover to stop", |_, state| state.stopping.is_none())?;
        let left = self.read(|ring| {
            let mut moves = ring.external.moves.values();
            let left = moves.find(|running| match &running.claim {
                Some(claim) => claim.mover == mover,
                None => running.fenced_since_ms.is_some(),
            });
            left.cloned()
        })?;
        self.world.bounce(mover);
        left.filter(|_| !self.is_disturbed())
            .map_or(Ok(()), |left| {
                Err(format!("{mover} stopped and left {left:?}"))
            })
    }

    /// A task on which service depends must time out. Any other must keep its claim.
    fn hang(&mut self, task: &Task) -> Result {
        let is_claimed = |driver: &mut Self| {
            driver.read(|ring| {
                ring.external
                    .claimed(|claim| claim.token.counter == task.token.counter)
                    .is_some()
            })
        };
        if !is_claimed(self)?
            || !self
                .shared
                .with(|state| state.running.contains_key(&task.token))
        {
            return Ok(());
        }
        let may_last = matches!(
            task.kind,
            TaskKind::Copy | TaskKind::CatchUp | TaskKind::Delete
        );
        self.shared.with(|state| state.hung = Some(task.token));
        self.run_for(if may_last {
            LONGER_THAN_A_LEASE
        } else {
            FENCE_TIMEOUT + Duration::from_secs(1)
        })?;
        self.shared.with(|state| state.hung = None);
        match (may_last, is_claimed(self)?) {
            (true, true) => self.drew("long task"),
            (false, false) => self.drew("timed-out task"),
            _ if self.is_disturbed() => {}
            // A slot that returns drops its deletion.
            _ if task.kind == TaskKind::Delete => {}
            (_, is_claimed) => {
                return Err(format!(
                    "after its hang, {} is claimed: {is_claimed}",
                    task.kind
                ));
            }
        }
        Ok(())
    }
}
