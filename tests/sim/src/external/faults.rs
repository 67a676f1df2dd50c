//! Faults that hit a running task, and what must hold while each lasts.

use std::time::Duration;

use annulus_mover::{Task, TaskKind};
use annulus_proto::v1;

use super::{
    State,
    driver::{Driver, Result},
    mover::FENCE_TIMEOUT,
};
use crate::faults::Fault;

/// Begins and ends a fault, given the task and its mover's host.
pub(super) type Injection = (&'static str, fn(&mut Driver, String, &Task) -> Result);

pub(super) const FAULTS: [Injection; 11] = [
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
    ("mover partition", |driver, mover, _| {
        driver.endure(Fault::Isolated(mover))
    }),
    ("standby", |driver, _, task| driver.kill_store(task, true)),
    ("hung program", |driver, _, task| driver.hang(task)),
    ("leader partition", |driver, _, _| {
        driver.hit_leader(Fault::Isolated)
    }),
    ("restore", |driver, _, _| driver.restore()),
];

const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(12);

impl Driver {
    /// Injects the fault during or just after a task of the aimed kind, if the operation has one.
    pub fn inject(&mut self, (name, fault): Injection) -> Result {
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
        self.shared.with(State::wake_orphans);
        self.world
            .say(&format!("FAULT: {name} in {} {}", task.kind, task.token));
        self.drew(name);
        self.drew(task.kind.as_str());
        fault(self, mover, &task)?;
        self.world.say("the fault ends");
        if self.random.bool() {
            self.run_up_to(1_000)?;
            self.shared.with(State::wake_orphans);
        }
        Ok(())
    }

    /// Lets a fault last. One in three outlasts a lease.
    fn prolong(&mut self) -> Result {
        match self.random.u8(..3) {
            0 => self.run_for(LONGER_THAN_A_LEASE),
            _ => self.run_up_to(3_000),
        }
    }

    fn endure(&mut self, fault: Fault) -> Result {
        self.world.begin(&fault, &mut self.random);
        self.prolong()?;
        self.world.end(&fault, &mut self.random);
        Ok(())
    }

    fn hit_leader(&mut self, fault: fn(String) -> Fault) -> Result {
        self.wait("a leader", |world, _| world.leader().is_some())?;
        self.endure(fault(self.world.leader().expect("there is one")))?;
        // Otherwise the driver could read the ring of a deposed leader.
        self.wait("a single leader", |world, _| {
            world.servers.iter().filter(|one| one.peek.leads()).count() == 1
        })
    }

    /// Every slot that is neither fenced nor has just moved must serve without the servers.
    fn kill_servers(&mut self) -> Result {
        let faults = Vec::from_iter(self.world.server_hosts().into_iter().map(Fault::Killed));
        for fault in &faults {
            self.world.begin(fault, &mut self.random);
        }
        self.prolong()?;
        self.shared.with(|state| state.served.clear());
        let owners = self.settled_owners.clone();
        self.wait("slots to serve in an outage", |_, state| {
            (0..).zip(&owners).all(|(slot, owner)| {
                state.served.contains(&slot) || state.store.serving(slot).all(|one| one != owner)
            })
        })?;
        for fault in &faults {
            self.world.end(fault, &mut self.random);
        }
        Ok(())
    }

    /// The store returns, either itself or as its synchronous standby at another address.
    fn kill_store(&mut self, task: &Task, has_standby: bool) -> Result {
        let member = &task.members[self.random.usize(..task.members.len())];
        self.shared
            .with(|state| state.store.node(&member.node).is_up = false);
        self.prolong()?;
        self.shared
            .with(|state| state.store.node(&member.node).is_up = true);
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
            let left = moves.find(|one| match &one.claim {
                Some(claim) => claim.mover == mover,
                None => one.fenced_since_ms.is_some(),
            });
            left.cloned()
        })?;
        self.world.bounce(mover);
        left.map_or(Ok(()), |one| {
            Err(format!("{mover} stopped and left {one:?}"))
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
