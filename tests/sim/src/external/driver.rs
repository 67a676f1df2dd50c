//! Makes admin calls, and waits for the ring.

use std::{cell::RefCell, rc::Rc, time::Duration};

use annulus_client::{AdminClient, AdminError};
use annulus_control_plane::raft::backup::Backup;
use annulus_membership::{RingState, external::Task as Step};
use annulus_mover::{Task, TaskKind};
use annulus_ring::Slot;
use bytes::Bytes;
use futures::{FutureExt as _, future::LocalBoxFuture};
use tokio::time::sleep;

use super::{
    SLOTS, Shared, State,
    invariants::{Invariants, position},
    overlap::Overlap,
    setup::Setup,
};
use crate::{admin::Admin, judge::Recorder, peek::Peek, run::step, world::World};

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
    pub setup: Setup,
    pub invariants: Invariants,
    /// The faults that have yet to begin or end on their own.
    pub overlaps: Vec<Overlap>,
    /// Whether other faults have been scheduled beside the injected one.
    pub has_overlaps: bool,
    /// Whether a restore has left a cluster of one server.
    pub has_one_server: bool,
    /// That server, while it is cut off from every host.
    pub isolated_server: Option<String>,
    /// Whether every fault lasts longer than a lease, instead of one in three.
    pub outlasts_leases: bool,
    /// What the operator's host runs next.
    job: Rc<RefCell<Option<Job>>>,
}

/// The leader, unless a deposed one could be mistaken for it.
fn current_leader<'a>(world: &'a World<'_>) -> Option<&'a Peek> {
    let peeks = world.servers.iter().map(|server| &server.peek);
    let mut leaders = peeks.clone().filter(|peek| peek.leads());
    let leader = leaders.next().filter(|_| leaders.next().is_none())?;
    let position_of = |peek: &Peek| peek.read_ring(&world.ring, position);
    (Some(position_of(leader)) == peeks.map(position_of).max()).then_some(leader)
}

/// Whether there is a leader, and its ring satisfies `holds`.
pub(super) fn ring_is(world: &World<'_>, holds: impl FnOnce(&RingState) -> bool) -> bool {
    current_leader(world).and_then(|peek| peek.read_ring(&world.ring, holds)) == Some(true)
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
            .all(|left| left.task == Step::Delete)
}

fn is_idle(ring: &RingState) -> bool {
    is_at_rest(ring) && ring.external.moves.is_empty()
}

/// Whether no task is to come. Deletions can wait for the end of a maintenance.
fn is_out_of_tasks(ring: &RingState) -> bool {
    let mut maintained = ring.maintenance.keys();
    match ring.maintenance.is_empty() {
        true => is_idle(ring),
        false => is_at_rest(ring) && maintained.all(|node| ring.owned_count(node) == 0),
    }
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
            setup: Setup::default(),
            invariants: Invariants::default(),
            overlaps: Vec::new(),
            has_overlaps: false,
            has_one_server: false,
            isolated_server: None,
            outlasts_leases: false,
            job: Rc::default(),
        }
    }

    pub fn add_operator(&mut self) {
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

    /// Repeats a call on the operator's host, with one request ID, until it is answered. A refusal ends the run.
    pub fn call<T: 'static>(
        &mut self,
        what: &str,
        call: impl AsyncFn(&Admin, Bytes) -> std::result::Result<T, AdminError> + 'static,
    ) -> Result<T> {
        self.try_call(what, call)?
    }

    /// Like [`Self::call`], but returns a refusal as the inner error.
    pub fn try_call<T: 'static>(
        &mut self,
        what: &str,
        call: impl AsyncFn(&Admin, Bytes) -> std::result::Result<T, AdminError> + 'static,
    ) -> Result<Result<T>> {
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
        Ok(result.map_err(|error| format!("{what}: {error}")))
    }

    pub fn drew(&self, name: &'static str) {
        self.shared.with(|state| state.drawn.insert(name));
    }

    /// Runs until the condition holds. A violation ends the run at once, so that its log ends with the cause.
    pub fn wait(&mut self, what: &str, holds: impl Fn(&World<'_>, &State) -> bool) -> Result {
        let deadline = self.world.sim.elapsed() + TIMEOUT;
        loop {
            self.advance_overlaps();
            let is_done = self.shared.with(|state| {
                self.invariants.check(&self.world, state);
                let violation = state.violation.clone();
                violation.map_or_else(|| Ok(holds(&self.world, state)), Err)
            })?;
            if is_done {
                return Ok(());
            }
            if self.world.sim.elapsed() > deadline {
                return Err(format!(
                    "LIVENESS: {TIMEOUT:?} was not enough for {what}; {}",
                    self.describe_ring()
                ));
            }
            step(&mut self.world)?;
        }
    }

    fn describe_ring(&self) -> String {
        let describe = |ring: &RingState| {
            let changes = ring.changes.values();
            let open: Vec<_> = changes.filter(|change| !change.phase.ended()).collect();
            format!(
                "at epoch {}, the open changes are {open:?}, the transition is {:?}, and the moves are {:?}",
                ring.epoch, ring.transition, ring.external.moves
            )
        };
        current_leader(&self.world)
            .and_then(|peek| peek.read_ring(&self.world.ring, describe))
            .unwrap_or_else(|| "there is no leader".to_owned())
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
        let leader = current_leader(&self.world);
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
            find(state).is_some() || ring_is(world, is_out_of_tasks)
        })?;
        Ok(self.shared.with(|state| find(state)))
    }

    /// Waits until every slot has served a request.
    pub fn expect_full_service(&mut self, what: &str) -> Result {
        self.shared.with(|state| state.served.clear());
        self.wait(what, |_, state| state.served.len() == SLOTS as usize)
    }

    /// Waits until every fault and change has ended and every slot has served a request. The map must then name the
    /// store's owners.
    pub fn settle(&mut self) -> Result {
        self.outlast_overlaps()?;
        self.wait("every change to end", |world, state| {
            state.elections.are_reported()
                && state.outages.unreported.is_empty()
                && ring_is(world, is_at_rest)
        })?;
        self.end_elections()?;
        self.shared.with(|state| state.fails_fence = false);
        self.expect_full_service("every slot to serve")?;
        self.wait("the last reports", |world, state| {
            state.elections.are_reported() && ring_is(world, is_at_rest)
        })?;
        let sets = self.replica_sets()?;
        self.settled_owners = sets.iter().map(|set| set[0].clone()).collect();
        self.shared.with(|state| {
            state.elections.slots.clear();
            for (slot, owner) in (0..).zip(&self.settled_owners) {
                let elected = &state.store.replicas(slot)[0];
                if elected != owner {
                    return Err(format!(
                        "TRUE-OWNER: the map gives slot {slot} to {owner}, and the store to {elected}"
                    ));
                }
            }
            Ok(())
        })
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
