//! Changes the ring, and aims aborts and faults at the steps of each move.

use std::time::Duration;

use annulus_proto::v1::{self, ChangeState};
use annulus_ring::{NodeId, Step, Weight, Zone};
use annulus_sidecar::AgentConfig;

use super::{
    INITIAL_MEMBERS, Mode, SLOTS, STEPS, Shared, State, client, operator, service, sidecar,
    wire::service_host,
};
use crate::{
    admin::AdminRequest,
    faults::Fault,
    net,
    run::{step, until},
    world::World,
};

const CHANGES: usize = 3;
/// For a start, an admin request, or a request to every slot.
pub(super) const RESPOND_WITHIN: Duration = Duration::from_secs(30);
/// A change may wait for a node's hold-down, which is 120 s after its third failure.
pub(super) const SETTLE_WITHIN: Duration = Duration::from_secs(180);
/// How long into a long fault its node is down.
const DOWN_WITHIN: Duration = Duration::from_secs(7);
/// How long a long fault lasts after that. It exceeds the wait for the safety window.
const REASSIGN_WITHIN: Duration = Duration::from_secs(9);

pub(super) struct Driver<'a> {
    pub world: World<'a>,
    pub shared: Shared,
    pub mode: Mode,
    pub random: fastrand::Rng,
    pub nodes: Vec<String>,
}

pub(super) fn is_at_rest(state: &State) -> bool {
    let is_over = |change: &v1::ChangeStatus| {
        matches!(
            change.state(),
            ChangeState::Done | ChangeState::Aborted | ChangeState::Refused
        )
    };
    let status = state.status.as_ref();
    status.is_some_and(|status| status.transition.is_none() && status.changes.iter().all(is_over))
}

/// One fault for each link between `host` and its `peers`.
fn on_links(host: &str, fault: fn(String, String) -> Fault, peers: Vec<String>) -> Vec<Fault> {
    let others = peers.into_iter().filter(|peer| peer != host);
    others.map(|peer| fault(host.to_owned(), peer)).collect()
}

impl Driver<'_> {
    /// With `balancing`, which is the generator for its choices, the load balancer runs too.
    pub(super) fn play(&mut self, mut balancing: Option<fastrand::Rng>) -> Result<(), String> {
        self.start();
        self.settle()?;
        let mut backup = match self.mode {
            Mode::Faults => Some(self.save_backup()?),
            _ => None,
        };
        let mut may_remove = matches!(self.mode, Mode::ForcedRemoval | Mode::AutoRemoval);
        for round in 0..CHANGES {
            match &mut balancing {
                Some(random) if round == 0 => {
                    may_remove &= !self.play_round(random, may_remove)?;
                    continue;
                }
                Some(random) => self.vary_balancer(random)?,
                None => {}
            }
            let Some(change) = self.begin_change()? else {
                continue;
            };
            let removes = round == 1 && may_remove;
            let mut steps = &STEPS[..];
            if !removes && self.random.u8(..3) == 0 {
                let at = self.random.usize(..STEPS.len());
                if self.reach(STEPS[at])? && self.ask(AdminRequest::Abort(change))?.is_some() {
                    self.drew("abort");
                }
                // A rollback has only these steps.
                steps = &STEPS[1..4];
            }
            let at = self.random.usize(..steps.len());
            let is_reached = self.reach(steps[at])?;
            if let Some(backup) = backup.take_if(|_| round + 1 == CHANGES) {
                self.restore(backup)?;
            } else if is_reached {
                self.drew(steps[at]);
                self.inject(removes)?;
            }
            self.settle()?;
        }
        if !self
            .shared
            .with(|state| state.checker.reassigned.is_empty())
        {
            self.drew(match self.mode {
                Mode::AutoRemoval => "automatic removal",
                _ => "forced removal",
            });
        }
        self.note_moves();
        if matches!(self.mode, Mode::Faults | Mode::ForcedRemoval) {
            self.stop_and_return(self.mode == Mode::ForcedRemoval)?;
        }
        self.stop_clients()
    }

    pub(super) fn stop_clients(&mut self) -> Result<(), String> {
        self.shared.with(|state| state.is_ending = true);
        self.wait(RESPOND_WITHIN, "the last requests", |_, state| {
            state.in_flight == 0
        })
    }

    pub(super) fn start(&mut self) {
        for _ in 0..3 {
            self.world.add_server();
        }
        for _ in 0..INITIAL_MEMBERS {
            self.add_node();
        }
        let (config, ring) = (self.world.admin_config(), self.world.ring.clone());
        let (mode, shared) = (self.mode, self.shared.clone());
        self.world.sim.host("operator", move || {
            operator::run(config.clone(), ring.clone(), mode, shared.clone())
        });
        for (id, lag_ms, sends_epoch) in [(1, 300, true), (2, 2_000, false)] {
            let (plan, shared) = (self.world.client(id), self.shared.clone());
            let lag = Duration::from_millis(lag_ms);
            self.world.sim.host(plan.host(), move || {
                client::run(plan.clone(), lag, sends_epoch, shared.clone())
            });
        }
    }

    fn add_node(&mut self) -> String {
        let number = self.nodes.len() + 1;
        let node = format!("n{number}");
        let mut config = AgentConfig::new(
            self.world.dir().join(&node),
            self.world.ring.clone(),
            NodeId::new(&node).expect("a valid name"),
            net::endpoint(&node),
            Zone::new(format!("z{}", number % 3)).expect("a valid name"),
            Weight::new(100).expect("a valid weight"),
            self.world.control(),
        );
        config.dial = net::client_dial();
        // Adaptive copy throttling reads the real clock, which would make runs nondeterministic.
        config.copy_limits.eases = false;
        let (name, shared) = (node.clone(), self.shared.clone());
        self.world.sim.host(service_host(&node), move || {
            service::run(name.clone(), shared.clone())
        });
        let shared = self.shared.clone();
        self.world.sim.host(node.as_str(), move || {
            sidecar::run(config.clone(), shared.clone())
        });
        self.nodes.push(node.clone());
        node
    }

    /// Gives a node that has left the ring a new identity beside its old service, as `--join` does.
    fn start_over(&mut self) -> Option<String> {
        let status = self.shared.with(|state| state.status.clone())?;
        let has_left = |node: &&String| status.nodes.iter().all(|one| one.node_id != **node);
        let node = self.nodes.iter().find(has_left)?.clone();
        self.drew("rejoin");
        self.world.say(&format!("{node} starts over"));
        self.world.crash(&node);
        std::fs::remove_dir_all(self.world.dir().join(&node)).expect("the sidecar's directory");
        self.world.bounce(&node);
        Some(node)
    }

    pub(super) fn drew(&self, name: &'static str) {
        self.shared.with(|state| state.drawn.insert(name));
    }

    /// Runs until the condition holds. A violation ends the run at once, so that its log ends with the cause.
    pub(super) fn wait(
        &mut self,
        limit: Duration,
        what: &str,
        holds: impl Fn(&World<'_>, &State) -> bool,
    ) -> Result<(), String> {
        let shared = &self.shared;
        until(&mut self.world, limit, what, |world| {
            shared.with(|state| state.checker.violation.is_some() || holds(world, state))
        })?;
        let violation = shared.with(|state| state.checker.violation.clone());
        violation.map_or(Ok(()), Err)
    }

    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end = self.world.sim.elapsed() + time;
        self.wait(2 * time, "time to pass", |world, _| {
            world.sim.elapsed() >= end
        })
    }

    /// Returns the ID of the change, unless the request was rejected.
    pub(super) fn ask(&mut self, request: AdminRequest) -> Result<Option<u64>, String> {
        self.shared.with(|state| state.order = Some(request));
        self.wait(RESPOND_WITHIN, "an admin request", |_, state| {
            state.order.is_none()
        })?;
        Ok(self.shared.with(|state| state.accepted))
    }

    /// Waits until every change has ended and every slot has acknowledged a request.
    pub(super) fn settle(&mut self) -> Result<(), String> {
        self.shared.with(|state| state.status = None);
        self.wait(SETTLE_WITHIN, "every change to end", |_, state| {
            is_at_rest(state)
        })?;
        self.shared.with(|state| state.checker.served.clear());
        self.wait(RESPOND_WITHIN, "every slot to serve", |_, state| {
            state.checker.served.len() == SLOTS && state.status.is_some()
        })
    }

    pub(super) fn members(&self) -> Vec<String> {
        self.shared.with(|state| {
            let nodes = state.status.iter().flat_map(|status| &status.nodes);
            let members = nodes.filter(|node| node.member);
            members.map(|node| node.node_id.clone()).collect()
        })
    }

    pub(super) fn begin_change(&mut self) -> Result<Option<u64>, String> {
        let members = self.members();
        let (name, request) = if members.len() > 2 && self.random.bool() {
            let node = members[self.random.usize(..members.len())].clone();
            ("drain", AdminRequest::Drain(node))
        } else {
            let node = self.start_over().unwrap_or_else(|| self.add_node());
            self.wait(RESPOND_WITHIN, "a new node to register", |_, state| {
                let mut nodes = state.status.iter().flat_map(|status| &status.nodes);
                nodes.any(|one| {
                    one.node_id == node && one.linked == Some(true) && one.problem.is_none()
                })
            })?;
            ("join", AdminRequest::Join(node))
        };
        let change = self.ask(request)?;
        if change.is_some() {
            self.drew(name);
        }
        Ok(change)
    }

    /// Runs until shortly after the step next begins. Returns false if the change ends first.
    pub(super) fn reach(&mut self, name: &'static str) -> Result<bool, String> {
        self.shared.with(|state| state.hooks.clear());
        let has_begun = |world: &World<'_>, state: &State| match name {
            "soak" => matches!(world.progress().transition, Some((_, Step::Switched))),
            hook => state.hooks.contains(hook),
        };
        self.wait(SETTLE_WITHIN, name, |world, state| {
            has_begun(world, state) || is_at_rest(state)
        })?;
        let is_reached = self.shared.with(|state| has_begun(&self.world, state));
        for _ in 0..self.random.u8(..10) {
            step(&mut self.world)?;
        }
        Ok(is_reached)
    }

    /// Injects one fault, and ends it. If it `removes` its node, it lasts until the slots are reassigned.
    pub(super) fn inject(&mut self, removes: bool) -> Result<(), String> {
        if self.mode == Mode::Calm || (!removes && self.random.u8(..8) == 0) {
            return self.kill_leader();
        }
        let Some(node) = self.victim() else {
            return Ok(());
        };
        let is_service = self.random.bool();
        let host = if is_service {
            service_host(&node)
        } else {
            node.clone()
        };
        let kinds = 3 + u8::from(is_service && !removes);
        match self.random.u8(..kinds) {
            0 => {
                self.announce("kill", &host);
                if is_service {
                    self.shared.with(|state| state.retire(&node));
                }
                self.world.crash(&host);
                self.prolong(&node, removes)?;
                self.world.bounce(&host);
            }
            1 => {
                self.announce("freeze", &host);
                self.shared.with(|state| state.frozen = Some(host.clone()));
                let links = on_links(&host, Fault::Held, self.hosts());
                self.with_faults(&links, &node, removes)?;
                self.shared.with(|state| state.frozen = None);
            }
            2 => {
                self.announce("partition", &host);
                let peers = match self.random.u8(..3) {
                    0 => self.hosts(),
                    // Clients still reach the service, so only its lease can stop it.
                    _ if is_service => vec![node.clone()],
                    _ => self.world.server_hosts(),
                };
                let links = on_links(&host, Fault::Partition, peers);
                self.with_faults(&links, &node, removes)?;
            }
            _ => {
                self.announce("replacement", &host);
                self.shared.with(|state| state.retire(&node));
            }
        }
        self.world.say("the fault ends");
        Ok(())
    }

    fn announce(&self, fault: &'static str, host: &str) {
        self.drew(fault);
        self.world.say(&format!("FAULT: {fault} at {host}"));
    }

    fn kill_leader(&mut self) -> Result<(), String> {
        let Some(leader) = self.world.leader() else {
            return Ok(());
        };
        self.announce("leader kill", &leader);
        let fault = Fault::Killed(leader);
        self.world.begin(&fault, &mut self.random);
        self.run_for(Duration::from_secs(3))?;
        self.world.end(&fault, &mut self.random);
        Ok(())
    }

    /// The source or the target of the running batch, or else of the last copy.
    fn victim(&mut self) -> Option<String> {
        let batch = self
            .world
            .ownership()
            .and_then(|all| all.batches.into_iter().next());
        let pair = batch.map(|batch| (batch.owner, batch.successor));
        let (source, target) =
            pair.or_else(|| self.shared.with(|state| state.last_copy.clone()))?;
        Some(if self.random.bool() { source } else { target })
    }

    fn hosts(&self) -> Vec<String> {
        let mut hosts = self.world.server_hosts();
        hosts.extend([1, 2].map(|id| self.world.client(id).host()));
        hosts.extend(
            self.nodes
                .iter()
                .flat_map(|node| [node.clone(), service_host(node)]),
        );
        hosts
    }

    fn with_faults(&mut self, faults: &[Fault], node: &str, removes: bool) -> Result<(), String> {
        for fault in faults {
            self.world.begin(fault, &mut self.random);
        }
        self.prolong(node, removes)?;
        for fault in faults {
            self.world.end(fault, &mut self.random);
        }
        Ok(())
    }

    /// Lets a fault last. Most end before the node is down, and some outlast its lease.
    fn prolong(&mut self, node: &str, removes: bool) -> Result<(), String> {
        if !removes {
            let most_ms = if self.random.u8(..4) == 0 {
                8_000
            } else {
                2_800
            };
            let time = Duration::from_millis(self.random.u64(100..most_ms));
            return self.run_for(time);
        }
        self.run_for(DOWN_WITHIN)?;
        if self.mode == Mode::ForcedRemoval {
            self.ask(AdminRequest::Remove(node.to_owned()))?;
        }
        self.run_for(REASSIGN_WITHIN)
    }
}
