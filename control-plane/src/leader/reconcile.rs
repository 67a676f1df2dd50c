//! The leader's reconcile loop, which proposes each ring's next step from the state and node reports.
//!
//! Every pass asks [`next`] for the step, so a leader can crash at any point and its successor continues.
//! The loop itself only keeps one proposal per ring in flight and rate-limits epochs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_membership::{
    Command, HandOver, MAX_TICK_MS, Next, Outcome, Request, RingCommand, State, next, starting,
    tick_due,
};
use annulus_ring::{Epoch, Generation, NodeId, RingName, Step};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::Instant,
};

use super::{STALL_THRESHOLD, audit, ping};
use crate::{
    config::ms,
    context::{Context, clock::whole_ms, counters},
    raft::{self, ProposeError, ReadError},
};

/// The longest time between two reconcile passes.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between passes while handover batches run. It is short because a finished batch waits
/// only briefly for the others.
const BATCH_PASS_INTERVAL: Duration = Duration::from_millis(5);
/// After a pass, the loop sleeps this many times the pass's duration, so one pass handles many reports.
const SLEEP_FACTOR: u32 = 4;
/// The extra sleep per running handover batch. After each pass, every stream rebuilds its directive.
const SLEEP_PER_BATCH: Duration = Duration::from_micros(40);
/// The shortest sleep between reconcile passes. Shorter ones are skipped, because the timer would round
/// them up to this, and slots in a handover would stay sealed meanwhile.
const MIN_SLEEP: Duration = Duration::from_millis(1);
/// How long a proposal may take.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a ring waits after a proposal fails or is rejected, or planning yields no command.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long after a ring's last entry or report every pass still wakes its streams. An entry causes several passes,
/// and any of them may change a directive.
const ACTIVE_PERIOD: Duration = Duration::from_secs(1);

/// A change of an exclusive ring may publish epochs this many times as often, to fit in a grace period.
const BRISK_FACTOR: u32 = 5;

type Answer = Result<Outcome, ProposeError>;

/// The result of one of the reconciler's background tasks.
enum Done {
    /// The linearizable read that begins a Raft term. On success, all earlier entries are applied.
    Ready(u64, Result<u64, ReadError>),
    /// The outcome of a ring's proposal, with the command's name.
    Ring(RingName, &'static str, Answer),
    /// The command that starts a ring's queued changes, or `None` if none can start now.
    Planned(RingName, Option<Planned>),
    /// The outcome of a ring-time tick, and the instant up to which the tick counts.
    Tick(Instant, Answer),
    /// Whether a node's server answered a ping, and when the ping began.
    Ping(RingName, NodeId, bool, u64),
}

/// A command that starts queued changes, and the layout epoch for which it was computed.
#[derive(Debug)]
struct Planned {
    layout_epoch: Epoch,
    command: RingCommand,
}

/// The reconciler's scheduling state for one ring.
#[derive(Debug)]
struct Schedule {
    generation: Generation,
    epoch: Epoch,
    since: Instant,
    in_flight: bool,
    planning: bool,
    batches: u32,
    /// The result of planning, kept until it is proposed or the layout changes.
    planned: Option<Planned>,
    not_before: Instant,
    /// Changes when an entry that concerns the ring is applied.
    entries: watch::Receiver<()>,
}

struct Reconciler {
    context: Arc<Context>,
    /// The Raft term that this server leads, if any.
    term: Option<u64>,
    ready: bool,
    rings: BTreeMap<RingName, Schedule>,
    /// The rings whose streams a pass wakes, each with the time of its last entry, report or finished task.
    last_inputs: BTreeMap<RingName, Instant>,
    /// The instant up to which elapsed time has been added to ring time.
    counted: Instant,
    ticking: bool,
    /// When the rings were last reconciled in this term.
    reconciled_ms: Option<u64>,
    /// The ring-time timers that were running in the last pass; see [`running_timers`].
    running: BTreeSet<(RingName, Timer)>,
    /// Allows one planning task at a time, including a task left over from an earlier term.
    planner: Arc<Mutex<()>>,
    tasks: JoinSet<Done>,
}

/// Runs the reconcile loop until the server stops.
pub(crate) async fn run(context: Arc<Context>) {
    let stop = context.stop.clone();
    let mut standings = context.node.standings();
    let mut applied = context.node.applied();
    let mut reconciler = Reconciler {
        term: None,
        ready: false,
        rings: BTreeMap::new(),
        last_inputs: BTreeMap::new(),
        counted: Instant::now(),
        ticking: false,
        reconciled_ms: None,
        running: BTreeSet::new(),
        planner: Arc::default(),
        tasks: JoinSet::new(),
        context: Arc::clone(&context),
    };
    let mut changed_input = true;
    loop {
        let began = Instant::now();
        reconciler.run_pass(changed_input);
        let schedules = reconciler.rings.values();
        let delay = match schedules.map(|schedule| schedule.batches).sum() {
            0_u32 => began.elapsed() * SLEEP_FACTOR,
            // Sleep less during handovers, because sealed slots wait for the next pass.
            batches => began.elapsed() + SLEEP_PER_BATCH * batches,
        };
        if delay >= MIN_SLEEP {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = tokio::time::sleep(delay) => {}
            }
        }
        let idle = reconciler.tasks.is_empty();
        let next_pass_delay = reconciler.next_pass_delay();
        changed_input = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(done) = reconciler.tasks.join_next(), if !idle => {
                reconciler.done(done);
                true
            }
            changed = standings.changed() => match changed {
                Ok(()) => true,
                Err(_) => break,
            },
            changed = applied.changed() => match changed {
                Ok(()) => true,
                Err(_) => break,
            },
            () = context.streams.reconciler_woken.notified() => true,
            // A timer can make a step ready, but never changes a directive, so streams need no wakeup.
            () = tokio::time::sleep(next_pass_delay) => false,
        };
    }
    context.streams.lead(None);
    context.streams.passes.notify_all();
}

impl Reconciler {
    /// The time until the next pass if no report or log entry arrives.
    fn next_pass_delay(&self) -> Duration {
        let now = Instant::now();
        let waits = self
            .rings
            .values()
            .filter_map(|schedule| match schedule.batches > 0 {
                true => Some(BATCH_PASS_INTERVAL),
                false => (schedule.not_before > now).then(|| schedule.not_before - now),
            });
        waits.fold(PASS_INTERVAL, Duration::min)
    }

    /// Runs one reconcile pass. If `changed_input` is true, a report or log entry arrived, so the control streams
    /// of the rings that it concerns are woken to rebuild their directives.
    fn run_pass(&mut self, changed_input: bool) {
        let standing = self.context.node.standing();
        let leads = standing.is_leader() && self.context.node.shared().divergence().is_none();
        let term = leads.then_some(standing.term);
        let changed = self.context.streams.lead(term);
        if changed {
            self.change_term(term);
        }
        let now = Instant::now();
        let reported = self.context.streams.take_woken_by().into_iter();
        self.last_inputs.extend(reported.map(|ring| (ring, now)));
        let now_ms = self.context.clock.now_ms();
        self.context
            .read_state(|state| self.context.recoveries.prune(state, now_ms));
        if term.is_some() && self.ready {
            self.propose_next_steps();
            self.tick();
        }
        let passes = &self.context.streams.passes;
        if changed || (changed_input && !self.ready) {
            passes.notify_all();
            self.last_inputs.clear();
        } else if changed_input {
            self.last_inputs.retain(|ring, at| {
                passes.notify(ring);
                now < *at + ACTIVE_PERIOD
            });
        }
    }

    /// Resets the state for a new Raft term, and aborts the previous term's tasks.
    fn change_term(&mut self, term: Option<u64>) {
        self.term = term;
        self.ready = false;
        self.rings.clear();
        self.reconciled_ms = None;
        self.ticking = false;
        self.running.clear();
        self.tasks = JoinSet::new();
        let Some(term) = term else {
            tracing::info!("not the leader, redirecting agents");
            return;
        };
        tracing::info!(term, "became leader, waiting for agents to connect");
        self.make_ready(term);
    }

    fn make_ready(&mut self, term: u64) {
        let node = self.context.node.clone();
        self.tasks
            .spawn(async move { Done::Ready(term, node.linearize(PROPOSAL_TIMEOUT).await) });
    }

    /// Heartbeats that this server was too stalled to read must not count against the agents.
    fn discount_stall(&mut self, now_ms: u64) {
        let last_ms = self.reconciled_ms.replace(now_ms).unwrap_or(now_ms);
        let stall_ms = (now_ms - last_ms).saturating_sub(whole_ms(PASS_INTERVAL));
        if stall_ms < whole_ms(STALL_THRESHOLD) {
            return;
        }
        tracing::warn!(
            stall_ms,
            "this server was stalled; check its CPU, memory and disk"
        );
        // Part of each stall still counts, so that a leader that is always slow still detects dead nodes.
        let discount_ms = stall_ms - whole_ms(STALL_THRESHOLD);
        for ring in self.rings.keys() {
            self.context
                .streams
                .with_reports(ring, |reports| reports.discount_stall(discount_ms, now_ms));
        }
    }

    /// The rings to reconcile. Forgets those that were deleted or have entered a recovery.
    fn active_rings(&mut self) -> BTreeMap<RingName, (Generation, Epoch)> {
        let context = &self.context;
        let active: BTreeMap<_, _> = context.read_state(|state| {
            state
                .rings
                .iter()
                .filter(|(name, _)| context.recoveries.reason(state, name).is_none())
                .map(|(name, ring)| (name.clone(), (ring.generation, ring.epoch)))
                .collect()
        });
        self.rings.retain(|name, schedule| {
            let same = active
                .get(name)
                .is_some_and(|(generation, _)| *generation == schedule.generation);
            if !same {
                context.streams.forget(name);
                context.streams.passes.notify(name);
            }
            same
        });
        active
    }

    fn propose_next_steps(&mut self) {
        let now = Instant::now();
        let now_ms = self.context.clock.now_ms();
        self.discount_stall(now_ms);
        let interval = ms(self.context.config.limits.epoch_interval_ms);
        for (name, (generation, epoch)) in self.active_rings() {
            let schedule = self.rings.entry(name.clone()).or_insert_with(|| {
                let mut entries = self.context.node.shared().entries.subscribe(&name);
                entries.mark_changed();
                Schedule {
                    generation,
                    epoch,
                    since: now - interval,
                    in_flight: false,
                    planning: false,
                    batches: 0,
                    planned: None,
                    not_before: now,
                    entries,
                }
            });
            if schedule.entries.borrow_and_update().has_changed() {
                self.last_inputs.insert(name.clone(), now);
            }
            if schedule.epoch != epoch {
                schedule.epoch = epoch;
                schedule.since = now;
            }
            let is_brisk = self.context.read_state(|state| is_brisk(state, &name));
            let interval = if is_brisk {
                interval / BRISK_FACTOR
            } else {
                interval
            };
            let rate_limited = now < schedule.since + interval;
            let is_waiting = schedule.in_flight || now < schedule.not_before;
            let mut pings = Vec::new();
            let step = self.context.read_state(|state| {
                let ring = state.rings.get(&name)?;
                schedule.batches = ring.batches.len() as u32;
                self.context
                    .streams
                    .sample_migration(&name, ring, state.ring_time_ms, now_ms);
                self.context.streams.with_reports(&name, |reports| {
                    pings = reports.due_pings(ring, now_ms);
                    if is_waiting {
                        // Propose nothing, but update the reports, from which the streams build
                        // directives.
                        reports.see(state, ring, now_ms);
                        return None;
                    }
                    Some((next(state, &name, reports, now_ms)?, ring.layout_epoch))
                })
            });
            for (node, server) in pings {
                let ring = name.clone();
                self.tasks.spawn(async move {
                    Done::Ping(ring, node, ping::answers(&server).await, now_ms)
                });
            }
            match step {
                Some((Next::Propose(command), _)) if rate_limited && may_wait(&command) => {
                    // Do not delay the ring while handover batches run: slots stay sealed until they
                    // commit.
                    schedule.not_before = if schedule.batches > 0 {
                        now
                    } else {
                        schedule.since + interval
                    };
                }
                Some((Next::Propose(command), _)) => self.propose(name, command),
                // Delay planning until the rate limit allows a new epoch, so that changes queued meanwhile
                // join the same transition.
                Some((Next::Plan, _)) if rate_limited => {
                    schedule.not_before = schedule.since + interval
                }
                Some((Next::Plan, layout_epoch)) => {
                    let planned = schedule.planned.take();
                    match planned.filter(|planned| planned.layout_epoch == layout_epoch) {
                        Some(planned) => self.propose(name, planned.command),
                        None if schedule.planning => {}
                        None => {
                            schedule.planning = true;
                            self.plan(name);
                        }
                    }
                }
                None => {}
            }
        }
    }

    /// Computes the transition for a ring's queued changes on a blocking thread. Running it inline would
    /// delay failovers, and could stall the server long enough to lose the leadership.
    fn plan(&mut self, name: RingName) {
        let (node, planner) = (self.context.node.clone(), Arc::clone(&self.planner));
        self.tasks.spawn(async move {
            let turn = planner.lock_owned().await;
            let ring = name.clone();
            let work = move || {
                let _turn = turn;
                let ring = node
                    .shared()
                    .read(|state, _| state.rings.get(&ring).cloned())?;
                Some(Planned {
                    layout_epoch: ring.layout_epoch,
                    command: starting(&ring)?,
                })
            };
            let planned = raft::spawn_blocking(work).await;
            let planned = planned.unwrap_or_else(|error| {
                tracing::error!(%error, "planning task failed");
                None
            });
            Done::Planned(name, planned)
        });
    }

    fn propose(&mut self, name: RingName, command: RingCommand) {
        if let Some(schedule) = self.rings.get_mut(&name) {
            schedule.in_flight = true;
        }
        let kind = counters::kind(&command);
        let node = self.context.node.clone();
        let command = Command::Ring {
            ring: name.clone(),
            command,
        };
        let command = audit::automatic(&self.context, command);
        self.tasks.spawn(async move {
            // No request ID is needed: the state machine rejects a step that was already taken.
            let request = Request {
                request_id: None,
                command,
            };
            let answer = node.propose(request, PROPOSAL_TIMEOUT).await;
            Done::Ring(name, kind, answer)
        });
    }

    /// Advances ring time while any timer depends on it.
    fn tick(&mut self) {
        let now = Instant::now();
        let since_ms = whole_ms(now.saturating_duration_since(self.counted));
        let (running, tick) = self.context.read_state(|state| {
            (
                running_timers(state),
                tick_due(state, since_ms.min(MAX_TICK_MS)),
            )
        });
        if !running.is_subset(&self.running) {
            // A new timer, such as a soak, must not be charged for the time before it began. Dropping
            // that time makes the other timers last slightly longer, which is safe.
            self.counted = now;
            self.running = running;
            return;
        }
        self.running = running;
        if self.running.is_empty() {
            self.counted = now;
            return;
        }
        let Some(command) = tick.filter(|_| !self.ticking) else {
            return;
        };
        self.ticking = true;
        let node = self.context.node.clone();
        self.tasks.spawn(async move {
            let request = Request {
                request_id: None,
                command,
            };
            Done::Tick(now, node.propose(request, PROPOSAL_TIMEOUT).await)
        });
    }

    fn done(&mut self, done: Result<Done, tokio::task::JoinError>) {
        if let Ok(Done::Ring(ring, ..) | Done::Planned(ring, _)) = &done {
            self.last_inputs.insert(ring.clone(), Instant::now());
        }
        match done {
            Ok(Done::Ready(term, answer)) => match answer {
                Ok(_) => self.ready = self.term == Some(term),
                Err(error) => {
                    tracing::warn!(%error, term, "leadership is not confirmed yet");
                    self.make_ready(term);
                }
            },
            Ok(Done::Ring(ring, kind, answer)) => {
                self.context.counters.proposed(kind, &answer);
                let pause = log_outcome(&ring, kind, &answer);
                if let Some(schedule) = self.rings.get_mut(&ring) {
                    schedule.in_flight = false;
                    if pause {
                        schedule.not_before = Instant::now() + RETRY_DELAY;
                    }
                }
            }
            Ok(Done::Planned(name, planned)) => {
                let Some(schedule) = self.rings.get_mut(&name) else {
                    return;
                };
                schedule.planning = false;
                if planned.is_none() {
                    schedule.not_before = Instant::now() + RETRY_DELAY;
                }
                schedule.planned = planned;
            }
            Ok(Done::Tick(until, answer)) => {
                self.context.counters.proposed("tick", &answer);
                self.ticking = false;
                if let Ok(Outcome::Applied(_)) = answer {
                    self.counted = until;
                }
            }
            Ok(Done::Ping(ring, node, is_answered, began_ms)) => {
                if self.rings.contains_key(&ring) {
                    self.context.streams.with_reports(&ring, |reports| {
                        reports.record_ping(&node, is_answered, began_ms);
                    });
                }
            }
            Err(error) => tracing::error!(%error, "reconciler task failed"),
        }
    }
}

fn is_brisk(state: &State, name: &RingName) -> bool {
    let ring = state
        .rings
        .get(name)
        .filter(|ring| ring.capabilities().switches_by_batch);
    let transition = ring.and_then(|ring| ring.transition.as_ref());
    transition.is_some_and(|transition| !transition.balances)
}

/// Logs a proposal's outcome. Returns whether the ring should back off.
fn log_outcome(ring: &RingName, kind: &str, answer: &Answer) -> bool {
    match answer {
        Ok(Outcome::Applied(applied)) => {
            tracing::info!(%ring, epoch = %applied.epoch, kind, "step committed");
            false
        }
        Ok(Outcome::Rejected(rejection)) => {
            tracing::warn!(%ring, kind, %rejection, "step rejected");
            true
        }
        Err(error) => {
            tracing::warn!(%ring, kind, %error, "cannot propose step");
            true
        }
    }
}

/// Whether the limit on epochs per second may delay this step. The end of a handover batch and the steps
/// of a failover are never delayed, because their slots accept no writes meanwhile.
fn may_wait(command: &RingCommand) -> bool {
    match command {
        RingCommand::Start { .. }
        | RingCommand::Evacuate { .. }
        | RingCommand::Realign { .. }
        | RingCommand::Advance { .. }
        | RingCommand::BeginCutover { .. }
        | RingCommand::Availability { .. }
        | RingCommand::HandOver(HandOver::Begin { .. }) => true,
        RingCommand::HandOvers(steps) => matches!(steps[..], [HandOver::Begin { .. }, ..]),
        RingCommand::HandOver(
            HandOver::Commit { .. }
            | HandOver::Abort { .. }
            | HandOver::Intend { .. }
            | HandOver::Succeed { .. },
        )
        | RingCommand::Create { .. }
        | RingCommand::Found { .. }
        | RingCommand::Register(_)
        | RingCommand::SetEndpoint { .. }
        | RingCommand::SetService { .. }
        | RingCommand::SetKeepOnRestart { .. }
        | RingCommand::SetLoss { .. }
        | RingCommand::Change { .. }
        | RingCommand::ChangeBySteps { .. }
        | RingCommand::Convert { .. }
        | RingCommand::FinishConversion { .. }
        | RingCommand::AbortConversion { .. }
        | RingCommand::Repartition { .. }
        | RingCommand::AbortRepartition
        | RingCommand::Unseal { .. }
        | RingCommand::Requeue { .. }
        | RingCommand::Salvage { .. }
        | RingCommand::Refill(_)
        | RingCommand::PromoteIncoming { .. }
        | RingCommand::Requested { .. }
        | RingCommand::SetSelfService { .. }
        | RingCommand::RenewTerms { .. }
        | RingCommand::RefuseJoin { .. }
        | RingCommand::AcceptUnreadable(_)
        | RingCommand::KeepForeignKeys(_)
        | RingCommand::AbortUnreadable { .. }
        | RingCommand::AbortRound { .. }
        | RingCommand::RecordCold { .. }
        | RingCommand::Abort { .. }
        | RingCommand::Settle
        | RingCommand::Delete { .. }
        | RingCommand::Forget { .. }
        | RingCommand::SetTimes { .. }
        | RingCommand::SetWarmUp { .. }
        | RingCommand::BeginRecovery { .. }
        | RingCommand::Adopt(_)
        | RingCommand::External(_)
        | RingCommand::SetLiveness { .. }
        | RingCommand::Replan { .. }
        | RingCommand::Maintain { .. }
        | RingCommand::Restart { .. }
        | RingCommand::Rebuild { .. }
        | RingCommand::CancelRebuild { .. }
        | RingCommand::FinishRebuild { .. }
        | RingCommand::Pause { .. }
        | RingCommand::Hold { .. }
        | RingCommand::AutoRemove { .. }
        | RingCommand::SetBalance { .. }
        | RingCommand::Balance { .. }
        | RingCommand::DiscardRetained { .. }
        | RingCommand::Permit { .. }
        | RingCommand::Released { .. }
        | RingCommand::WindowRanOut { .. }
        | RingCommand::Reassign { .. }
        | RingCommand::BeginEmpty { .. }
        | RingCommand::StorePlan { .. }
        | RingCommand::CommitPlan { .. }
        | RingCommand::DropPlan { .. } => false,
    }
}

/// A timer that is measured in ring time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The soak of this transition.
    Soak(u64),
    /// The grace period of the replicas retained from this session.
    Grace(u64),
    /// All grace periods of an external ring. Each move begins one, so separate timers would stop every ring's
    /// time during a transition. In return, a grace period may end up to one tick early.
    ExternalGraces,
    /// The cache warm-up of this transition.
    WarmUp(u64),
    /// The maintenance of this node, which ends at this ring time.
    Maintenance(NodeId, u64),
    /// An automatic removal that counts toward the limit until this ring time.
    Removal(u64),
}

fn running_timers(state: &State) -> BTreeSet<(RingName, Timer)> {
    let mut running = BTreeSet::new();
    for (name, ring) in &state.rings {
        if let Some(transition) = &ring.transition
            && transition.step == Step::Switched
        {
            running.insert((name.clone(), Timer::Soak(transition.id.0)));
        }
        if let Some(transition) = &ring.transition
            && transition.step == Step::Copying
            && ring.capabilities().warms_up
        {
            running.insert((name.clone(), Timer::WarmUp(transition.id.0)));
        }
        for (node, maintenance) in &ring.maintenance {
            let timer = Timer::Maintenance(node.clone(), maintenance.until_ms);
            running.insert((name.clone(), timer));
        }
        let counted = ring
            .auto_removals
            .iter()
            .filter(|removal| ring.recovery.is_none() && removal.left_ms(state.ring_time_ms) > 0);
        running
            .extend(counted.map(|removal| (name.clone(), Timer::Removal(removal.counts_until_ms))));
        let mut kept = ring
            .retained
            .iter()
            .filter(|copies| !copies.kept.is_empty());
        if !ring.capabilities().has_movers {
            running.extend(kept.map(|copies| (name.clone(), Timer::Grace(copies.session.0))));
        } else if ring.recovery.is_none()
            && kept.any(|copies| copies.grace_left_ms(ring.config.grace_ms, state.ring_time_ms) > 0)
        {
            running.insert((name.clone(), Timer::ExternalGraces));
        }
    }
    running
}

#[cfg(test)]
mod tests {
    use annulus_membership::{Entry, RetainedCopies, RingConfig};
    use annulus_ring::{ClusterId, FeatureLevel, Incarnation, SessionId, Slot};

    use super::*;

    #[test]
    fn further_grace_periods_of_an_external_ring_do_not_hold_up_ring_time() {
        let name = RingName::new("r").unwrap();
        let mut state = State {
            cluster_id: Some(ClusterId(1)),
            feature_level: FeatureLevel::NEWEST,
            ..State::new()
        };
        let config = RingConfig {
            external: true,
            soak_ms: 0,
            grace_ms: 1_000,
            ..RingConfig::default()
        };
        let command = Command::Ring {
            ring: name.clone(),
            command: RingCommand::Create {
                config,
                accept: false,
            },
        };
        state.apply(&Entry {
            wall_ms: 0,
            request_id: None,
            command,
        });
        for session in [1, 2].map(SessionId) {
            state
                .rings
                .get_mut(&name)
                .unwrap()
                .retained
                .push(RetainedCopies {
                    node: NodeId::new("a").unwrap(),
                    incarnation: Incarnation(1),
                    session,
                    since_ms: 0,
                    since_epoch: Epoch(1),
                    discarded: false,
                    kept: [Slot(0)].into(),
                    permitted: BTreeSet::new(),
                });
            assert_eq!(running_timers(&state).len(), 1);
        }
        state.ring_time_ms = 1_000;
        assert_eq!(running_timers(&state).len(), 0);
    }
}
