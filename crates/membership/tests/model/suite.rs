//! What the model adds to the world: data nodes, clients, a deposed leader and messages in flight. Every
//! applied entry is checked against every invariant.

use std::{collections::BTreeMap, sync::Arc};

use annulus_membership::{
    BatchOrder, Birth, Command, Effect, Entry, HandshakeAction, Outcome, Registration, Rejection,
    Report, Reports, RequestId, RingCommand, RingState, State, TransitionState, directive,
    handshake, next_step,
};
use annulus_ring::{
    Epoch, Handle, Incarnation, Lookup, NodeId, Position, Slot, Step,
    admission::{ReplicaStamp, SourceStamp},
    copies::Told,
};

use super::{
    balance::{rules, traffic::Traffic},
    coverage::{Coverage, Failure},
    invariants::{self, Memory, Seen, Violation},
    node::{Head, Node, Tails, halves},
    world::{self, Suite, publish},
};

/// The number of simulated clients.
pub const CLIENTS: usize = 4;
/// The number of answered requests that are kept for retries.
const MAX_ANSWERED: usize = 32;
/// The most reports, and the most proposals, that may be in flight.
pub const MAX_IN_FLIGHT: usize = 24;

/// A report in flight.
#[derive(Clone)]
pub struct InFlightReport {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub report: Report,
}

/// A request that was answered.
#[derive(Clone)]
pub struct Answered {
    pub id: RequestId,
    pub command: Command,
    pub outcome: Outcome,
}

/// The view of one epoch: its snapshot, and the per-slot data that only agents get.
#[derive(Clone, Debug)]
pub struct EpochView {
    pub lookup: Arc<Lookup>,
    pub reigns: Arc<[Epoch]>,
    pub last_changes: Arc<[Epoch]>,
    /// The state at this epoch. Kept only if a restore could lose the epoch, or nodes keep their views.
    pub state: Option<Arc<RingState>>,
}

/// An extra invariant, used to test the model itself.
pub type Planted = fn(&Seen<'_>) -> Result<(), String>;

/// A deliberate fault in every data node, which the invariants must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Owners acknowledge the stop for a cutover without sending their last records.
    NoFlush,
    /// The only replica of a moving slot accepts writes during the joint step.
    NoSeal,
}

pub type World = world::World<Model>;

#[derive(Clone, Default)]
pub struct Model {
    /// The view of the newest epoch, built on first use.
    shown: Option<EpochView>,
    /// The reports that the previous leader had when it was deposed.
    pub deposed: Option<Reports>,
    pub mail: Vec<InFlightReport>,
    pub traffic: Traffic,
    /// Each client's snapshot, or `None` before its first request.
    pub clients: [Option<Arc<Lookup>>; CLIENTS],
    /// The last write of each slot that was acknowledged to a client.
    pub acknowledged: BTreeMap<Slot, Position>,
    /// Commands that some leader proposed, but that are not committed yet.
    pub parked: Vec<RingCommand>,
    pub answered_requests: Vec<Answered>,
    /// The outcome of the last entry.
    pub last: Option<Outcome>,
    memory: Memory,
    pub coverage: Coverage,
    pub violation: Option<Violation>,
    /// Whether random moves change the layout.
    pub varies_layout: bool,
    pub backup: Option<State>,
    /// Whether nodes can pass on their views and resume from them.
    pub keeps_views: bool,
    pub planted: Option<Planted>,
    pub mutant: Option<Mutant>,
}

impl Suite for Model {
    type Nodes = BTreeMap<NodeId, Node>;

    fn after_entry(world: &mut World, entry: &Entry, effect: &Effect) {
        world.converted();
        let seen = Seen {
            ring: &world.ring,
            before: &world.twin,
            after: &world.state,
            entry,
            effect,
            nodes: &world.nodes,
            acknowledged: &world.suite.acknowledged,
        };
        let planted = world.planted.and_then(|planted| {
            let what = planted(&seen).err()?;
            let promise = "PLANTED";
            Some(Violation { promise, what })
        });
        let violation = invariants::judge(&seen, &world.suite.memory).or(planted);
        world.suite.coverage.entry(&seen);
        world.suite.memory.note(&seen);
        world.suite.violation = world.suite.violation.take().or(violation);
        // A repeated bootstrap request publishes nothing, and must not reset the nodes.
        if effect.published.is_some() {
            world.founded(&entry.command, &effect.outcome);
        }
        if matches!(effect.outcome, Outcome::Applied(_)) {
            world.stopped(&entry.command);
        }
        world.last = Some(effect.outcome.clone());
    }

    fn check_proposal(world: &mut World, command: Option<&RingCommand>) {
        let Some(command) = command else {
            return;
        };
        let (ring, now_ms) = (&world.state.rings[&world.ring], world.now_ms);
        let checked = rules::check_proposal(ring, &world.reports, &world.traffic, command, now_ms);
        let time_ms = world.state.ring_time_ms;
        let removal =
            invariants::auto_removal::check_proposal(ring, &world.reports, command, time_ms);
        if let Err(what) = removal {
            world.fail("CONTAINED", what);
        }
        if let Err(what) = checked {
            world.fail("BALANCE", what);
        }
    }

    /// Keeps the first violation, so that the run can be shrunk.
    fn violated(&mut self, promise: &'static str, what: String) {
        self.violation.get_or_insert(Violation { promise, what });
    }
}

impl World {
    pub fn new() -> Self {
        Self::empty(Model::default())
    }

    /// The ring's state, or `None` before the ring is created.
    pub fn ring_state(&self) -> Option<&RingState> {
        self.state.rings.get(&self.ring)
    }

    pub fn is_cache(&self) -> bool {
        self.ring_state()
            .is_some_and(|ring| !ring.config.kind.is_durable())
    }

    pub fn failure(&mut self, failure: Failure) {
        let step = self
            .ring_state()
            .and_then(|ring| ring.transition.as_ref())
            .map(|transition| transition.step);
        self.coverage.failure(failure, step);
    }

    /// Renumbers every node's slots as soon as a doubling of the slot count commits. No node serves the
    /// old numbers by then.
    fn converted(&mut self) {
        let bits = |state: &State| {
            let ring = state.rings.get(&self.ring);
            ring.map_or(0, |ring| ring.slots.bits())
        };
        let (before, after) = (bits(&self.twin), bits(&self.state));
        if before == 0 || before == after {
            return;
        }
        self.nodes.values_mut().for_each(Node::split);
        let acknowledged = std::mem::take(&mut self.acknowledged).into_iter();
        self.acknowledged = acknowledged
            .flat_map(|(slot, at)| halves(slot).map(|half| (half, at)))
            .collect();
    }

    /// Stops a node when an operator confirms that it is stopped, so that the confirmation is true.
    fn stopped(&mut self, command: &Command) {
        let Command::Ring {
            command: RingCommand::Change { change, .. },
            ..
        } = command
        else {
            return;
        };
        if let Some((node, removal)) = change.forced_removal()
            && removal.stopped.is_some()
            && let Some(node) = self.nodes.get_mut(node)
        {
            node.forget();
        }
        // To give up a slot, the operator confirms that none of its replicas has returned meanwhile.
        let ring = &self.state.rings[&self.ring];
        if ring
            .forced_removals()
            .any(|(_, removal)| !removal.empty.is_empty())
        {
            for (id, _) in ring
                .forced_removals()
                .filter(|(_, removal)| removal.stopped.is_some())
            {
                let node = self.nodes.get_mut(id);
                if let Some(node) = node.filter(|node| node.outage.resumed.is_some()) {
                    node.forget();
                }
            }
        }
    }

    /// Replaces the servers with new ones that have just recovered the ring. No old message reaches them.
    pub fn replace_servers(&mut self, mut state: State) {
        publish(&mut state, &self.ring);
        self.suite.memory.rewind(&state.rings[&self.ring]);
        self.twin = state.clone();
        self.state = state;
        self.shown = None;
        self.mail.clear();
        self.parked.clear();
        self.answered_requests.clear();
        self.new_leader(true);
        self.deposed = None;
    }

    /// Gives each initial member empty live replicas of its slots.
    fn founded(&mut self, command: &Command, outcome: &Outcome) {
        let Command::Ring {
            ring: name,
            command: RingCommand::Found { founders, .. },
        } = command
        else {
            return;
        };
        if *name != self.ring || !matches!(outcome, Outcome::Applied(_)) {
            return;
        }
        let ring = &self.state.rings[name];
        for founder in founders {
            let (Some(node), Some(member)) = (
                self.nodes.get_mut(&founder.node),
                ring.members.get(&founder.node),
            ) else {
                continue;
            };
            let held = ring
                .slots
                .slots()
                .filter(|slot| ring.slots.list(*slot).contains(&member.handle));
            let start = |slot: Slot| Position::new(ring.reigns[slot.index()], 0);
            node.live = held.map(|slot| (slot, start(slot))).collect();
        }
    }

    /// Applies a command under a new request ID, and keeps it for later retries.
    pub fn request(&mut self, command: RingCommand) -> Outcome {
        let command = self.on_ring(command);
        let id = RequestId(self.fresh_id());
        let outcome = self.apply(Some(id), command.clone());
        if self.answered_requests.len() == MAX_ANSWERED {
            self.answered_requests.remove(0);
        }
        self.answered_requests.push(Answered {
            id,
            command,
            outcome: outcome.clone(),
        });
        outcome
    }

    /// The command that the deposed leader would propose now.
    pub fn deposed_proposal(&mut self) -> Option<RingCommand> {
        let reports = self.suite.deposed.as_mut()?;
        next_step(&self.state, &self.ring, reports, self.now_ms)
    }

    /// Starts a new leader without reports. If `is_linked`, every running node connects to it at once.
    pub fn new_leader(&mut self, is_linked: bool) {
        self.deposed = Some(std::mem::take(&mut self.reports));
        self.suite.traffic.note_election(self.now_ms);
        self.nodes.values_mut().for_each(|node| node.linked = false);
        if is_linked {
            let ids: Vec<NodeId> = self.nodes.keys().cloned().collect();
            ids.iter().for_each(|id| {
                self.link(id);
            });
        }
    }

    /// Starts a node's agent with an empty directory.
    pub fn start_agent(&mut self, mut registration: Registration) {
        registration.birth = Birth(self.fresh_id());
        let id = registration.node.clone();
        self.nodes.insert(id.clone(), Node::new(registration));
        self.link(&id);
    }

    /// Counts a rejection for coverage, and returns false.
    pub fn refuse(&mut self, rejection: &Rejection) -> bool {
        self.coverage.rejection(rejection);
        false
    }

    /// Opens a running node's control stream to the current leader.
    pub fn link(&mut self, id: &NodeId) -> bool {
        for _ in 0..4 {
            let (Some(ring), Some(node)) = (self.ring_state(), self.nodes.get(id)) else {
                return false;
            };
            if !node.runs {
                return false;
            }
            match handshake(ring, &node.hello()) {
                HandshakeAction::Refuse(rejection) => {
                    self.nodes.get_mut(id).unwrap().outage.forbid();
                    return self.refuse(&rejection);
                }
                HandshakeAction::Propose(command) => {
                    if let Outcome::Rejected(_) = self.request(command) {
                        return false;
                    }
                }
                HandshakeAction::Welcome { discard: true, .. } => {
                    let birth = Birth(self.fresh_id());
                    self.nodes.get_mut(id).unwrap().reset_directory(birth);
                }
                HandshakeAction::Welcome { incarnation, .. } => {
                    let rebuilt = ring
                        .registered(id)
                        .is_some_and(|registration| registration.rebuilding);
                    let node = self.nodes.get_mut(id).unwrap();
                    if rebuilt && node.incarnation.is_zero() {
                        node.refills = None;
                    }
                    node.incarnation = incarnation;
                    node.linked = true;
                    node.renewed_ms = self.now_ms;
                    let (empty, adopted) = (node.is_empty(), node.adopted);
                    let report = node.report.clone();
                    self.reports
                        .hello(id.clone(), incarnation, empty, adopted, self.now_ms);
                    self.reports.take(id, report, self.now_ms);
                    return true;
                }
            }
        }
        self.fail(
            "GREETING-ENDS",
            format!("the greeting of {id} does not end"),
        );
        false
    }

    /// The newest snapshot, as clients and nodes see it.
    pub fn newest(&mut self) -> Option<Arc<Lookup>> {
        let ring = self.state.rings.get(&self.ring)?;
        if self.shown.as_ref().map(|shown| shown.lookup.epoch()) != Some(ring.epoch) {
            let snapshot = Arc::new(self.state.snapshot(&self.ring)?);
            self.shown = Some(EpochView {
                lookup: Arc::new(Lookup::compile(snapshot).expect("what is published has sense")),
                reigns: ring.reigns.as_slice().into(),
                last_changes: ring.last_changes.as_slice().into(),
                state: (self.backup.is_some() || self.keeps_views).then(|| Arc::new(ring.clone())),
            });
        }
        Some(self.shown.as_ref()?.lookup.clone())
    }

    /// A connected node adopts the newest epoch and follows its directive. Returns the report it would
    /// send.
    pub fn node_acts(&mut self, id: &NodeId) -> Option<InFlightReport> {
        self.newest()?;
        let ring = self.state.rings.get(&self.ring)?;
        if ring.is_force_removed(id) {
            // The leader disconnects a node that is being removed by force.
            self.reports.unlink(id);
            let node = self.nodes.get_mut(id)?;
            if std::mem::take(&mut node.linked) {
                node.outage.forbid();
            }
            return None;
        }
        if !self
            .nodes
            .get(id)
            .is_some_and(|node| node.runs && node.linked)
        {
            return None;
        }
        let directive = directive(&self.state, ring, &mut self.reports, id);
        let heads = heads(ring, &self.nodes, self.nodes.get(id)?);
        let tails = directive
            .batches
            .iter()
            .filter_map(|order| Some((order.batch.id, tails(ring, &self.nodes, order)?)))
            .collect();
        let shown = self.suite.shown.as_ref()?;
        let retained = ring.retained_by(id);
        let facts = Told {
            retained: &retained,
            snapshot: shown.lookup.snapshot(),
            reigns: &ring.reigns,
            begun_empty: &ring.begun_empty,
            is_cache: !ring.config.kind.is_durable(),
        };
        let node = self.nodes.get_mut(id)?;
        node.renewed_ms = self.now_ms;
        let directive = node.outage.receive(id, shown, ring, directive);
        if !node.outage.vouches.is_empty() {
            self.suite.coverage.outage("held back");
        }
        let Some(directive) = directive else {
            node.persisted.clone_from(&shown.state);
            return Some(InFlightReport {
                node: id.clone(),
                incarnation: node.incarnation,
                report: node.report.clone(),
            });
        };
        let deleted = node.act((ring, shown, facts), &directive, &heads, &tails);
        if self.suite.mutant != Some(Mutant::NoSeal) {
            node.seal_for_switch(facts);
        }
        let lost = invariants::last_copy::after_deletion(ring, &self.nodes, id, &deleted);
        if let Err(what) = lost
            && ring.config.kind.is_durable()
        {
            self.fail("LAST-COPY", what);
        }
        let progress = self.streams(id);
        let node = self.nodes.get_mut(id)?;
        node.report.repartition = progress;
        Some(InFlightReport {
            node: id.clone(),
            incarnation: node.incarnation,
            report: node.report.clone(),
        })
    }

    /// Delivers a report to the current leader, if the leader still knows the same incarnation of the
    /// node.
    pub fn deliver(&mut self, letter: InFlightReport) {
        let known = self.reports.node(&letter.node);
        if known.is_some_and(|known| known.incarnation == letter.incarnation) {
            self.reports.take(&letter.node, letter.report, self.now_ms);
            if let Some(ring) = self.state.rings.get(&self.ring) {
                self.suite
                    .traffic
                    .deliver(&mut self.reports, ring, &letter.node, self.now_ms);
            }
        }
    }

    pub fn acts_and_reports(&mut self, id: &NodeId) {
        if let Some(letter) = self.node_acts(id) {
            self.deliver(letter);
        }
    }

    pub fn all_nodes_act(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().cloned().collect();
        ids.iter().for_each(|id| self.acts_and_reports(id));
    }
}

/// What `asker` can learn from each slot's owner. `None` if the owner is not running.
fn heads(ring: &RingState, nodes: &BTreeMap<NodeId, Node>, asker: &Node) -> Vec<Option<Head>> {
    let running = ring.transition.as_ref();
    let own = ring.members.get(asker.id()).map(|member| member.handle);
    let owner_of = |handle: Handle| {
        let member = ring.by_handle(handle)?;
        let node = nodes.get(&member.node_id)?;
        (node.runs && node.incarnation == member.incarnation).then_some(node)
    };
    let head = |slot: Slot| {
        let sets = ring.sets(slot);
        let owner = owner_of(sets.owner()?)?;
        let gains = sets.step.is_some_and(|step| step != Step::Switched)
            && sets.gainers().any(|gainer| Some(gainer) == own);
        let session = running.filter(|_| gains).map(TransitionState::session);
        let view = &owner.view;
        let asked = SourceStamp {
            generation: ring.generation,
            epoch: ring.epoch,
            reign: ring.reigns[slot.index()],
            session,
            node: asker.id().clone(),
            incarnation: asker.incarnation,
            copies: gains,
        };
        let is_new = view.await_epoch(asked.generation, asked.epoch).is_ok();
        let fed = own.is_some_and(|own| view.sets(slot).write_set().contains(&own));
        let sent = ReplicaStamp {
            generation: view.generation(),
            epoch: view.epoch(),
            reign: view.reign(slot),
            session: view.session().filter(|_| gains),
        };
        let (at, cut) = owner.head(slot)?;
        Some(Head {
            at,
            cut,
            answers: is_new
                && view.judge_source(slot, &asked).is_ok()
                && !owner.old.contains(&slot)
                && owner.outage.takes_part(slot),
            sent: fed.then_some(sent),
        })
    };
    ring.slots.slots().map(head).collect()
}

/// The tails that a failover's successor reads, once all the nodes in its directive are reachable.
fn tails(ring: &RingState, nodes: &BTreeMap<NodeId, Node>, order: &BatchOrder) -> Option<Tails> {
    let batch = &order.batch;
    let from = order.tails.clone()?;
    let mut positions = vec![Position::default(); batch.slots.len()];
    for id in &from {
        let member = ring.members.get(id)?;
        let node = nodes.get(id).filter(|node| node.runs)?;
        let refuses = node.fenced.contains(&batch.id);
        if node.incarnation != member.incarnation || !refuses {
            return None;
        }
        for (slot, highest) in batch.slots.iter().zip(&mut positions) {
            *highest = (*highest).max(node.live.get(slot).copied().unwrap_or_default());
        }
    }
    Some((from, positions))
}
