//! What the lifecycle tests add to the world: correct data nodes that track only which slots they hold.

pub mod entries;
pub mod invariants;
pub mod node;
pub mod plans;

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{
    Birth, Change, ChangeId, Command, Effect, Entry, HandOver, HandshakeAction, Hello, Outcome,
    Registration, Rejection, Reports, Request, RequestId, RingCommand, RingConfig, WarmUp,
    bootstrap_command, directive, founders, handshake, next_step,
};
use annulus_ring::{
    Endpoint, FeatureLevel, HashName, NodeId, Replication, RingKind, RingName, Snapshot, Step,
    Weight, Zone,
};
use invariants::Invariants;
use node::Node;

use crate::world::{self, Suite};

/// The number of the newest feature level, for tests that compare levels.
pub const NEWEST: u32 = FeatureLevel::NEWEST.0;

pub type World = world::World<Lifecycle>;

#[derive(Clone, Default)]
pub struct Lifecycle {
    /// Unresponsive nodes, which neither act nor report.
    pub silent: BTreeSet<NodeId>,
    /// Every published snapshot, from epoch 1.
    pub history: Vec<Snapshot>,
    pub invariants: Invariants,
}

impl Suite for Lifecycle {
    type Nodes = BTreeMap<NodeId, Node>;

    fn after_entry(world: &mut World, entry: &Entry, effect: &Effect) {
        let (before, after, suite) = (&world.twin, &world.state, &mut world.suite);
        let command = &entry.command;
        if std::env::var_os("ANNULUS_TRACE").is_some() {
            eprintln!("{} {command:?}", entry.wall_ms);
        }
        let logged: Entry = serde_json::from_slice(&serde_json::to_vec(entry).unwrap()).unwrap();
        assert_eq!(logged, *entry, "the log would change the entry");
        if let Some(ring) = &effect.published {
            let snapshot = after.snapshot(ring).unwrap();
            snapshot.check().expect("a published snapshot is valid");
            if *ring == world.ring {
                suite.history.push(snapshot);
            }
        }
        if matches!(effect.outcome, Outcome::Rejected(_)) {
            let mut same = after.clone();
            same.answers = before.answers.clone();
            same.wall_ms = before.wall_ms;
            assert_eq!(same, *before, "a rejection touched the state");
        }
        suite
            .invariants
            .check(before, after, &suite.history, command, &world.nodes);
    }
}

impl World {
    pub fn new(config: RingConfig) -> Self {
        Self::at_level(FeatureLevel::NEWEST, config)
    }

    pub fn at_level(level: FeatureLevel, config: RingConfig) -> Self {
        let mut world = Self::cluster(Lifecycle::default(), level);
        world
            .ring_command(RingCommand::Create {
                config,
                accept: true,
            })
            .unwrap();
        world
    }

    pub fn config(slot_bits: u8, rf: u8) -> RingConfig {
        RingConfig {
            slot_bits,
            hash: HashName::Xxh3_64,
            seed: 0,
            replication: Replication {
                rf,
                w: rf / 2 + 1,
                r: rf / 2 + 1,
            },
            soak_ms: 1_000,
            grace_ms: 2_000,
            ..RingConfig::default()
        }
    }

    /// The configuration of a cache ring, as the CLI creates it.
    pub fn cache(slot_bits: u8, rf: u8, warm_up: WarmUp) -> RingConfig {
        RingConfig {
            kind: RingKind::Cache,
            warm_up,
            soak_ms: 0,
            grace_ms: 0,
            ..Self::config(slot_bits, rf)
        }
    }

    pub fn ring_state(&self) -> &annulus_membership::RingState {
        &self.state.rings[&self.ring]
    }

    /// Edits the ring on both servers directly, to reach a state that would take too many entries.
    pub fn edit_ring(&mut self, change: impl Fn(&mut annulus_membership::RingState)) {
        let ring = self.ring.clone();
        self.prepare(|state| change(state.rings.get_mut(&ring).unwrap()));
    }

    /// The step of the running transition.
    pub fn step(&self) -> Option<Step> {
        let transition = self.ring_state().transition.as_ref();
        transition.map(|transition| transition.step)
    }

    /// Whether this member owns any slot.
    pub fn owns(&self, node: &NodeId) -> bool {
        let ring = self.ring_state();
        let own = ring.members[node].handle;
        let mut slots = ring.slots.slots();
        slots.any(|slot| ring.slots.list(slot)[0] == own)
    }

    /// Makes a node unresponsive: it stops acting and reporting.
    pub fn falls_silent(&mut self, node: &NodeId) {
        self.silent.insert(node.clone());
        self.reports.unlink(node);
    }

    pub fn request(&mut self, command: RingCommand) -> Outcome {
        let id = RequestId(self.fresh_id());
        let command = self.on_ring(command);
        let first = self.apply(Some(id), command.clone());
        let epoch = self.ring_state().epoch;
        let again = self.apply(Some(id), command);
        assert_eq!(first, again, "EXACTLY-ONCE: another answer");
        assert_eq!(
            epoch,
            self.ring_state().epoch,
            "EXACTLY-ONCE: a retry changed something"
        );
        first
    }

    pub fn ring_command(&mut self, command: RingCommand) -> Result<(), Rejection> {
        // `check` must predict the outcome of `apply`.
        let full = self.on_ring(command.clone());
        let foreseen = self.state.check(&Request {
            request_id: None,
            command: full,
        });
        let answered = match self.request(command) {
            Outcome::Applied(_) => Ok(()),
            Outcome::Rejected(rejection) => Err(rejection),
        };
        assert_eq!(foreseen, answered, "check and apply disagree");
        answered
    }

    /// Creates an additional ring, which the world does not otherwise use.
    pub fn create(&mut self, name: &str, config: RingConfig) -> Result<(), Rejection> {
        let command = RingCommand::Create {
            config,
            accept: false,
        };
        let ring = RingName::new(name).unwrap();
        match self.apply(None, Command::Ring { ring, command }) {
            Outcome::Applied(_) => Ok(()),
            Outcome::Rejected(rejection) => Err(rejection),
        }
    }

    /// Starts a node's agent with an empty directory and performs its handshake.
    pub fn agent(&mut self, id: &str, zone: &str, weight: u32) {
        self.agent_at(id, zone, weight, id).unwrap();
    }

    /// Like [`Self::agent`], but with an explicit address.
    pub fn agent_at(
        &mut self,
        id: &str,
        zone: &str,
        weight: u32,
        at: &str,
    ) -> Result<(), Rejection> {
        let birth = Birth(self.fresh_id());
        let node = NodeId::new(id).unwrap();
        let registration = Registration {
            node: node.clone(),
            birth,
            endpoint: Endpoint::new(format!("{at}:1")).unwrap(),
            zone: Zone::new(zone).unwrap(),
            weight: Weight::new(weight).unwrap(),
        };
        self.nodes.insert(node.clone(), Node::new(registration));
        self.link(&node)
    }

    /// Opens a node's control stream to the current leader.
    pub fn link(&mut self, id: &NodeId) -> Result<(), Rejection> {
        for _ in 0..4 {
            let node = &self.nodes[id];
            let hello = Hello {
                registration: node.registration.clone(),
                incarnation: node.incarnation,
                empty: node.is_empty(),
            };
            match handshake(self.ring_state(), &hello) {
                HandshakeAction::Refuse(rejection) => return Err(rejection),
                HandshakeAction::Propose(command) => self.ring_command(command)?,
                HandshakeAction::Welcome { discard: true, .. } => {
                    let birth = Birth(self.fresh_id());
                    self.nodes.get_mut(id).unwrap().reset_directory(birth);
                }
                HandshakeAction::Welcome {
                    incarnation,
                    discard: false,
                } => {
                    let node = self.nodes.get_mut(id).unwrap();
                    node.incarnation = incarnation;
                    let (empty, adopted) = (node.is_empty(), node.adopted);
                    self.reports
                        .hello(id.clone(), incarnation, empty, adopted, self.now_ms);
                    return Ok(());
                }
            }
        }
        panic!("greeting {id} does not end");
    }

    /// Starts a new leader without reports, and reconnects every responsive node.
    pub fn new_leader(&mut self) {
        self.reports = Reports::default();
        let mut ids: Vec<NodeId> = self.nodes.keys().cloned().collect();
        ids.retain(|id| !self.silent.contains(id));
        for id in ids {
            let _ = self.link(&id);
        }
    }

    pub fn found(&mut self, nodes: &[&str], accept: bool) -> Result<(), Rejection> {
        let nodes: Vec<NodeId> = nodes.iter().map(|id| NodeId::new(id).unwrap()).collect();
        let founders = founders(&self.state, &self.ring, &nodes, &self.reports, 0)?;
        let command = bootstrap_command(self.ring_state(), founders, accept)?;
        self.ring_command(command)
    }

    pub fn change(&mut self, change: Change) -> Result<ChangeId, Rejection> {
        let command = RingCommand::Change {
            change,
            expected_layout_epoch: None,
        };
        match self.request(command) {
            Outcome::Applied(applied) => Ok(applied.change.unwrap()),
            Outcome::Rejected(rejection) => Err(rejection),
        }
    }

    pub fn join(&mut self, id: &str) -> Result<ChangeId, Rejection> {
        let node = NodeId::new(id).unwrap();
        self.change(Change::Join {
            node,
            zone: None,
            weight: None,
            accept: true,
        })
    }

    pub fn drain(&mut self, id: &str) -> Result<ChangeId, Rejection> {
        self.change(Change::Drain {
            node: NodeId::new(id).unwrap(),
        })
    }

    /// A node adopts the newest snapshot, follows its directive, and reports.
    pub fn node_acts(&mut self, id: &NodeId) {
        self.node_adopts(id);
        let report = self.node_report(id);
        self.reports.take(id, report, self.now_ms);
    }

    /// Lets every responsive node act and report.
    pub fn nodes_act(&mut self) {
        let mut ids: Vec<NodeId> = self.nodes.keys().cloned().collect();
        ids.retain(|id| !self.silent.contains(id));
        ids.iter().for_each(|id| self.node_acts(id));
    }

    pub fn node_adopts(&mut self, id: &NodeId) {
        let snapshot = self.suite.history.last();
        let ring = &self.state.rings[&self.ring];
        let directive = directive(&self.state, ring, &mut self.reports, id);
        let is_copyable = |slot: &annulus_ring::Slot| {
            let owner = ring
                .sets(*slot)
                .owner()
                .and_then(|handle| ring.by_handle(handle));
            owner
                .and_then(|member| self.nodes.get(&member.node_id))
                .is_some_and(|node| node.has_entries(*slot))
        };
        let copies = self
            .nodes
            .get(id)
            .is_some_and(|node| node.entries.is_some() && !node.slow);
        let copyable = copies.then(|| ring.slots.slots().filter(is_copyable).collect());
        if let (Some(snapshot), Some(node)) = (snapshot, self.nodes.get_mut(id)) {
            if let Some(entries) = &mut node.entries {
                entries.adopt(ring, id, copyable.as_ref());
            }
            node.act(snapshot, ring, &directive);
        }
    }

    pub fn node_report(&self, id: &NodeId) -> annulus_membership::Report {
        self.nodes[id].report(self.ring_state())
    }

    /// Lets the nodes and the leader act in turn until `done` holds.
    pub fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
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
        let waits = annulus_membership::waiting_for(
            &self.state,
            self.ring_state(),
            &self.reports,
            self.now_ms,
        );
        panic!("{what}: not reached; waiting for {waits:?}");
    }

    /// Runs until nothing is running and the leader has nothing to propose.
    pub fn run_to_rest(&mut self) {
        self.run_until("rest", Self::is_at_rest);
    }

    pub fn is_at_rest(&self) -> bool {
        let ring = self.ring_state();
        ring.transition.is_none()
            && ring.chain.is_none()
            && ring.batches.is_empty()
            && ring.retained.is_empty()
            && ring
                .members
                .values()
                .all(|member| member.availability == annulus_ring::Availability::Up)
            && next_step(
                &self.state,
                &self.ring,
                &mut self.reports.clone(),
                // Look past every retry delay, but not so far that a node would be marked down.
                self.now_ms + 9_000,
            )
            .is_none()
    }
}

/// The handover batch steps in a command.
fn batch_steps(command: &RingCommand) -> &[HandOver] {
    match command {
        RingCommand::HandOver(step) => std::slice::from_ref(step),
        RingCommand::HandOvers(steps) => steps,
        _ => &[],
    }
}
