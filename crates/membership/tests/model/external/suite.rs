//! The world of an external ring: its store, its clients and its movers.

use std::collections::BTreeSet;

use annulus_membership::SlotTotals;
use annulus_membership::{
    Effect, Entry, Outcome, Rejection, RequestId, RingCommand, RingConfig, RingState, Wait,
    condition::{Code, conditions},
    external::{DEFAULT_LEASE_MS, ExternalCommand, Move, MoveId, Task, TaskResult, Token},
};
use annulus_ring::{FeatureLevel, Generation, NodeId, Replication, Slot, Snapshot};
use annulus_test_support::external::{self as mover, Failure, Rows, Run, Store};

use super::invariants;
use crate::world::{self, Suite};

pub const SLOTS: u32 = 16;
pub const GRACE_MS: u64 = 60_000;

pub type World = world::World<External>;

#[derive(Clone, Default)]
pub struct External {
    /// The acknowledged writes, by slot.
    pub acked: Vec<Rows>,
    /// The nodes that are stopped for good.
    pub lost: BTreeSet<NodeId>,
    /// The cases that this run has reached.
    pub seen: BTreeSet<String>,
    /// Every claim so far, across restores.
    pub claims: Vec<(Token, Task)>,
    pub prints_entries: bool,
}

impl Suite for External {
    type Nodes = Store;

    fn check_proposal(world: &mut World, command: Option<&RingCommand>) {
        if let Some(RingCommand::External(ExternalCommand::Open { slots })) = command {
            super::order::check_proposed(world.ring(), slots);
        }
    }

    fn after_entry(world: &mut World, entry: &Entry, effect: &Effect) {
        if world.prints_entries {
            println!("{:?} => {:?}", entry.command, effect.outcome);
        }
        match effect.outcome {
            Outcome::Applied(_) => invariants::check_entry(world, entry, effect),
            Outcome::Rejected(_) => assert!(world.state.rings == world.twin.rings, "NOTHING-ELSE"),
        }
    }
}

pub fn config(rf: u8) -> RingConfig {
    let quorum = rf / 2 + 1;
    RingConfig {
        external: true,
        slot_bits: SLOTS.ilog2() as u8,
        replication: Replication {
            rf,
            w: quorum,
            r: quorum,
        },
        soak_ms: 0,
        grace_ms: GRACE_MS,
        ..RingConfig::default()
    }
}

pub fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

pub fn token((generation, counter): mover::Token) -> Token {
    let generation = Generation(generation);
    Token {
        generation,
        counter,
    }
}

impl World {
    /// A ring with the declared nodes n0, n1 and so on, in three zones.
    pub fn declared(config: RingConfig, nodes: usize) -> Self {
        Self::declared_at(FeatureLevel::NEWEST, config, nodes)
    }

    pub fn declared_at(level: FeatureLevel, config: RingConfig, nodes: usize) -> Self {
        let mut world = Self::cluster(External::default(), level);
        world.acked = vec![Rows::new(); 1 << config.slot_bits];
        world
            .propose(RingCommand::Create {
                config,
                accept: false,
            })
            .unwrap();
        for at in 0..nodes {
            world.add_node(&format!("z{}", at % 3));
        }
        world
    }

    /// A bootstrapped and activated ring, with a row in every slot.
    pub fn serving(rf: u8, nodes: usize) -> Self {
        let mut world = Self::declared(config(rf), nodes);
        world.bootstrap();
        world.settle();
        world
    }

    pub fn ring(&self) -> &RingState {
        &self.state.rings[&self.ring]
    }

    pub fn snapshot(&self) -> Snapshot {
        self.state.snapshot(&self.ring).unwrap()
    }

    /// A slot's replica set in the servers' map.
    pub fn replicas(&self, slot: u32) -> Vec<NodeId> {
        let (ring, slot) = (self.ring(), Slot(slot));
        let members = ring
            .slots
            .list(slot)
            .iter()
            .map(|handle| ring.by_handle(*handle).unwrap());
        members.map(|member| member.node_id.clone()).collect()
    }

    pub fn slots(&self) -> std::ops::Range<u32> {
        0..self.acked.len() as u32
    }

    pub fn external(&mut self, command: ExternalCommand) -> Result<(), Rejection> {
        self.propose(RingCommand::External(command))
    }

    pub fn note(&mut self, case: impl Into<String>) {
        self.seen.insert(case.into());
    }

    /// A client with this map reads a key and then writes it. Returns whether it was served.
    pub fn request(&mut self, map: &Snapshot, slot: u32) -> bool {
        let owner = map
            .member_by_handle(map.sets(Slot(slot)).read_set()[0])
            .unwrap();
        let (address, value) = (owner.endpoint.to_string(), self.fresh_id() as u64);
        let key = (value % 3).to_string();
        match self.nodes.read(&address, slot, &key) {
            Ok(read) => {
                self.nodes.write(&address, slot, &key, value).unwrap();
                let last = self.acked[slot as usize].insert(key, value);
                assert_eq!(read, last, "NO-LOST-WRITE: a stale read in slot {slot}");
                true
            }
            Err(refusal) => {
                self.note(format!("request {refusal:?}"));
                false
            }
        }
    }

    /// Sends a request to every slot, and returns those that refused it.
    pub fn unavailable(&mut self) -> Vec<u32> {
        invariants::check_store(self);
        let map = self.snapshot();
        self.slots()
            .filter(|slot| !self.request(&map, *slot))
            .collect()
    }

    /// Lets time pass, and lets the leader act until it has nothing to propose.
    pub fn lead(&mut self, elapsed_ms: u64) {
        self.next_step();
        self.now_ms += elapsed_ms;
        assert!(
            (0..100).any(|_| self.leader_acts().is_none()),
            "NEVER-STUCK: the leader loops"
        );
    }

    /// The messages of the conditions with this code, one on each line.
    pub fn sentences(&mut self, code: Code) -> String {
        self.lead(0);
        let found = conditions(
            &self.state,
            self.ring(),
            &SlotTotals::new(self.ring()),
            &self.reports,
            self.now_ms,
        );
        let wanted = found.iter().filter(|condition| condition.code() == code);
        let sentences: Vec<_> = wanted.map(ToString::to_string).collect();
        sentences.join("\n")
    }

    pub fn offer(&self) -> Option<(MoveId, Task)> {
        self.reports
            .movers
            .offer(&self.state, self.ring(), self.now_ms)
    }

    /// What the moves at `task` wait for, without repetitions.
    pub fn waits(&self, task: Task) -> Vec<Option<Wait>> {
        let all = self
            .reports
            .movers
            .waits(&self.state, self.ring(), self.now_ms);
        let mut waits: Vec<_> = all
            .filter(|entry| entry.1.task == task)
            .map(|entry| entry.2)
            .collect();
        waits.dedup();
        waits
    }

    pub fn claim(&mut self, (id, task): (MoveId, Task)) -> Result<Run, Rejection> {
        let request = RequestId(self.fresh_id());
        self.external(ExternalCommand::Claim {
            id,
            task,
            mover: "mover".to_owned(),
            lease_ms: DEFAULT_LEASE_MS,
            request,
        })?;
        Ok(self.run_of(&self.ring().external.moves[&id]))
    }

    fn run_of(&self, slot_move: &Move) -> Run {
        let ring = self.ring();
        let (groups, token) = (
            ring.slot_groups(slot_move),
            slot_move.claim.as_ref().unwrap().token,
        );
        let listed = groups
            .iter()
            .flat_map(|group| group.old.iter().chain(&group.new));
        let named = listed.chain(&slot_move.source).chain(&slot_move.target);
        let address = |node| ring.registered(node).unwrap().endpoint.to_string();
        let names = |set: &[NodeId]| set.iter().map(ToString::to_string).collect();
        let groups = groups.iter().map(|group| mover::Group {
            slots: group.slots.iter().map(|slot| slot.0).collect(),
            old: names(&group.old),
            new: names(&group.new),
        });
        Run::new(mover::Task {
            task: slot_move.task.to_string(),
            origin: slot_move.origin.as_str().to_owned(),
            token: (token.generation.0, token.counter),
            source: slot_move.source.as_ref().map(ToString::to_string),
            target: slot_move.target.as_ref().map(ToString::to_string),
            groups: groups.collect(),
            addresses: named
                .map(|node| (node.to_string(), address(node)))
                .collect(),
        })
    }

    /// Reports a task's result. After a fence, returns the activation.
    pub fn report(
        &mut self,
        run: &Run,
        result: Result<(), Failure>,
    ) -> Result<Option<Run>, Rejection> {
        let result = match result {
            Ok(()) => TaskResult::Done { cursor: None },
            Err(failure) => TaskResult::Failed {
                error: format!("{failure:?}"),
                copy_again: failure == Failure::CopyAgain,
            },
        };
        let (token, counter) = (token(run.task.token), self.ring().external.counter);
        self.external(ExternalCommand::Finish { token, result })?;
        let next = self
            .ring()
            .external
            .claimed(|claim| claim.token.counter > counter);
        Ok(next.map(|(_, slot_move)| self.run_of(slot_move)))
    }

    /// Performs a task on the store, without telling the servers.
    pub fn perform(&mut self, run: &Run) -> Result<(), Failure> {
        let result = run.clone().finish(&mut self.nodes);
        invariants::check_store(self);
        result
    }

    /// Performs and reports a task. After a fence, returns the activation.
    pub fn complete(&mut self, run: &Run) -> Option<Run> {
        let result = self.perform(run);
        self.report(run, result).unwrap()
    }

    /// Performs every task on offer, with a request before each. Returns the first claim of `stop_at` instead.
    pub fn work(&mut self, stop_at: Option<Task>) -> Option<Run> {
        for _ in 0..5_000 {
            self.lead(0);
            let mut next = Some(self.claim(self.offer()?).unwrap());
            while let Some(run) = next {
                if let Some(group) = run.task.groups.first() {
                    self.request(&self.snapshot(), group.slots[0]);
                }
                if stop_at.is_some_and(|task| task.as_str() == run.task.task) {
                    return Some(run);
                }
                next = self.complete(&run);
            }
        }
        panic!("NEVER-STUCK: the tasks never end");
    }

    /// Works and waits until a mover has claimed `task`.
    pub fn reach(&mut self, task: Task) -> Run {
        let run = (0..20).find_map(|round| {
            self.lead(round.min(1) * DEFAULT_LEASE_MS);
            self.work(Some(task))
        });
        run.unwrap_or_else(|| panic!("no {task} is offered"))
    }

    /// Works for longer than every lease, retry delay and grace period.
    pub fn pass_time(&mut self) {
        for _ in 0..20 {
            self.work(None);
            self.lead(DEFAULT_LEASE_MS);
        }
    }

    pub fn settle(&mut self) {
        self.pass_time();
        invariants::check_settled(self);
    }
}
