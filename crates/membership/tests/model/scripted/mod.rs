//! Scripted scenarios in the model's world, at the newest feature level. Every entry is checked against the
//! model's invariants, and a violation ends the test at once.

mod cell;
mod failures;
mod write_safety;

use std::{
    collections::BTreeSet,
    ops::{Deref, DerefMut},
};

use annulus_membership::{
    Change, ChangeId, Outcome, Rejection, RingCommand, RingConfig, RingState, bootstrap_command,
    founders, next_step, waiting_for,
};
use annulus_ring::{Availability, FeatureLevel, NodeId, Replication, Step};

use super::{
    suite::{Model, World},
    verb::Move,
};

fn id(node: &str) -> NodeId {
    NodeId::new(node).unwrap()
}

/// A world with one ring, whose nodes and leader act only when told to.
#[derive(Clone)]
struct Script {
    world: World,
}

impl Deref for Script {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Script {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Script {
    fn new(slot_bits: u8, replication: Replication) -> Self {
        let mut script = Self {
            world: World::cluster(Model::default(), FeatureLevel::NEWEST),
        };
        let config = RingConfig {
            slot_bits,
            replication,
            soak_ms: 1_000,
            grace_ms: 2_000,
            ..RingConfig::default()
        };
        script
            .ring_command(RingCommand::Create {
                config,
                accept: true,
            })
            .unwrap();
        script
    }

    fn assert_holds(&self) {
        assert_eq!(self.violation, None);
    }

    fn play(&mut self, line: &str) {
        Move::parse(line).unwrap().act(&mut self.world);
        self.assert_holds();
    }

    fn agent(&mut self, node: &str, zone: &str) {
        self.play(&format!("agent {node} {zone} 100"));
    }

    fn found(&mut self, nodes: &[&str]) {
        let nodes: Vec<_> = nodes.iter().map(|node| id(node)).collect();
        let founders = founders(&self.state, &self.ring, &nodes, &self.reports, 0).unwrap();
        let command = bootstrap_command(self.ring_state(), founders, false).unwrap();
        self.ring_command(command).unwrap();
    }

    fn ring_state(&self) -> &RingState {
        self.world.ring_state().unwrap()
    }

    fn step(&self) -> Option<Step> {
        self.ring_state()
            .transition
            .as_ref()
            .map(|transition| transition.step)
    }

    fn owns(&self, node: &NodeId) -> bool {
        let ring = self.ring_state();
        let own = ring.members[node].handle;
        ring.slots
            .slots()
            .any(|slot| ring.slots.list(slot)[0] == own)
    }

    fn waits(&self) -> Vec<String> {
        waiting_for(&self.state, self.ring_state(), &self.reports, self.now_ms)
    }

    fn ask(&mut self, command: RingCommand) -> Result<Option<ChangeId>, Rejection> {
        let outcome = self.request(command);
        self.assert_holds();
        match outcome {
            Outcome::Applied(applied) => Ok(applied.change),
            Outcome::Rejected(rejection) => Err(rejection),
        }
    }

    fn ring_command(&mut self, command: RingCommand) -> Result<(), Rejection> {
        self.ask(command).map(drop)
    }

    fn change(&mut self, change: Change) -> Result<ChangeId, Rejection> {
        let expected_layout_epoch = None;
        self.ask(RingCommand::Change {
            change,
            expected_layout_epoch,
        })
        .map(Option::unwrap)
    }

    /// The nodes whose processes are stopped.
    fn silent(&self) -> BTreeSet<NodeId> {
        let stopped = self.nodes.iter().filter(|(_, node)| !node.runs);
        stopped.map(|(id, _)| id.clone()).collect()
    }

    fn falls_silent(&mut self, node: &NodeId) {
        self.play(&format!("dies {node}"));
        self.reports.unlink(node);
    }

    fn returns(&mut self, node: &NodeId) {
        self.play(&format!("returns {node}"));
    }

    fn node_acts(&mut self, node: &NodeId) {
        self.acts_and_reports(node);
        self.assert_holds();
    }

    fn nodes_act(&mut self) {
        self.all_nodes_act();
        self.assert_holds();
    }

    /// Commits the command that the leader would propose now, and returns it.
    fn leader_acts(&mut self) -> Option<RingCommand> {
        let command = self.world.leader_acts();
        self.assert_holds();
        command
    }

    fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..2_000 {
            if done(self) {
                return;
            }
            let acted = self.leader_acts().is_some();
            if done(self) {
                return;
            }
            self.nodes_act();
            // Advance the clock faster while the leader is only waiting for a timer.
            self.now_ms += if acted { 100 } else { 500 };
        }
        panic!("{what}: not reached; waiting for {:?}", self.waits());
    }

    fn run_to_rest(&mut self) {
        self.run_until("rest", Self::is_at_rest);
    }

    fn is_at_rest(&self) -> bool {
        let ring = self.ring_state();
        // Look past every retry delay, but not so far that a node would be marked down.
        let later_ms = self.now_ms + 9_000;
        ring.transition.is_none()
            && ring.chain.is_none()
            && ring.batches.is_empty()
            && ring.retained.is_empty()
            && ring
                .members
                .values()
                .all(|member| member.availability == Availability::Up)
            && next_step(&self.state, &self.ring, &mut self.reports.clone(), later_ms).is_none()
    }
}
