//! Calls the hooks on slots, one at a time, until the service matches its assignment.
//!
//! After a call fails or is abandoned, the sidecar attaches again. The service then refuses that call if it
//! arrives late.

use std::{future::pending, time::Duration};

use annulus_agent::{
    NodeView,
    exclusive::{Assignment, Move, Role},
};
use annulus_ring::{Generation, NodeId, SessionId, Slot};
use annulus_util::Backoff;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use super::{
    Driver, Session, peers,
    plan::{Known, Progress, Step},
};
use crate::{
    Error, Service, Source,
    protocol::{Call, MAX_CURSOR_BYTES, Reply, Slots, Term},
    shared::Fault,
};

/// How often the sidecar checks whether its safety window has opened.
const WINDOW_POLL: Duration = Duration::from_millis(200);

pub(super) async fn run(driver: &Driver<impl Service>) {
    let mut hooks = Hooks {
        driver,
        progress: Progress::default(),
        generation: Generation::default(),
    };
    let (mut assignments, mut sessions) = (driver.agent.assignments(), driver.session.subscribe());
    let (mut inputs, mut holders) = (driver.shared.input.subscribe(), driver.holder.subscribe());
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
    let mut has_failed = false;
    // The transition in which a hook last failed.
    let mut failed_in: Option<SessionId> = None;
    loop {
        let assignment = assignments.borrow_and_update().clone();
        let left = inputs.borrow_and_update().left;
        sessions.mark_unchanged();
        holders.mark_unchanged();
        // Without an open window the assignment may be outdated, and another sidecar may be in charge.
        let Some(assignment) = assignment.filter(|_| !driver.agent.lease_left().is_zero()) else {
            driver.shared.released.send_replace(left);
            tokio::time::sleep(WINDOW_POLL).await;
            continue;
        };
        let pause = match hooks.step(&assignment).await {
            Ok(true) => continue,
            Ok(false) if !hooks.progress.failing.is_empty() => {
                hooks.progress.failing.clear();
                backoff.next_delay()
            }
            Ok(false) => {
                backoff.reset();
                has_failed = false;
                // A failed batch stays visible until one succeeds, or its transition ends. The next
                // transition may start at once, as when a drain has stopped the balancer's moves.
                let is_moving = failed_in.is_some() && failed_in == assignment.view.session();
                driver.shared.slots_fault.send_if_modified(|fault| {
                    (fault.take_if(|current| !is_moving || !matches!(current, Fault::Warning(_))))
                        .is_some()
                });
                driver.shared.released.send_replace(left);
                Duration::MAX
            }
            Err(fault) => {
                failed_in = assignment.view.session();
                if driver.shared.slots_fault.send_replace(Some(fault.clone()))
                    != Some(fault.clone())
                {
                    warn!("{}", fault.message());
                }
                driver
                    .shared
                    .released
                    .send_replace(left && matches!(fault, Fault::Down(_)));
                driver.end_session();
                sessions.mark_unchanged();
                // Attach at once after the first failure, because sealed slots may be waiting to resume.
                if !std::mem::replace(&mut has_failed, true) {
                    continue;
                }
                backoff.next_delay()
            }
        };
        let changed = async {
            tokio::select! {
                biased;
                _ = assignments.changed() => {}
                _ = sessions.changed() => {}
                _ = inputs.changed() => {}
                _ = holders.changed() => {}
            }
        };
        drop(timeout(pause, changed).await);
    }
}

struct Hooks<'a, S> {
    driver: &'a Driver<S>,
    progress: Progress,
    /// The generation of the last attach. It is part of the fencing token, so a new one replays the hooks.
    generation: Generation,
}

impl<S: Service> Hooks<'_, S> {
    /// Calls the next hook. Returns false if none is needed.
    async fn step(&mut self, assignment: &Assignment) -> Result<bool, Fault> {
        let (driver, view) = (self.driver, &assignment.view);
        self.progress.was_member |= view.own.is_some();
        let session = driver.session.borrow().clone();
        let session =
            session.filter(|session| !session.is_over && self.generation == view.generation());
        let Some(session) = session else {
            self.attach(assignment).await.map_err(Fault::Down)?;
            return Ok(true);
        };
        // After a restart of the service, its previous process may still serve the slots, in the same terms.
        if driver.holder.borrow().as_ref() != Some(&session.instance) {
            return Ok(false);
        }
        // A batch's directive can lag its view, so keep an ID until a later batch has begun.
        if let Some(oldest) = assignment.moves.first() {
            self.progress.called.retain(|id| *id >= oldest.id);
        }
        let warming = driver.shared.input.borrow().warming();
        let warming = warming.filter(|id| view.session() == Some(*id));
        let Some(step) = self.progress.next(assignment, warming) else {
            return Ok(false);
        };
        // State must not build up in a ring whose members cannot hand it over. A service that has some keeps serving.
        let is_unused = *driver.is_unused.borrow();
        if is_unused && !matches!(step, Step::Lost(_)) {
            if matches!(step, Step::Gained(_))
                && let Some(problem) = peers::problem(driver, view).await
            {
                return Err(Fault::Down(problem));
            }
            driver.is_unused.send_replace(false);
        }
        let args = |slots: &[Slot]| arguments(view, &session.id, slots.to_vec());
        match step {
            Step::Gained(slots) => {
                let mut args = args(&slots);
                let is_reassigned =
                    |slot: &Slot| assignment.reassigned.get(slot) == Some(&view.reign(*slot));
                args.reassigned = slots.iter().copied().filter(is_reassigned).collect();
                self.progress.set(&slots, Known::Unknown);
                self.call(Call::Gained(args), pending())
                    .await
                    .map_err(Fault::Down)?;
                for slot in slots {
                    self.progress.set(&[slot], Known::Served(view.reign(slot)));
                }
            }
            Step::Move(batch) => {
                self.progress.called.insert(batch.id);
                if batch.role == Role::Release && !self.may_release(assignment, &batch) {
                    driver.agent.failed(batch.id);
                    return Ok(true);
                }
                self.progress.set(&batch.slots, Known::Unknown);
                if let Err(error) = self.hand_over(&batch, view, args(&batch.slots)).await {
                    driver.agent.failed(batch.id);
                    return Err(Fault::Warning(error));
                }
                driver.shared.slots_fault.send_replace(None);
            }
            Step::Lost(slots) => {
                self.call(Call::Lost(args(&slots)), pending())
                    .await
                    .map_err(Fault::Warning)?;
                self.progress.set(&slots, Known::Absent);
            }
            Step::Prepare(transition, owner, slots) => {
                let mut args = args(&slots);
                let member = view.lookup.as_ref().and_then(|lookup| lookup.member(owner));
                args.source = member.and_then(|member| source(view, &member.node_id));
                let mut inputs = driver.shared.input.subscribe();
                let ended = async {
                    drop(
                        inputs
                            .wait_for(|input| input.warming() != Some(transition))
                            .await,
                    );
                    "the warm-up ended first"
                };
                self.progress.set(&slots, Known::Unknown);
                if let Err(error) = self.call(Call::Prepare(args), ended).await {
                    // Other sources may still work.
                    self.progress.failing.insert(owner);
                    return Err(Fault::Warning(error));
                }
                self.progress.set(&slots, Known::Prepared(transition));
                driver.shared.prepared.send_modify(|prepared| {
                    prepared.retain(|(of, _)| *of == transition);
                    prepared.extend(slots.iter().map(|slot| (transition, *slot)));
                });
            }
        }
        Ok(true)
    }

    /// Starts a session. The service may have restarted or obeyed a late call, so `gained` is repeated.
    async fn attach(&mut self, assignment: &Assignment) -> Result<(), String> {
        let (driver, view) = (self.driver, &assignment.view);
        let all = (0..).map(Slot).take(view.slot_count());
        // This includes sealed slots, so that a slow request that outlasted a release can still respond.
        let served = all.filter(|slot| view.owns(*slot)).collect();
        let reply = self
            .call(Call::Attach(arguments(view, "", served)), pending())
            .await?;
        let (Some(instance), Some(id)) = (reply.instance, reply.session) else {
            return Err("the attach hook returned no instance or session; the service needs the middleware \
                        for exclusive rings".to_owned());
        };
        let previous = driver.session.borrow().clone();
        let has_restarted = previous.is_none_or(|session| session.instance != instance);
        if has_restarted {
            self.progress.slots.clear();
            // The state that these batches rely on is gone.
            let moves = assignment.moves.iter();
            for batch in moves.filter(|batch| self.progress.called.contains(&batch.id)) {
                driver.agent.failed(batch.id);
            }
        }
        self.progress
            .slots
            .resize(view.slot_count(), Known::Unknown);
        for known in &mut self.progress.slots {
            if matches!(known, Known::Served(_)) {
                *known = Known::Unknown;
            }
        }
        self.generation = view.generation();
        let is_over = false;
        driver.session.send_replace(Some(Session {
            instance,
            id,
            is_over,
        }));
        Ok(())
    }

    /// A reassigned slot may hold an outdated copy until `gained` has deleted it.
    fn may_release(&self, assignment: &Assignment, batch: &Move) -> bool {
        let is_ready = |slot: &Slot| {
            let term = assignment.view.reign(*slot);
            assignment.reassigned.get(slot) != Some(&term)
                || self.progress.slots[slot.index()] == Known::Served(term)
        };
        batch.slots.iter().all(is_ready)
    }

    /// Runs this node's part in a batch, and reports its result.
    async fn hand_over(
        &self,
        batch: &Move,
        view: &NodeView,
        mut args: Slots,
    ) -> Result<(), String> {
        let agent = &self.driver.agent;
        let mut assignments = agent.assignments();
        let aborted = async {
            let is_running = |assignment: &Assignment| {
                assignment
                    .moves
                    .iter()
                    .any(|running| running.id == batch.id)
            };
            drop(
                assignments
                    .wait_for(|current| !current.as_deref().is_some_and(is_running))
                    .await,
            );
            "the batch was aborted before the service responded"
        };
        match &batch.role {
            Role::Release => {
                let since = self.driver.shared.stopping_since.get();
                args.stopping_ms = since.and_then(|at| at.elapsed().as_millis().try_into().ok());
                args.wait_ms = batch.hold.and_then(|hold| hold.as_millis().try_into().ok());
                let reply = self.call(Call::Release(args), aborted).await?;
                if !reply.busy.is_empty() {
                    debug!(slots = ?reply.busy, "slots are busy, retrying them later");
                    let grace_ms = reply.grace_ms.unwrap_or(0);
                    agent.busy(batch, &reply.busy.into_iter().collect(), grace_ms);
                    return Ok(());
                }
                let cursor = reply.cursor;
                if let Some(cursor) = cursor
                    .as_ref()
                    .filter(|cursor| cursor.len() > MAX_CURSOR_BYTES)
                {
                    return Err(format!(
                        "the release hook returned a cursor of {} bytes, expected at most {MAX_CURSOR_BYTES}",
                        cursor.len()
                    ));
                }
                agent.released(batch, cursor);
            }
            Role::CatchUp {
                source: node,
                cursor,
            } => {
                (args.source, args.cursor) = (source(view, node), cursor.clone());
                let started = Instant::now();
                self.call(Call::CatchUp(args), aborted).await?;
                agent.caught_up(batch, started.elapsed());
            }
        }
        Ok(())
    }

    /// Calls a hook, unless `obsolete` resolves first with the reason.
    async fn call(
        &self,
        call: Call,
        obsolete: impl Future<Output = &'static str>,
    ) -> Result<Reply, String> {
        let hook = call.name();
        // Otherwise a restarted service could wait for the timeout of a call to its previous process.
        let mut sessions = self.driver.session.subscribe();
        let in_session = !matches!(call, Call::Attach(_));
        let replaced = async {
            drop(
                sessions
                    .wait_for(|current| current.as_ref().is_some_and(|session| session.is_over))
                    .await,
            );
        };
        let result: Result<Reply, Error> = tokio::select! {
            biased;
            result = self.driver.service.exclusive(call) => result,
            reason = obsolete => Err(reason.into()),
            () = replaced, if in_session => Err("the service has restarted".into()),
        };
        debug!(hook, ok = result.is_ok(), "called a hook");
        result.map_err(|error| format!("the {hook} hook failed: {error}"))
    }
}

fn source(view: &NodeView, node: &NodeId) -> Option<Source> {
    Some(Source::new(
        node.clone(),
        view.lookup.as_ref()?.service(node)?.clone(),
    ))
}

fn arguments(view: &NodeView, session: &str, slots: Vec<Slot>) -> Slots {
    let lookup = view.lookup.as_ref().expect("an assignment has a snapshot");
    let layout = &lookup.snapshot().layout;
    let version = (view.generation(), view.epoch());
    let mut args = Slots::new(view.ring.clone(), view.node.clone(), version, layout);
    args.session = session.to_owned();
    args.terms = slots.iter().map(|slot| Term(view.reign(*slot).0)).collect();
    args.slots = slots;
    args
}
