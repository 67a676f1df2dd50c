//! What operators and the store's failover tooling do.

use annulus_membership::{
    Change, ChangeId, ForcedRemoval, Rejection, Reports, RingCommand, State, bootstrap_command,
    external::ExternalCommand,
    founders,
    recovery::external::{Record, SlotState, Survey, rebuild},
};
use annulus_ring::{Availability, NodeId, Slot, Weight};
use annulus_test_support::external::{self as mover, Run};

use super::suite::{World, id, token};

pub const STOPPED: &str = "powered off";

pub fn join(node: &NodeId) -> Change {
    Change::Join {
        node: node.clone(),
        zone: None,
        weight: None,
        accept: true,
    }
}

pub fn drain(node: &NodeId) -> Change {
    Change::Drain { node: node.clone() }
}

pub fn remove(node: &NodeId) -> Change {
    Change::Remove {
        node: node.clone(),
        removal: confirmed(),
    }
}

/// A forced removal that may empty a zone.
pub fn remove_accepting(node: &NodeId) -> Change {
    Change::Remove {
        node: node.clone(),
        removal: ForcedRemoval {
            accepts_zone_loss: true,
            ..confirmed()
        },
    }
}

pub fn confirmed() -> ForcedRemoval {
    ForcedRemoval {
        stopped: Some(STOPPED.to_owned()),
        ..ForcedRemoval::default()
    }
}

pub fn declare(node: &str, address: &str, zone: &str) -> ExternalCommand {
    ExternalCommand::Declare {
        node: id(node),
        address: address.parse().unwrap(),
        zone: zone.parse().unwrap(),
        weight: Weight::new(100).unwrap(),
    }
}

impl World {
    /// Starts an empty store, and declares it.
    pub fn add_node(&mut self, zone: &str) -> NodeId {
        let name = format!("n{}", self.nodes.nodes.len());
        let address = format!("{name}.{zone}:1");
        self.nodes.add(&name, &address, self.suite.acked.len());
        self.external(declare(&name, &address, zone)).unwrap();
        id(&name)
    }

    pub fn bootstrap(&mut self) {
        let founders = founders(&self.state, &self.ring, &[], &self.reports, 0).unwrap();
        self.propose(bootstrap_command(self.ring(), founders, true).unwrap())
            .unwrap();
    }

    pub fn change(&mut self, change: Change) -> Result<ChangeId, Rejection> {
        let id = self.ring().next_change;
        self.propose(RingCommand::Change {
            change,
            expected_layout_epoch: None,
        })?;
        Ok(id)
    }

    pub fn join_new(&mut self) -> (NodeId, ChangeId) {
        let node = self.add_node("z0");
        (node.clone(), self.change(join(&node)).unwrap())
    }

    /// The change that replaces a member by a new node.
    pub fn replacement(&mut self, node: &NodeId, is_dead: bool) -> Change {
        let zone = self.ring().members[node].zone.to_string();
        Change::Replace {
            node: node.clone(),
            by: self.add_node(&zone),
            removal: is_dead.then(confirmed),
            accept: false,
        }
    }

    pub fn abort(&mut self, change: ChangeId) -> Result<(), Rejection> {
        self.propose(RingCommand::Abort { change })
    }

    pub fn pause(&mut self, is_on: bool) -> Result<(), Rejection> {
        let reason = is_on.then(|| "test".to_owned());
        self.propose(RingCommand::Pause { reason })
    }

    pub fn hold(&mut self, is_on: bool) -> Result<(), Rejection> {
        let reason = is_on.then(|| "test".to_owned());
        self.propose(RingCommand::Hold { reason })
    }

    pub fn mark(&mut self, node: &NodeId, availability: Availability) -> Result<(), Rejection> {
        self.propose(RingCommand::Availability {
            node: node.clone(),
            incarnation: self.ring().members[node].incarnation,
            availability,
            others: Vec::new(),
        })
    }

    pub fn set_running(&mut self, node: &NodeId, is_up: bool) {
        self.nodes.node(node.as_str()).is_up = is_up && !self.lost.contains(node);
    }

    pub fn lose(&mut self, node: &NodeId) {
        self.lost.insert(node.clone());
        self.set_running(node, false);
    }

    pub fn promote_standby(&mut self, node: &NodeId) -> Result<(), Rejection> {
        let old = self.nodes.node(node.as_str()).address.clone();
        let (host, port) = old.split_once(':').unwrap();
        let new = format!("{host}:{}", port.parse::<u16>().unwrap() + 1);
        self.external(ExternalCommand::SetAddress {
            node: node.clone(),
            old: old.parse().unwrap(),
            new: new.parse().unwrap(),
            stopped: STOPPED.to_owned(),
        })?;
        self.nodes.node(node.as_str()).address = new;
        self.set_running(node, true);
        Ok(())
    }

    pub fn set_owner(&mut self, node: &NodeId, slot: u32) -> Result<(), Rejection> {
        self.external(ExternalCommand::SetOwner {
            node: node.clone(),
            slots: vec![Slot(slot)],
            expected_term: self.ring().epoch,
        })
    }

    /// The store elects other owners for a member's slots. Returns whether the member is left without any.
    pub fn elect_successors(&mut self, node: &NodeId) -> bool {
        self.slots()
            .all(|slot| match &self.nodes.replicas(slot).to_vec()[..] {
                [owner, rest @ ..] if owner == node.as_str() => {
                    rest.iter().any(|node| self.nodes.elect(slot, node))
                }
                _ => true,
            })
    }

    /// Stops a member, gives its slots other owners, and marks it down.
    pub fn fail_over(&mut self, node: &NodeId) {
        self.set_running(node, false);
        assert!(self.elect_successors(node));
        self.report_owners();
        self.mark(node, Availability::Down).unwrap();
    }

    /// Tells the servers each owner that differs from theirs. They refuse one that is down.
    pub fn report_owners(&mut self) {
        for slot in self.slots() {
            if let Some(owner) = self.nodes.replicas(slot).first().map(|node| id(node))
                && owner != self.replicas(slot)[0]
            {
                let _ = (0..2).any(|_| self.deliver(&self.observe(slot)).is_ok());
            }
        }
    }

    pub fn maintain(&mut self, node: &NodeId, is_on: bool) -> Result<(), Rejection> {
        self.propose(RingCommand::Maintain {
            node: node.clone(),
            for_ms: is_on.then_some(3_600_000),
            accept: false,
        })
    }

    pub fn restore(&mut self, backup: &State) {
        self.now_ms += 1_000;
        let restored = backup.clone().restored(self.now_ms);
        self.prepare(|state| state.clone_from(&restored));
        self.reports = Reports::default();
    }

    /// Whether the stores alone know the whole map.
    pub fn is_activated(&self) -> bool {
        !self
            .ring()
            .external
            .moves
            .values()
            .any(|slot_move| slot_move.is_first_activation())
    }

    /// Restores a backup that lacks the ring, and creates the ring again.
    pub fn recreate(&mut self) {
        let (config, mut backup) = (self.ring().config.clone(), self.state.clone());
        backup.rings.clear();
        self.restore(&backup);
        self.external(ExternalCommand::Recreate { config }).unwrap();
        self.note("Recreate");
    }

    pub fn survey(&mut self, node: &NodeId) -> Survey {
        self.set_running(node, true);
        let under = self.ring().survey_token().unwrap();
        let address = self.nodes.node(node.as_str()).address.clone();
        let run = Run::new(mover::Task {
            task: "survey".to_owned(),
            token: (under.generation.0, under.counter),
            target: Some(node.to_string()),
            addresses: [(node.to_string(), address.clone())].into(),
            ..mover::Task::default()
        });
        self.perform(&run).unwrap();
        let records = (0..)
            .zip(&self.nodes.node(node.as_str()).slots)
            .map(|(slot, held)| Record {
                slots: vec![Slot(slot)],
                state: match held.state {
                    mover::SlotState::Absent => SlotState::Absent,
                    mover::SlotState::Staged => SlotState::Staged,
                    mover::SlotState::Serving => SlotState::Serving,
                    mover::SlotState::Fenced => SlotState::Fenced,
                    mover::SlotState::Retained => SlotState::Retained,
                },
                activation: held.activation.map(token),
                destination: held
                    .destination
                    .as_ref()
                    .map(|(to, at)| (id(to), at.parse().ok())),
                replicas: held.replicas.iter().map(|name| id(name)).collect(),
            });
        Survey {
            node: node.clone(),
            zone: address
                .split(['.', ':'])
                .nth(1)
                .map(|zone| zone.parse().unwrap()),
            address: address.parse().unwrap(),
            weight: None,
            token: under,
            records: records.collect(),
        }
    }

    /// Every store that is not lost, whether or not the servers know it.
    pub fn survivors(&self) -> Vec<NodeId> {
        let all = self.nodes.nodes.keys().map(|name| id(name));
        all.filter(|node| !self.lost.contains(node)).collect()
    }

    pub fn adopt(&mut self, surveys: &[Survey]) {
        let absent: Vec<_> = self.lost.iter().cloned().collect();
        let rebuilt = rebuild(&self.state, &self.ring, surveys, &absent).unwrap();
        assert!(
            rebuilt.lost.is_empty() || !absent.is_empty(),
            "{:?}",
            rebuilt.losses
        );
        for command in rebuilt.adopt(Some(STOPPED), &rebuilt.lost).unwrap() {
            self.propose(command).unwrap();
        }
    }
}
