//! The state of one slot on all its nodes, and what each step does to it.
//!
//! A term ends in one step. Whatever a deposed owner does later either reaches no sealed replica, and so could have
//! happened before, or is refused. The owner reads every key after each step, which is the strongest check.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use annulus_agent::store::Copy;
use annulus_ring::{Epoch, Position};

use super::{
    super::STAGING,
    Bounds,
    observed::Observed,
    replicas::{Call, Entry, Id, Replicas, Request, TailId},
    steps::Step,
};
use crate::server::sequencer::Sequencer;

pub type Violation = &'static str;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    Owner,
    Follower,
    /// It has lost its disk, and counts in no failover until it is repaired.
    Rebuilt,
    Incoming,
    /// It holds no replica before or after a move.
    Absent,
}

/// A repair that has stored its tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Repair {
    tail: TailId,
    /// The watermark when it began.
    from: Option<Position>,
    pub must_sift: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    pub replica: Id,
    pub role: Role,
    pub is_outgoing: bool,
    /// The pending writes that the owner knows this node to hold; see [`bit`].
    holds: u64,
    pub repair: Option<Repair>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Move {
    NotBegun,
    Copying,
    /// Writes need both quorums, and the incoming replica must reach this position.
    Joint(Position),
    Done,
}

/// A pending write's key and number. One that is resent has no caller, and the number 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Write(u8, u8);

/// A write with the acknowledged position that accompanies it.
pub type Message = (Entry, Option<Position>);

/// What the owner's process keeps in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Process {
    pub sequencer: Sequencer<Write>,
    pub queued: Vec<Message>,
    /// A read that has found this record, and has yet to answer.
    pub read: Option<Entry>,
}

#[derive(Clone, Debug)]
pub struct Slot {
    pub nodes: Vec<Node>,
    pub term: Epoch,
    pub process: Process,
    /// The term's messages, each of which can arrive at any time and any number of times.
    pub sent: Vec<Message>,
    /// The highest position that this term has given out, unless it vanished in a restart.
    highest: Position,
    pub observed: Observed,
    pub moving: Move,
    /// Until then, an owner revives records instead of rewriting them.
    pub is_finalized: bool,
    pub has_lineage: bool,
    pub faults: u8,
}

fn bit(position: Position) -> u64 {
    assert!(position.seq < 12, "the bounds are too large");
    1 << ((position.reign.0 - 1) * 12 + position.seq)
}

impl Slot {
    /// Just after the bootstrap.
    pub fn new(bounds: &Bounds, replicas: &mut Replicas) -> Self {
        let term = Epoch(1);
        let empty = replicas.empty(Copy::Live, bounds.upgrades);
        let (replica, _) = replicas.call(empty, Call::BeginTerm(term));
        let node = |index: usize| Node {
            replica,
            role: match index {
                0 => Role::Owner,
                _ if index < bounds.replicas => Role::Follower,
                _ => Role::Absent,
            },
            is_outgoing: false,
            holds: 0,
            repair: None,
        };
        let count = bounds.replicas + usize::from(bounds.moves);
        let mut slot = Self {
            nodes: (0..count).map(node).collect(),
            term,
            process: Process::default(),
            sent: Vec::new(),
            highest: Position::new(term, 0),
            observed: Observed::default(),
            moving: Move::NotBegun,
            is_finalized: !bounds.upgrades,
            has_lineage: bounds.upgrades,
            faults: 0,
        };
        slot.open(replicas);
        slot
    }

    /// Equal for states that differ only in the names of their nodes.
    pub fn fingerprint(&self) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let nodes = self.nodes.iter().map(|node| hasher.hash_one(node));
        let nodes = nodes.fold(0, u64::wrapping_add);
        let term = (self.term, &self.process, &self.sent, self.highest);
        let flags = (
            self.moving,
            self.is_finalized,
            self.has_lineage,
            self.faults,
        );
        hasher.hash_one((nodes, term, self.observed, flags))
    }

    pub fn owner(&self) -> usize {
        let owner = self.nodes.iter().position(|node| node.role == Role::Owner);
        owner.unwrap()
    }

    /// Whether the owner's store serves its peers.
    pub fn is_rewritten(&self, replicas: &Replicas) -> bool {
        let owner = replicas.get(self.nodes[self.owner()].replica);
        owner.area.is_open(self.term)
    }

    fn call(&mut self, replicas: &mut Replicas, node: usize, call: Call) -> bool {
        let (replica, is_ok) = replicas.call(self.nodes[node].replica, call);
        self.nodes[node].replica = replica;
        is_ok
    }

    fn request(&mut self, replicas: &mut Replicas, source: usize, request: Request) -> TailId {
        let (replica, tail) = replicas.request(self.nodes[source].replica, request);
        self.nodes[source].replica = replica;
        tail
    }

    /// Takes one step, and whatever follows from it at once.
    pub fn apply(
        &mut self,
        step: Step,
        bounds: &Bounds,
        replicas: &mut Replicas,
    ) -> Result<(), Violation> {
        self.take(step, bounds, replicas)?;
        if !bounds.opens_late && !self.process.sequencer.is_open(self.term) {
            if !self.is_rewritten(replicas) {
                self.rewrite(replicas, u8::MAX)?;
            }
            if self.process.sequencer.can_open(self.term) {
                self.open(replicas);
            }
        }
        self.acknowledge(bounds);
        self.check(bounds, replicas)
    }

    fn take(
        &mut self,
        step: Step,
        bounds: &Bounds,
        replicas: &mut Replicas,
    ) -> Result<(), Violation> {
        let (owner, term) = (self.owner(), self.term);
        self.faults += u8::from(step.is_fault());
        match step {
            Step::Write { key, is_delete } => {
                // Tombstones have no number, and a revived head of a tag needs a rule of its own.
                let has_base = !bounds.deletes && !bounds.upgrades;
                let base = has_base.then(|| self.newest_write(replicas, key));
                self.assign(key, is_delete, base)?;
                if !bounds.fails_writes {
                    self.commit(replicas, true)?;
                }
            }
            Step::Commit => self.commit(replicas, true)?,
            Step::FailCommit => self.commit(replicas, false)?,
            Step::LoseLease => {
                let first = *self.process.sequencer.pending().keys().next().unwrap();
                self.process.sequencer.settle(first, true);
            }
            Step::LookUp { record } => {
                let records = &replicas.get(self.nodes[owner].replica).records;
                self.process.read = Some(records[usize::from(record)]);
            }
            Step::Replicate {
                to,
                message,
                is_answered,
            } => {
                let (entry, known) = self.sent[usize::from(message)];
                if !self.call(replicas, to.into(), Call::Replicate(term, entry, known)) {
                    return Err("a replica has refused a healthy owner's write");
                }
                if is_answered {
                    self.nodes[usize::from(to)].holds |= bit(entry.version);
                }
            }
            Step::Publish { to } => {
                let known = self.process.sequencer.acknowledged().unwrap();
                self.call(replicas, to.into(), Call::Acknowledge(term, known));
            }
            Step::Rewrite => self.rewrite(replicas, 1)?,
            Step::Open => self.open(replicas),
            Step::FetchTail { node, only } => {
                let node = usize::from(node);
                self.fetch_tail(replicas, node, only);
                while !bounds.interrupts_repairs && self.nodes[node].repair.is_some() {
                    self.continue_repair(replicas, node);
                }
            }
            Step::Sift { node } | Step::FinishRepair { node } => {
                self.continue_repair(replicas, node.into());
            }
            Step::FetchSealed { node, source, only } => {
                self.fetch_sealed(replicas, node.into(), source.into(), Some(only));
            }
            Step::FailOver { to, sources } => {
                for source in (0..self.nodes.len()).filter(|node| sources >> node & 1 == 1) {
                    self.fetch_sealed(replicas, to.into(), source, None);
                }
                self.begin_term(replicas, to.into());
            }
            Step::HandOver { to } => self.begin_term(replicas, to.into()),
            Step::Restart { node } => self.restart(replicas, node.into(), Call::Restart),
            Step::CutPower { node } => self.restart(replicas, node.into(), Call::CutPower),
            Step::Rebuild { node } => {
                let node = &mut self.nodes[usize::from(node)];
                node.replica = replicas.empty(Copy::Live, self.has_lineage);
                (node.role, node.repair) = (Role::Rebuilt, None);
            }
            Step::BeginMove { outgoing } => {
                self.moving = Move::Copying;
                self.nodes[usize::from(outgoing)].is_outgoing = true;
                let incoming = self.nodes.last_mut().unwrap();
                incoming.replica = replicas.empty(STAGING, self.has_lineage);
                incoming.role = Role::Incoming;
            }
            Step::Copy => {
                let tail = self.request(replicas, owner, Request::Copy);
                self.call(replicas, self.nodes.len() - 1, Call::FinishCopy(tail));
            }
            Step::BeginJoint => self.moving = Move::Joint(self.last_position(replicas)),
            Step::Switch => self.switch(replicas),
            Step::Collect => {
                let area = &replicas.get(self.nodes[owner].replica).area;
                let floor = area.newest_tombstone.unwrap();
                self.call(replicas, owner, Call::Collect(floor));
            }
            Step::Finalize => self.is_finalized = true,
            Step::EndLineage => {
                self.has_lineage = false;
                for node in 0..self.nodes.len() {
                    self.call(replicas, node, Call::EndLineage);
                }
            }
        }
        Ok(())
    }

    pub fn last_position(&self, replicas: &Replicas) -> Position {
        let owner = replicas.get(self.nodes[self.owner()].replica);
        owner.area.held.unwrap()
    }

    fn give_out(&mut self, position: Position) -> Result<(), Violation> {
        if position <= self.highest {
            return Err("a position is given out twice, or has fallen");
        }
        self.highest = position;
        Ok(())
    }

    /// The number of the key's write that a transaction would build on.
    fn newest_write(&self, replicas: &Replicas, key: u8) -> u8 {
        let stored = &replicas.get(self.nodes[self.owner()].replica).records;
        let queued = self.process.queued.iter().map(|(entry, _)| entry);
        let newest = stored.iter().chain(queued).rfind(|entry| entry.key == key);
        newest.map_or(0, |entry| entry.value)
    }

    fn assign(&mut self, key: u8, is_delete: bool, base: Option<u8>) -> Result<(), Violation> {
        let sequencer = &mut self.process.sequencer;
        let version = sequencer.next_positions(self.term).unwrap().next().unwrap();
        let number = self.observed.send(key, is_delete, base);
        let value = if is_delete { 0 } else { number };
        let entry = Entry {
            key,
            value,
            version,
        };
        self.process.queued.push((entry, sequencer.acknowledged()));
        sequencer.submitted([(version, Write(key, number))]);
        self.give_out(version)
    }

    fn commit(&mut self, replicas: &mut Replicas, succeeds: bool) -> Result<(), Violation> {
        let (owner, (entry, known)) = (self.owner(), self.process.queued.remove(0));
        if succeeds {
            if !self.call(replicas, owner, Call::Commit(entry, known)) {
                return Err("the owner's store has refused its write");
            }
            self.send(entry);
        } else {
            assert!(!self.call(replicas, owner, Call::FailCommit(entry)));
            self.process.sequencer.settle(entry.version, true);
        }
        self.process.sequencer.commit_ended();
        Ok(())
    }

    fn send(&mut self, entry: Entry) {
        let owner = self.owner();
        self.nodes[owner].holds |= bit(entry.version);
        // A message carries the position at the time when it leaves. `Publish` covers the later ones.
        let known = self.process.sequencer.acknowledged();
        if self.sent.iter().all(|(sent, _)| *sent != entry) {
            self.sent.push((entry, known));
        }
    }

    fn rewrite(&mut self, replicas: &mut Replicas, limit: u8) -> Result<(), Violation> {
        let owner = self.owner();
        let before = self.nodes[owner].replica;
        if !self.call(
            replicas,
            owner,
            Call::Rewrite(self.term, limit, self.is_finalized),
        ) {
            return Err("a healthy owner cannot open its term");
        }
        let mut added = replicas.get(self.nodes[owner].replica).records.clone();
        added.retain(|entry| !replicas.get(before).records.contains(entry));
        added.sort_by_key(|entry| entry.version);
        added
            .iter()
            .try_for_each(|entry| self.give_out(entry.version))
    }

    fn open(&mut self, replicas: &Replicas) {
        let owner = replicas.get(self.nodes[self.owner()].replica);
        let in_doubt = owner.in_doubt.iter();
        let writes = in_doubt.map(|entry| (entry.version, Write(entry.key, 0)));
        let (held, known) = (owner.area.held.unwrap(), owner.area.acknowledged.unwrap());
        self.process.sequencer.open(held, known, writes);
        self.nodes.iter_mut().for_each(|node| node.holds = 0);
        owner.in_doubt.iter().for_each(|entry| self.send(*entry));
    }

    fn fetch_tail(&mut self, replicas: &mut Replicas, node: usize, only: Option<u8>) {
        let replica = self.nodes[node].replica;
        let from = replicas.get(replica).area.held;
        let tail = self.request(replicas, self.owner(), Request::Repair(replica, self.term));
        self.call(replicas, node, Call::Merge(tail, only));
        if only.is_none() {
            let must_sift = from.is_none_or(|held| held.reign < self.term);
            self.nodes[node].repair = Some(Repair {
                tail,
                from,
                must_sift,
            });
        }
    }

    fn continue_repair(&mut self, replicas: &mut Replicas, node: usize) {
        let mut repair = self.nodes[node].repair.take().unwrap();
        if std::mem::take(&mut repair.must_sift) {
            let owner = self.nodes[self.owner()].replica;
            self.call(replicas, node, Call::Sift(owner, repair.tail, repair.from));
            self.nodes[node].repair = Some(repair);
            return;
        }
        self.call(replicas, node, Call::Finish(repair.tail));
        if self.nodes[node].role == Role::Rebuilt {
            self.nodes[node].role = Role::Follower;
        }
    }

    fn fetch_sealed(
        &mut self,
        replicas: &mut Replicas,
        node: usize,
        source: usize,
        only: Option<u8>,
    ) {
        // The agent ends a successor's repair first.
        self.nodes[node].repair = None;
        let from = replicas.get(self.nodes[node].replica).area.held;
        let tail = self.request(replicas, source, Request::Sealed(from));
        self.call(replicas, node, Call::MergeSealed(self.term, tail, only));
    }

    fn begin_term(&mut self, replicas: &mut Replicas, successor: usize) {
        let former = self.owner();
        self.nodes[former].role = Role::Follower;
        self.nodes[successor].role = Role::Owner;
        self.term = self.term.next();
        self.call(replicas, successor, Call::BeginTerm(self.term));
        self.highest = Position::new(self.term, 0);
        self.process = Process::default();
        self.sent.clear();
        for node in &mut self.nodes {
            (node.holds, node.repair) = (0, None);
            // An unfinished copy starts again.
            if node.role == Role::Incoming && !replicas.get(node.replica).area.complete {
                node.replica = replicas.empty(STAGING, self.has_lineage);
            }
        }
        if let Move::Joint(position) = &mut self.moving {
            *position = self.highest;
        }
    }

    fn restart(&mut self, replicas: &mut Replicas, node: usize, how: Call) {
        self.call(replicas, node, how);
        self.nodes[node].repair = None;
        if node == self.owner() {
            self.call(replicas, node, Call::BeginTerm(self.term));
            // No other node has seen the positions of the commits that were still queued.
            if let Some((first, _)) = self.process.queued.first() {
                self.highest = Position::new(self.term, first.version.seq - 1);
            }
            self.process = Process::default();
        }
    }

    fn switch(&mut self, replicas: &mut Replicas) {
        self.moving = Move::Done;
        let incoming = self.nodes.len() - 1;
        self.call(replicas, incoming, Call::Promote);
        self.nodes[incoming].role = Role::Follower;
        let empty = replicas.empty(Copy::Live, self.has_lineage);
        let outgoing = self.nodes.iter_mut().find(|node| node.is_outgoing).unwrap();
        *outgoing = Node {
            replica: empty,
            role: Role::Absent,
            is_outgoing: false,
            holds: 0,
            repair: None,
        };
    }

    /// Acknowledges the writes that every write quorum holds.
    fn acknowledge(&mut self, bounds: &Bounds) {
        let pending = self.process.sequencer.pending().iter();
        let pending: Vec<_> = pending.map(|(at, write)| (*at, *write)).collect();
        let mut still_pending = 0;
        for (position, Write(key, number)) in pending {
            let holders = || {
                let nodes = self.nodes.iter();
                nodes.filter(|node| node.holds & bit(position) != 0)
            };
            let old = holders().filter(|node| node.role != Role::Incoming).count();
            let new = holders().filter(|node| !node.is_outgoing).count();
            let is_joint = matches!(self.moving, Move::Joint(_));
            if old >= bounds.quorum() && (!is_joint || new >= bounds.quorum()) {
                self.process.sequencer.settle(position, false);
                self.observed.learn(key, number);
            } else {
                still_pending |= bit(position);
            }
        }
        for node in &mut self.nodes {
            node.holds &= still_pending;
        }
    }

    fn has_quorum_for_settled_records(&self, bounds: &Bounds, replicas: &Replicas) -> bool {
        let replica = |node: &Node| replicas.get(node.replica);
        let members = || self.nodes.iter().filter(|node| node.role != Role::Incoming);
        let mut settled = self.nodes.iter().flat_map(|node| &replica(node).settled);
        settled.all(|entry| {
            let holders = members().filter(|node| replica(node).covers(*entry));
            holders.count() >= bounds.quorum()
        })
    }

    fn check(&mut self, bounds: &Bounds, replicas: &mut Replicas) -> Result<(), Violation> {
        let owner = self.nodes[self.owner()].replica;
        for node in &self.nodes {
            if node.role == Role::Follower && replicas.is_judged_old(owner, node.replica) {
                return Err("a healthy owner is judged to have an old directory");
            }
        }
        // A rebuild takes one holder away.
        if !bounds.rebuilds && !self.has_quorum_for_settled_records(bounds, replicas) {
            return Err("a replica counts a record as settled that no write quorum holds");
        }
        let sequencer = &self.process.sequencer;
        let may_answer = |entry: &Entry| {
            let awaited = sequencer.awaited_by(self.term, entry.version);
            awaited.is_some_and(|writes| writes.is_empty())
        };
        if let Some(entry) = self.process.read.take_if(|entry| may_answer(entry)) {
            self.observed.learn(entry.key, entry.value);
        }
        if !sequencer.is_open(self.term) {
            return Ok(());
        }
        for key in 0..bounds.keys {
            let records = &replicas.get(owner).records;
            let found = records.iter().find(|entry| entry.key == key);
            if found.is_none_or(may_answer) {
                self.observed.read(key, found.map(|entry| entry.value))?;
            }
        }
        Ok(())
    }
}
