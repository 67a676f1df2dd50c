//! Faults that begin and end on their own schedule, while the driver injects another.

use std::time::Duration;

use annulus_client::admin::Read;
use annulus_mover::Task;

use super::{
    driver::{Driver, Result},
    faults::LONGER_THAN_A_LEASE,
    operations::zone_of,
    outages::Outage,
};
use crate::faults::Fault;

#[derive(Clone)]
pub(super) enum Effect {
    Host(Fault),
    /// Hits the server that leads when the fault begins.
    Leader(fn(String) -> Fault),
    Stores(Vec<String>, Outage),
}

/// Chooses what a fault hits, given the host of a task's mover and a member in that task.
type Kind = (&'static str, fn(&Driver, &str, &str) -> Effect);

pub(super) const OVERLAPS: [Kind; 7] = [
    ("overlapping mover kill", |_, mover, _| {
        Effect::Host(Fault::Killed(mover.to_owned()))
    }),
    ("overlapping mover partition", |_, mover, _| {
        Effect::Host(Fault::Isolated(mover.to_owned()))
    }),
    ("overlapping leader kill", |_, _, _| {
        Effect::Leader(Fault::Killed)
    }),
    ("overlapping leader partition", |_, _, _| {
        Effect::Leader(Fault::Isolated)
    }),
    ("overlapping store kill", |_, _, member| {
        Effect::Stores(vec![member.to_owned()], Outage::Unnoticed)
    }),
    ("overlapping failover", |_, _, member| {
        Effect::Stores(vec![member.to_owned()], Outage::Detected)
    }),
    ("overlapping zone outage", |driver, _, member| {
        let stores = driver.shared.with(|state| state.stores_in(zone_of(member)));
        Effect::Stores(stores, Outage::Detected)
    }),
];

pub(super) struct Overlap {
    name: &'static str,
    effect: Effect,
    /// `None` once it has begun.
    begins_at: Option<Duration>,
    ends_at: Duration,
}

impl Driver {
    /// Schedules one fault for now, and sometimes a second for the next seconds.
    pub fn schedule_overlaps(&mut self, mover: &str, task: &Task) {
        let delays_ms = [0, self.random.u64(..2_000)];
        for &delay_ms in &delays_ms[..self.random.usize(1..=2)] {
            let (name, effect) = OVERLAPS[self.random.usize(..OVERLAPS.len())];
            let member = &task.members[self.random.usize(..task.members.len())];
            let begins_at = self.world.sim.elapsed() + Duration::from_millis(delay_ms);
            let duration = match self.random.u8(..4) {
                0 => LONGER_THAN_A_LEASE,
                _ => Duration::from_millis(self.random.u64(100..4_000)),
            };
            self.overlaps.push(Overlap {
                name,
                effect: effect(self, mover, &member.node),
                begins_at: Some(begins_at),
                ends_at: begins_at + duration,
            });
        }
    }

    /// Begins and ends the faults whose time has come.
    pub fn advance_overlaps(&mut self) {
        let now = self.world.sim.elapsed();
        for mut overlap in std::mem::take(&mut self.overlaps) {
            if overlap.begins_at.take_if(|time| *time <= now).is_some() {
                if let (Effect::Leader(fault), Some(leader)) =
                    (&overlap.effect, self.world.leader())
                {
                    overlap.effect = Effect::Host(fault(leader));
                }
                if matches!(overlap.effect, Effect::Leader(_)) {
                    continue;
                }
                self.world.say(&format!("FAULT: {}", overlap.name));
                self.drew(overlap.name);
                self.begin(&overlap.effect);
            }
            if overlap.ends_at <= now {
                self.world.say(&format!("the {} ends", overlap.name));
                self.end(&overlap.effect);
            } else {
                self.overlaps.push(overlap);
            }
        }
    }

    /// Waits until they have all ended, and the leader has applied every entry of its predecessors.
    pub fn outlast_overlaps(&mut self) -> Result {
        let last_end = self.overlaps.iter().map(|overlap| overlap.ends_at).max();
        if let Some(end) = last_end {
            self.run_for(end.saturating_sub(self.world.sim.elapsed()))?;
        }
        self.call("status", async |admin, _| {
            let status = admin.client.ring(&admin.ring, Read::Linearizable);
            status.await.map(drop)
        })
    }

    pub fn begin(&mut self, effect: &Effect) {
        match effect {
            Effect::Host(fault) => self.world.begin(fault, &mut self.random),
            Effect::Leader(_) => {}
            Effect::Stores(nodes, outage) => {
                self.world.say(&format!("{nodes:?} stop"));
                for node in nodes {
                    self.shared.with(|state| state.stop_store(node, *outage));
                }
            }
        }
    }

    pub fn end(&mut self, effect: &Effect) {
        match effect {
            Effect::Host(fault) => {
                self.world.end(fault, &mut self.random);
                // The end of a partition repairs all of a host's links. A mover that reached the only server would
                // then move slots to owners that no client can learn of.
                if let Some(server) = self.isolated_server.clone() {
                    self.world.begin(&Fault::Isolated(server), &mut self.random);
                }
            }
            Effect::Leader(_) => {}
            Effect::Stores(nodes, outage) => {
                for node in nodes {
                    self.shared.with(|state| state.start_store(node, *outage));
                }
            }
        }
    }
}
