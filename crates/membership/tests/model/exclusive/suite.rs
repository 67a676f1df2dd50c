//! The nodes and the clients, and one round of their ordinary work.

use std::{collections::BTreeMap, rc::Rc};

use annulus_membership::{
    Command, Effect, Entry, HandOver, HandshakeAction, Hello, Outcome, Rejection, Reports,
    RingCommand, RingConfig, RingState, State, WarmUp, bootstrap_command, directive, founders,
    handshake,
};
use annulus_ring::{FeatureLevel, NodeId, Replication, RingKind, Slot, Step, Strategy};

use super::{
    balance,
    invariants::{self, History},
    node::{Node, Stream, ToAgent},
    service::{Call, Clock, Hook, Service},
    sidecar::WINDOW_MS,
};
use crate::{
    balance::{rules, traffic::Traffic},
    variants,
    world::{self, Suite},
};

pub type World = world::World<Exclusive>;

pub struct Exclusive {
    pub rng: fastrand::Rng,
    /// The state at the bootstrap.
    pub backup: State,
    pub traffic: Traffic,
    /// The average number of rounds between faults.
    pub calm: u32,
    /// Whether faults and delays have stopped.
    pub is_healed: bool,
    pub history: History,
    /// How often each kind of event happened.
    pub seen: BTreeMap<String, u64>,
    /// The ring as of its last epoch.
    pub published: Option<Rc<RingState>>,
    last_id: u64,
    trace: Vec<String>,
}

impl Drop for Exclusive {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}\nfailed: {}", self.trace.join("\n"), self.trace[0]);
        }
    }
}

impl Suite for Exclusive {
    type Nodes = Vec<Node>;

    fn after_entry(world: &mut World, entry: &Entry, effect: &Effect) {
        let before = world.published.clone();
        if effect.published.is_some() {
            world.published = Some(Rc::new(world.ring().clone()));
        }
        let Command::Ring { ring, command } = &entry.command else {
            return;
        };
        let outcome = &effect.outcome;
        let is_applied = matches!(outcome, Outcome::Applied(_));
        let known = world.twin.rings.get(ring);
        if let Some(broken) = known.and_then(|known| rules::broken_by(&world.twin, known, command))
        {
            assert_eq!(
                is_applied,
                broken.is_empty(),
                "BALANCE: {command:?} breaks {broken:?}, and gave {outcome:?}"
            );
        }
        if !is_applied {
            return;
        }
        world.note(&variants::name(command), command);
        if let Some(before) = before.filter(|ring| ring.founded) {
            world.count_kinds(&before, command);
            invariants::after_entry(world, &before, command);
            balance::after_entry(world, &before, command);
        }
    }

    fn check_proposal(world: &mut World, command: Option<&RingCommand>) {
        balance::check_proposal(world, command);
        if let Some(RingCommand::Change { .. } | RingCommand::Requested { .. }) = command {
            world.count("automatic removal");
        }
    }
}

impl World {
    /// A bootstrapped ring with three members and two spare nodes.
    pub fn new(seed: u64, episode: u64) -> Self {
        let suite = Exclusive {
            rng: fastrand::Rng::with_seed(seed.rotate_left(32) ^ episode),
            backup: State::new(),
            traffic: Traffic::default(),
            calm: [6, 15, 40][(episode % 3) as usize],
            is_healed: false,
            history: History::default(),
            seen: BTreeMap::new(),
            published: None,
            last_id: 100,
            trace: vec![format!(
                "ANNULUS_MODEL_SEED={seed} ANNULUS_MODEL_EPISODE={episode}"
            )],
        };
        let level = if episode % 4 == 3 {
            FeatureLevel(3)
        } else {
            FeatureLevel::NEWEST
        };
        let mut world = Self::cluster(suite, level);
        let config = RingConfig {
            exclusive: true,
            kind: RingKind::Cache,
            slot_bits: 4,
            replication: Replication { rf: 1, w: 1, r: 1 },
            safety_window_ms: Some(WINDOW_MS),
            warm_up: WarmUp::Time { time_ms: 2_000 },
            soak_ms: 2_000,
            grace_ms: 0,
            strategy: if world.one_in(4) {
                Strategy::Rendezvous
            } else {
                Strategy::Slots
            },
            ..RingConfig::default()
        };
        world
            .propose(RingCommand::Create {
                config,
                accept: true,
            })
            .unwrap();
        for number in 0..5 {
            let node = Node::new(number, world.new_clock(), world.new_service());
            world.nodes.push(node);
            world.connect(number as usize);
        }
        let first: Vec<_> = world.nodes[..3].iter().map(Node::id).collect();
        let first = founders(&world.state, &world.ring, &first, &world.reports, 0).unwrap();
        world
            .propose(bootstrap_command(world.ring(), first, true).unwrap())
            .unwrap();
        if world.one_in(2) {
            world
                .propose(RingCommand::AutoRemove {
                    after_ms: Some(1_000),
                })
                .unwrap();
        }
        world.backup = world.state.clone();
        world
    }

    pub fn ring(&self) -> &RingState {
        &self.state.rings[&self.ring]
    }

    pub fn index(&self, id: &NodeId) -> usize {
        self.nodes
            .iter()
            .position(|node| node.registration.node == *id)
            .unwrap()
    }

    pub fn one_in(&mut self, count: u32) -> bool {
        self.rng.u32(..count) == 0
    }

    /// Whether an action that is ready happens in this round.
    fn is_prompt(&mut self) -> bool {
        self.is_healed || !self.one_in(6)
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Two such clocks differ by less than the 10% that leases allow for.
    fn new_clock(&mut self) -> Clock {
        Clock(self.rng.u64(96..=104))
    }

    pub fn new_service(&mut self) -> Service {
        Service::new(self.new_id(), self.new_clock())
    }

    pub fn count(&mut self, row: &str) {
        *self.seen.entry(row.to_owned()).or_default() += 1;
    }

    pub fn note(&mut self, row: &str, detail: &dyn std::fmt::Debug) {
        self.count(row);
        self.suite
            .trace
            .push(format!("{} {row}: {detail:?}", self.now_ms));
    }

    fn count_kinds(&mut self, before: &RingState, command: &RingCommand) {
        let running = before.transition.as_ref();
        let rolls_back = running.is_some_and(|transition| transition.step == Step::FlippingBack);
        let rows = match command {
            RingCommand::HandOvers(steps) => steps
                .iter()
                .map(|step| match step {
                    HandOver::Begin { .. } => ("Begin", true),
                    HandOver::Commit { .. } => ("Commit", true),
                    _ => ("batch abort", true),
                })
                .collect::<Vec<_>>(),
            RingCommand::Advance { from_step, .. } => {
                vec![("finished rollback", *from_step == Step::FlippingBack)]
            }
            RingCommand::Requeue { .. } => {
                vec![("stop after a switch", invariants::has_switched(before))]
            }
            RingCommand::Abort { change } => {
                let removal = self.ring().changes[change].change.forced_removal();
                vec![("aborted removal", removal.is_some())]
            }
            RingCommand::Reassign { change, .. } => {
                let dead = self.ring().changes[change].change.vacates();
                let roles = running.zip(dead);
                vec![
                    ("reassignment in a transition", running.is_some()),
                    (
                        "reassignment after a switch",
                        invariants::has_switched(before),
                    ),
                    ("reassignment in a rollback", rolls_back),
                    (
                        "reassignment of a joiner",
                        roles.is_some_and(|(transition, dead)| transition.joining.contains(dead)),
                    ),
                    (
                        "reassignment of a drainer",
                        roles.is_some_and(|(transition, dead)| transition.draining.contains(dead)),
                    ),
                    (
                        "reassignment beside another removal",
                        self.ring().forced_removals().next().is_some(),
                    ),
                ]
            }
            _ => Vec::new(),
        };
        for (row, _) in rows.into_iter().filter(|(_, applies)| *applies) {
            self.count(row);
        }
    }

    pub fn change_leader(&mut self) {
        self.reports = Reports::default();
        self.suite.traffic.note_election(self.now_ms);
        let streams = self
            .nodes
            .iter_mut()
            .filter_map(|node| node.stream.as_mut());
        streams.for_each(|stream| stream.is_closed = true);
    }

    /// Performs one step of a node's handshake, or two if it must register first.
    fn connect(&mut self, at: usize) {
        let (now_ms, id) = (self.now_ms, self.nodes[at].id());
        let hello = Hello {
            registration: self.nodes[at].registration.clone(),
            incarnation: self.nodes[at].sidecar.disk.incarnation,
            empty: true,
        };
        match handshake(self.ring(), &hello) {
            HandshakeAction::Propose(command) => {
                if self.propose(command).is_ok() {
                    self.connect(at);
                }
            }
            HandshakeAction::Refuse(Rejection::TakenForDead { .. }) => {
                let is_healthy = now_ms >= self.nodes[at].faults.service_ms;
                match self.ring().automatic_removal(&id).filter(|_| is_healthy) {
                    Some(change) => match self.propose(RingCommand::Abort { change }) {
                        Ok(_) => self.count("spared node"),
                        // As with the server, the handshake is refused and repeated.
                        Err(rejection) => assert_eq!(rejection, Rejection::FlipsBack),
                    },
                    None => self.nodes[at].restart_sidecar(now_ms),
                }
            }
            HandshakeAction::Refuse(_) | HandshakeAction::Welcome { discard: true, .. } => {
                assert!(
                    !self.ring().members.contains_key(&id),
                    "member {id} was refused"
                );
                self.note("new directory", &id);
                let birth = self.new_id();
                self.nodes[at].wipe(birth, now_ms);
            }
            HandshakeAction::Welcome { incarnation, .. } => {
                let node = &mut self.nodes[at];
                node.sidecar.disk.incarnation = incarnation;
                node.sidecar.renew(node.clock.at(now_ms));
                node.stream = Some(Stream::default());
                self.reports
                    .hello(id, incarnation, true, node.sidecar.adopted(), now_ms);
            }
        }
    }

    /// The leader takes a node's heartbeats, and responds.
    fn serve_stream(&mut self, at: usize) {
        let (ring, node) = (&self.state.rings[&self.ring], &mut self.nodes[at]);
        let id = &node.registration.node;
        let Some(stream) = node.stream.as_mut().filter(|stream| !stream.is_closed) else {
            return;
        };
        if stream.to_leader.is_empty() {
            return;
        }
        // A removed incarnation must get no lease, although its removal is no longer pending.
        let incarnation = ring
            .registered(id)
            .map(|registration| registration.incarnation);
        if ring.is_force_removed(id) || incarnation != Some(node.sidecar.disk.incarnation) {
            stream.is_closed = true;
            self.reports.unlink(id);
            return;
        }
        for heartbeat in stream.to_leader.drain(..) {
            self.reports.set_problem(id, heartbeat.problem, self.now_ms);
            self.reports.take(id, heartbeat.report, self.now_ms);
            stream.to_agent.push_back(ToAgent::Ack(heartbeat.sent_ms));
        }
        self.suite
            .traffic
            .deliver(&mut self.reports, ring, id, self.now_ms);
        stream
            .to_agent
            .extend(self.suite.published.clone().map(ToAgent::View));
        let orders = directive(&self.state, ring, &mut self.reports, id);
        stream.to_agent.push_back(ToAgent::Directive(orders));
    }

    fn control_stream_acts(&mut self, at: usize) {
        if self.nodes[at].stream.is_none() {
            self.connect(at);
        }
        self.nodes[at].send_heartbeat(self.now_ms);
        if self.is_prompt() {
            self.serve_stream(at);
        }
        if self.is_prompt() {
            while (self.is_healed || !self.one_in(12)) && self.nodes[at].receive() {}
        }
    }

    /// A request outlasts the release, so the service can still acknowledge in the `busy` slot.
    fn release_all_but(&mut self, at: usize, call: &Call, slots: &[Slot], busy: Slot) {
        let idle = slots.iter().copied().filter(|slot| *slot != busy);
        let partial = Call {
            hook: Hook::Release(idle.collect()),
            ..call.clone()
        };
        let grace_ms = [0, 3_000][self.rng.usize(..2)];
        let node = &mut self.nodes[at];
        match node.service.run(&partial, None) {
            Some(_) => node.sidecar.busy(call.id, busy, grace_ms),
            None => node.replies.push((call.id, None)),
        }
        self.count("busy slot");
    }

    /// The service runs some of the calls and leases that are in flight, in any order.
    fn service_acts(&mut self, at: usize) {
        for call in std::mem::take(&mut self.nodes[at].calls) {
            let is_late = !self.nodes[at].sidecar.awaits(call.id);
            if !self.is_prompt() || (is_late && !self.is_healed && !self.one_in(8)) {
                self.nodes[at].calls.push(call);
                continue;
            }
            let mut exported = None;
            if let Hook::Import {
                source,
                slots,
                cursor,
            } = &call.hook
            {
                let source = &self.nodes[self.index(source)];
                if self.now_ms >= source.faults.service_ms {
                    exported = source.service.export(slots, cursor.as_deref());
                }
            }
            if let Hook::Release(slots) = &call.hook
                && !self.is_healed
                && self.one_in(8)
            {
                let slot = slots[self.rng.usize(..slots.len())];
                self.release_all_but(at, &call, slots, slot);
                continue;
            }
            let reply = self.nodes[at].service.run(&call, exported);
            self.nodes[at].replies.push((call.id, reply));
            if is_late && reply.is_none() {
                self.count("late call refused");
            }
            invariants::one_service_per_slot(self);
        }
        for grant in std::mem::take(&mut self.nodes[at].grants) {
            match self.is_prompt() {
                true => self.nodes[at].service.grant(&grant),
                false => self.nodes[at].grants.push(grant),
            }
        }
    }

    fn node_acts(&mut self, at: usize) {
        let (now_ms, faults) = (self.now_ms, &self.nodes[at].faults);
        let (sidecar_runs, service_runs) =
            (now_ms >= faults.sidecar_ms, now_ms >= faults.service_ms);
        if sidecar_runs && now_ms >= faults.partition_ms {
            self.control_stream_acts(at);
        }
        let own_ms = self.nodes[at].clock.at(now_ms);
        if sidecar_runs {
            let node = &mut self.nodes[at];
            node.grants.extend(node.sidecar.grant(own_ms));
            if service_runs {
                node.sidecar
                    .asked_by(&node.service, node.service.clock.at(now_ms));
            }
        }
        for _ in 0..2 {
            if sidecar_runs && self.is_prompt() {
                let id = self.new_id();
                let node = &mut self.nodes[at];
                for (call, reply) in node.replies.drain(..) {
                    node.sidecar.replied(call, reply);
                }
                node.calls.extend(node.sidecar.next_call(id, own_ms));
            }
            if service_runs {
                self.service_acts(at);
            }
        }
        invariants::one_service_per_slot(self);
        if service_runs {
            for (slot, term) in self.nodes[at].service.serving(now_ms).collect::<Vec<_>>() {
                if self.is_healed || self.one_in(4) {
                    invariants::increment(self, at, slot, term);
                }
            }
        }
    }

    pub fn round(&mut self) {
        // Time passes slowly while slots are sealed, or every batch would time out.
        self.now_ms += if self.ring().batches.is_empty() {
            500
        } else {
            100
        };
        let first = self.suite.rng.usize(..self.nodes.len());
        for turn in 0..self.nodes.len() {
            self.node_acts((first + turn) % self.nodes.len());
        }
        self.leader_acts();
    }
}
