//! Starts the hosts, makes admin calls, and waits for the ring.

use std::{cell::RefCell, rc::Rc, time::Duration};

use annulus_client::{AdminClient, AdminError};
use annulus_control_plane::raft::backup::Backup;
use annulus_membership::{RingState, external::Task as Step};
use annulus_mover::{Task, TaskKind};
use annulus_proto::v1;
use annulus_ring::Slot;
use bytes::Bytes;
use futures::{FutureExt as _, future::LocalBoxFuture};
use tokio::time::sleep;

use super::{SLOT_BITS, SLOTS, Shared, State, client, mover};
use crate::{admin::Admin, judge::Recorder, run::until, world::World};

pub(super) const INITIAL_MEMBERS: usize = 5;
const GRACE_MS: u64 = 5_000;
/// For any one wait. It covers a lease and the longest retry delay several times.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) type Result<T = ()> = std::result::Result<T, String>;
type Job = Box<dyn FnOnce(Admin) -> LocalBoxFuture<'static, ()>>;

pub(super) struct Driver {
    pub world: World<'static>,
    pub shared: Shared,
    pub random: fastrand::Rng,
    /// The task that the next fault hits.
    pub aim: TaskKind,
    pub backup: Option<Backup>,
    /// Each slot's owner when the ring last settled.
    pub settled_owners: Vec<String>,
    /// What the operator's host runs next.
    job: Rc<RefCell<Option<Job>>>,
}

/// Whether there is a leader, and its ring satisfies `holds`.
pub(super) fn ring_is(world: &World<'_>, holds: impl FnOnce(&RingState) -> bool) -> bool {
    world
        .leader_peek()
        .and_then(|peek| peek.read_ring(&world.ring, holds))
        == Some(true)
}

/// Whether only deletions are left.
fn is_at_rest(ring: &RingState) -> bool {
    ring.transition.is_none()
        && ring.chain.is_none()
        && !ring.external.evens_owners
        && ring.recovery.is_none()
        && ring.changes.values().all(|change| change.phase.ended())
        && ring
            .external
            .moves
            .values()
            .all(|one| one.task == Step::Delete)
}

fn is_idle(ring: &RingState) -> bool {
    is_at_rest(ring) && ring.external.moves.is_empty()
}

impl Driver {
    pub fn new(world: World<'static>, seed: u64) -> Self {
        Self {
            world,
            shared: Shared::default(),
            random: fastrand::Rng::with_seed(seed ^ 0xe87e),
            aim: TaskKind::Copy,
            backup: None,
            settled_owners: Vec::new(),
            job: Rc::default(),
        }
    }

    pub fn start(&mut self, rf: u32, has_tokens: bool, movers: u64) -> Result {
        self.world.say(&format!(
            "an external ring with rf {rf} and {movers} mover(s)"
        ));
        (0..3).for_each(|_| self.world.add_server());
        self.add_operator();
        for _ in 0..movers {
            let (admin, shared) = (self.world.admin_config(), self.shared.clone());
            self.world
                .add_program(move |plan| mover::run(plan, admin.clone(), shared.clone()));
        }
        self.bootstrap(rf, has_tokens)?;
        for latency in [2, 200].map(Duration::from_millis) {
            let shared = self.shared.clone();
            self.world
                .add_program(move |plan| client::run(plan, latency, shared.clone()));
        }
        self.settle()
    }

    fn add_operator(&mut self) {
        let (config, ring) = (self.world.admin_config(), self.world.ring.clone());
        let job = Rc::clone(&self.job);
        self.world.sim.client("operator", async move {
            let admin = Admin {
                client: AdminClient::start(config)?,
                ring,
                seen: Recorder::of(String::new()),
            };
            loop {
                match job.take() {
                    Some(job) => job(admin.clone()).await,
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        });
    }

    fn bootstrap(&mut self, rf: u32, has_tokens: bool) -> Result {
        if has_tokens {
            self.drew("tokens layout");
        }
        let servers = Vec::from_iter((1..).zip(self.world.control()));
        self.call("init", async move |admin, _| {
            admin.client.init_cluster(servers.clone()).await
        })?;
        self.call("create", async move |admin, request_id| {
            let request = v1::CreateRingRequest {
                request_id,
                ring: admin.ring.to_string(),
                external: true,
                slot_bits: SLOT_BITS,
                rf,
                grace_ms: Some(GRACE_MS),
                layout: if has_tokens { "tokens" } else { "slots" }.to_owned(),
                ..Default::default()
            };
            admin.client.create_ring(request).await
        })?;
        for _ in 0..INITIAL_MEMBERS {
            self.add_node(None)?;
        }
        self.call("bootstrap", async |admin, request_id| {
            let request = v1::FoundRingRequest {
                request_id,
                ring: admin.ring.to_string(),
                ..Default::default()
            };
            admin.client.found_ring(request).await.map(drop)
        })
    }

    /// Repeats a call on the operator's host, with one request ID, until it is answered. A refusal ends the run.
    pub fn call<T: 'static>(
        &mut self,
        what: &str,
        call: impl AsyncFn(&Admin, Bytes) -> std::result::Result<T, AdminError> + 'static,
    ) -> Result<T> {
        self.world.say(what);
        let answer = Rc::new(RefCell::new(None));
        let answered = Rc::clone(&answer);
        let job = move |admin: Admin| {
            let repeat = async move {
                let id = admin.client.request_id();
                loop {
                    match call(&admin, id.clone()).await {
                        Err(error) if error.is_retryable() => sleep(POLL_INTERVAL).await,
                        result => break *answered.borrow_mut() = Some(result),
                    }
                }
            };
            repeat.boxed_local()
        };
        self.job.replace(Some(Box::new(job)));
        self.wait(what, |_, _| answer.borrow().is_some())?;
        let result = answer.take().expect("the call was answered");
        result.map_err(|error| format!("{what}: {error}"))
    }

    pub fn drew(&self, name: &'static str) {
        self.shared.with(|state| state.drawn.insert(name));
    }

    /// Runs until the condition holds. A violation ends the run at once, so that its log ends with the cause.
    pub fn wait(&mut self, what: &str, holds: impl Fn(&World<'_>, &State) -> bool) -> Result {
        let shared = &self.shared;
        until(&mut self.world, TIMEOUT, what, |world| {
            shared.with(|state| state.violation.is_some() || holds(world, state))
        })?;
        shared
            .with(|state| state.violation.clone())
            .map_or(Ok(()), Err)
    }

    pub fn run_for(&mut self, time: Duration) -> Result {
        let end = self.world.sim.elapsed() + time;
        self.wait("time to pass", |world, _| world.sim.elapsed() >= end)
    }

    pub fn run_up_to(&mut self, ms: u64) -> Result {
        let time = Duration::from_millis(self.random.u64(..ms));
        self.run_for(time)
    }

    /// Waits for a leader, and reads its ring.
    pub fn read<T>(&mut self, read: impl FnOnce(&RingState) -> T) -> Result<T> {
        self.wait("a leader", |world, _| ring_is(world, |_| true))?;
        let leader = self.world.leader_peek();
        Ok(leader
            .and_then(|peek| peek.read_ring(&self.world.ring, read))
            .expect("the leader has the ring"))
    }

    /// Waits for a running task of this kind, and returns it with its mover. `None` if all work ends first.
    pub fn reach(&mut self, kind: TaskKind) -> Result<Option<(String, Task)>> {
        self.shared
            .with(|state| state.fails_fence = kind == TaskKind::Unfence);
        let find = |state: &State| {
            state
                .running
                .values()
                .find(|(_, task)| task.kind == kind)
                .cloned()
        };
        self.wait(kind.as_str(), |world, state| {
            find(state).is_some() || ring_is(world, is_idle)
        })?;
        Ok(self.shared.with(|state| find(state)))
    }

    /// Waits until every change has ended and every slot has served a request.
    pub fn settle(&mut self) -> Result {
        self.wait("every change to end", |world, _| ring_is(world, is_at_rest))?;
        self.shared.with(|state| state.served.clear());
        self.wait("every slot to serve", |_, state| {
            state.served.len() == SLOTS as usize
        })?;
        let sets = self.replica_sets()?;
        self.settled_owners = sets.iter().map(|set| set[0].clone()).collect();
        Ok(())
    }

    pub fn replica_sets(&mut self) -> Result<Vec<Vec<String>>> {
        self.read(|ring| {
            let set = |slot| {
                let members = ring
                    .slots
                    .list(Slot(slot))
                    .iter()
                    .filter_map(|handle| ring.by_handle(*handle));
                members.map(|member| member.node_id.to_string()).collect()
            };
            (0..SLOTS).map(set).collect()
        })
    }

    /// After the last deletion, every replica must have every acknowledged write, and other stores nothing.
    pub fn audit(&mut self) -> Result {
        self.wait("the last deletion", |world, _| ring_is(world, is_idle))?;
        self.shared.with(State::wake_orphans);
        self.settle()?;
        let sets = self.replica_sets()?;
        self.shared.with(|state| {
            for (name, node) in &state.store.nodes {
                for ((slot, set), record) in (0..).zip(&sets).zip(&node.slots) {
                    let (found, written) = (&record.rows, &state.written[&slot]);
                    if set.contains(name) && found != written {
                        return Err(format!(
                            "NO-LOST-WRITE: {name} has {found:?} in slot {slot}, not {written:?}"
                        ));
                    }
                    if !set.contains(name) && node.is_up && !found.is_empty() {
                        return Err(format!("LIVENESS: {name} keeps a copy of slot {slot}"));
                    }
                }
            }
            Ok(())
        })
    }
}
