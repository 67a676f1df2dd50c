//! The retry loop of one request: which node to try, and what to do after a failure.

use std::time::Duration;

use annulus_ring::{
    Availability, Epoch, Handle, Member, NodeId, Slot, bounded,
    forward::{Answer, Facts, Hint, Next, decide},
};
use annulus_util::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::{
    AttemptError, CallError, CallKind, Choice, Reach, Router, Stamp, Target, Unserved,
    forward::Forward,
};
use crate::{
    deadline::Deadline,
    error::{BoxError, Error, LookupError},
    route::Route,
};

/// The time that a retry needs to be answered. One that times out would turn a refusal into an unknown outcome.
const ANSWER_TIME: Duration = Duration::from_millis(100);

/// The retry state of one request.
pub(super) struct RetryState<'a> {
    router: &'a Router,
    kind: CallKind,
    deadline: Deadline,
    /// The time before the deadline in which no retry starts.
    answer_time: Duration,
    backoff: Backoff,
    pub(super) tries: u32,
    /// Attempts skipped because the retry budget was exhausted.
    skipped: u32,
    /// Attempts that were [`Unserved`].
    unserved: u32,
    /// Nodes tried since the last backoff or refresh.
    asked: Vec<NodeId>,
    waited: Epoch,
    /// When a node first rejected the request without naming a newer epoch.
    rejected_at: Option<Instant>,
    /// The node to try next, from another node's owner hint.
    hinted: Option<NodeId>,
    /// The node to try next, from a store's record of where the slot moved.
    forward: Option<Forward>,
    /// The error of an earlier attempt that may have been applied.
    unknown: Option<BoxError>,
}

impl<'a> RetryState<'a> {
    pub(super) fn new(router: &'a Router, kind: CallKind, deadline: Deadline) -> Self {
        let (first, largest) = router.config.pause;
        Self {
            router,
            kind,
            deadline,
            answer_time: ANSWER_TIME.min(deadline.left() / 10),
            backoff: Backoff::new(first, largest),
            tries: 0,
            skipped: 0,
            unserved: 0,
            asked: Vec::new(),
            waited: Epoch(0),
            rejected_at: None,
            hinted: None,
            forward: None,
            unknown: None,
        }
    }

    /// The attempts that count toward the limit.
    fn counted(&self) -> u32 {
        self.tries + self.skipped - self.unserved
    }

    /// The time in which a retry may still start.
    fn left(&self) -> Duration {
        self.deadline.left().saturating_sub(self.answer_time)
    }

    /// Chooses the next target: the hinted node if any, otherwise the best untried replica.
    pub(super) async fn target(&mut self, key: &[u8]) -> Result<Target, Error> {
        let client = &self.router.client;
        let route = match client.lookup(key) {
            Err(LookupError::NoSnapshot) => {
                client.ready(self.deadline.at()).await?;
                client.lookup(key)?
            }
            found => found?,
        };
        let snapshot = route.lookup().snapshot();
        let stamp = |hops| Stamp {
            ring: snapshot.ring.clone(),
            generation: snapshot.generation,
            epoch: snapshot.epoch,
            hops,
        };
        match self.forward.take() {
            Some(forward) if forward.applies_to(snapshot) => {
                self.asked.push(forward.node_id.clone());
                return Ok(Target {
                    node_id: forward.node_id,
                    endpoint: forward.endpoint,
                    slot: route.slot,
                    stamp: stamp(2),
                    deadline: self.attempt_deadline(1 + self.untried(route.slot)),
                });
            }
            Some(_) => self.asked.clear(),
            None => {}
        }
        let hinted = self.hinted.take().and_then(|node| snapshot.member(&node));
        let (candidates, hops) = match hinted {
            Some(member) => (vec![member], 2),
            None => (self.candidates(&route), 1),
        };
        let member = candidates.first().expect("a route names an owner");
        Ok(Target {
            node_id: member.node_id.clone(),
            endpoint: member.endpoint.clone(),
            slot: route.slot,
            stamp: stamp(hops),
            deadline: self.attempt_deadline(candidates.len()),
        })
    }

    /// Returns the eligible untried replicas, best first. If all have been tried, returns all of them.
    fn candidates<'r>(&self, route: &'r Route) -> Vec<&'r Member> {
        let mut members: Vec<_> = match self.kind.reach {
            Reach::Owner => return vec![route.owner()],
            Reach::Any => route.members().collect(),
        };
        if members
            .iter()
            .any(|member| !self.asked.contains(&member.node_id))
        {
            members.retain(|member| !self.asked.contains(&member.node_id));
        }
        self.choose(route, &mut members);
        let failed = self.router.failed.now();
        members.sort_by_key(|member| {
            (
                failed.contains(&member.node_id),
                member.availability == Availability::Down,
            )
        });
        members
    }

    /// Orders `members` by the router's load-balancing policy.
    fn choose(&self, route: &Route, members: &mut [&Member]) {
        let Router {
            config,
            loads,
            client,
            ..
        } = self.router;
        match &config.choice {
            Choice::Primary => {}
            Choice::Random => client.random().shuffle(members),
            Choice::Nearest(zone) => {
                client.random().shuffle(members);
                members.sort_by_key(|member| member.zone != *zone);
            }
            Choice::LeastLoaded => {
                client.random().shuffle(members);
                members.sort_by_cached_key(|member| loads.of(&member.node_id));
            }
            Choice::Bounded(bound) => {
                let lookup = route.lookup();
                let load = |handle| {
                    let member = lookup.member(handle);
                    member.map_or(0, |member| loads.of(&member.node_id))
                };
                // Count the new request too. Capacity is proportional to weight, because a heavier node
                // holds more slots.
                let (total, weights) = (loads.total() + 1, loads.weights(lookup.snapshot()));
                let capacity = |handle| {
                    let weight = lookup
                        .member(handle)
                        .map_or(0, |member| member.weight.get());
                    bound.share(total, weight, weights)
                };
                let list: Vec<Handle> = members.iter().map(|member| member.handle).collect();
                let placed = bounded::choose(&list, load, capacity);
                members.sort_by_key(|member| {
                    Some(member.handle) != placed.map(|choice| choice.handle)
                });
            }
        }
    }

    /// Returns the attempt's deadline, leaving time to try all `candidates` replicas.
    fn attempt_deadline(&self, candidates: usize) -> Instant {
        if !self.kind.repeatable || candidates < 2 {
            return self.deadline.at();
        }
        // A replica set has at most 7 members, so the cast is safe.
        self.deadline
            .within(self.deadline.left() / candidates as u32)
    }

    /// Sends the next attempt to the destination that `failure` names. Returns false if there is none to
    /// follow, or no attempt or time is left.
    pub(super) fn follow(&mut self, target: &Target, failure: &AttemptError) -> bool {
        let Router { client, config, .. } = self.router;
        if self.counted() >= config.max_tries.get() || self.left().is_zero() {
            return false;
        }
        self.forward = client
            .current()
            .and_then(|lookup| failure.forward(target, lookup.snapshot()));
        let Some(forward) = &self.forward else {
            return false;
        };
        tracing::debug!(node = %target.node_id, to = %forward.node_id, endpoint = %forward.endpoint,
            "the slot has moved");
        self.asked.push(target.node_id.clone());
        // Waiting for the snapshot would delay every request of a client that cannot reach the servers.
        client.refresh(target.stamp.epoch);
        true
    }

    /// Decides what to do after a failed attempt, and waits if needed. An error ends the request.
    pub(super) async fn handle_failure(
        &mut self,
        target: Target,
        error: CallError,
    ) -> Result<(), Error> {
        let client = &self.router.client;
        self.asked.push(target.node_id.clone());
        if matches!(error, CallError::Unavailable(_) | CallError::Unknown(_)) {
            self.router.failed.remember(&target.node_id);
        }
        let (answer, hint) = self.classify(&error);
        let pause = client.random().up_to(self.backoff.next_ceiling());
        let facts = Facts {
            asked: target.stamp.epoch,
            held: client.held().map_or(Epoch(0), |held| held.epoch),
            waited: self.waited,
            tries: self.counted(),
            max_tries: self.router.config.max_tries.get(),
            hops: target.stamp.hops,
            untried: self.untried(target.slot),
            repeatable: self.kind.repeatable,
            left: self.left(),
            pause,
        };
        let mut next = decide(answer, &facts);
        if self.suspects_watch(answer, facts.asked, next) {
            client.refresh(facts.asked);
        }
        // Decide whether the retry uses up retry budget. Trying another replica after a connection failure
        // does not, since that is what replicas are for. A retry after a timeout does, because all the
        // replicas may be overloaded.
        let is_charged = match answer {
            Answer::Unavailable => !matches!(next, Next::GiveUp | Next::Other),
            Answer::Unknown => next != Next::GiveUp,
            Answer::Stale { .. }
            | Answer::NotOwner { .. }
            | Answer::Behind { .. }
            | Answer::Sealed
            | Answer::Failed => false,
        };
        let is_unserved = matches!(&error, CallError::Unavailable(cause) if cause.is::<Unserved>());
        self.unserved += u32::from(is_unserved);
        if is_charged && !self.may_try_again(target.stamp.epoch, is_unserved).await {
            next = Next::GiveUp;
        }
        tracing::debug!(node = %target.node_id, epoch = %target.stamp.epoch, tries = self.tries,
            %error, ?next, "an attempt failed");
        match next {
            Next::GiveUp => return Err(self.give_up(target, error)),
            Next::Other => {}
            Next::Reroute => self.asked.clear(),
            Next::Hinted => self.hinted = hint,
            Next::Pause => {
                self.asked.clear();
                sleep(pause).await;
            }
            Next::PauseForNews => {
                self.asked.clear();
                self.wait_for_epoch(target.stamp.epoch, pause).await;
            }
            Next::Await(reported) => {
                self.asked.clear();
                // Wait for at most half of the remaining time, leaving the rest for the retry.
                let longest = self.router.config.refresh_wait.min(facts.left / 2);
                let until = self.deadline.within(longest);
                // `reported` is above the client's epoch, so the subtraction cannot underflow.
                if client
                    .wait_newer_than(Epoch(reported.0 - 1), until)
                    .await
                    .is_err()
                {
                    self.waited = reported;
                }
            }
        }
        if self.left().is_zero() {
            return Err(self.give_up(target, error));
        }
        if let CallError::Unknown(source) = error {
            self.unknown = Some(source);
        }
        Ok(())
    }

    /// Whether a rejection that names no newer epoch calls for a refresh. The store of an external ring does
    /// not watch the ring, so it may never name one.
    fn suspects_watch(&mut self, answer: Answer, asked: Epoch, next: Next) -> bool {
        let reported = match answer {
            Answer::Stale { epoch } | Answer::NotOwner { epoch, .. } if epoch <= asked => {
                Some(epoch)
            }
            Answer::Sealed => None,
            _ => return false,
        };
        let lasted = self.rejected_at.get_or_insert_with(Instant::now).elapsed();
        reported == Some(Epoch(0))
            || lasted >= self.router.config.refresh_wait
            || next == Next::GiveUp
    }

    /// Waits until the budget allows a retry or a newer epoch arrives. Returns false if the skipped
    /// attempts reach `max_tries` or time runs out.
    async fn may_try_again(&mut self, asked: Epoch, is_unserved: bool) -> bool {
        let client = &self.router.client;
        while !self.router.may_try_again() {
            self.skipped += u32::from(!is_unserved);
            let pause = client.random().up_to(self.backoff.next_ceiling());
            let most = self.router.config.max_tries.get();
            if self.counted() >= most || self.left() <= pause {
                return false;
            }
            self.wait_for_epoch(asked, pause).await;
            if client.held().is_some_and(|held| held.epoch > asked) {
                break;
            }
        }
        true
    }

    /// Sleeps for `pause`, or until the client has an epoch above `asked`.
    async fn wait_for_epoch(&self, asked: Epoch, pause: Duration) {
        let mut epochs = self.router.client.epochs();
        let newer = epochs.wait_for(|held| held.is_some_and(|held| held.epoch > asked));
        // The channel cannot close, because the router's client keeps its sender alive.
        let _slept = timeout(pause, newer).await;
    }

    /// Converts an error into the input of `decide`. Also returns the hinted owner if it is worth trying.
    fn classify(&self, error: &CallError) -> (Answer, Option<NodeId>) {
        let answer = match error {
            CallError::Stale { epoch } => Answer::Stale { epoch: *epoch },
            CallError::Behind { epoch } => Answer::Behind { epoch: *epoch },
            CallError::Sealed => Answer::Sealed,
            CallError::Unavailable(_) => Answer::Unavailable,
            CallError::Unknown(_) => Answer::Unknown,
            CallError::Failed(_) => Answer::Failed,
            CallError::NotOwner { epoch, owner } => {
                let current = self.router.client.current();
                let ring = current.as_ref().map(|lookup| &**lookup.snapshot());
                let hint = Hint::of(owner.as_ref(), &self.asked, ring);
                let worth_it = owner.clone().filter(|_| hint == Hint::Member);
                return (
                    Answer::NotOwner {
                        epoch: *epoch,
                        hint,
                    },
                    worth_it,
                );
            }
        };
        (answer, None)
    }

    /// Counts the slot's current replicas that have not been tried since the last backoff.
    fn untried(&self, slot: Slot) -> usize {
        if self.kind.reach == Reach::Owner {
            return 0;
        }
        let Some(lookup) = self.router.client.current() else {
            return 0;
        };
        if slot.index() >= lookup.snapshot().layout.slots.slot_count() {
            return 0; // The slot count has changed since the lookup.
        }
        let asked = |handle: &&Handle| {
            let member = lookup.member(**handle);
            member.is_some_and(|member| self.asked.contains(&member.node_id))
        };
        lookup
            .read_list(slot)
            .iter()
            .filter(|handle| !asked(handle))
            .count()
    }

    fn give_up(&mut self, target: Target, error: CallError) -> Error {
        let Target {
            node_id: node,
            endpoint,
            stamp,
            ..
        } = target;
        let (held, tries) = (stamp.epoch, self.tries);
        // An earlier attempt may have been applied, even though the last one was not.
        if let (false, Some(source)) = (is_final(&error), self.unknown.take()) {
            return Error::Unknown {
                node,
                held,
                tries,
                source,
            };
        }
        match error {
            CallError::Stale { epoch: seen } | CallError::NotOwner { epoch: seen, .. } => {
                Error::Stale {
                    node,
                    held,
                    seen,
                    tries,
                }
            }
            CallError::Behind { epoch: seen } => Error::Behind {
                node,
                held,
                seen,
                tries,
            },
            CallError::Sealed => Error::Sealed { node, held, tries },
            CallError::Unavailable(source) => Error::Unavailable {
                node,
                endpoint,
                held,
                tries,
                source,
            },
            CallError::Unknown(source) => Error::Unknown {
                node,
                held,
                tries,
                source,
            },
            CallError::Failed(source) => Error::Failed { node, held, source },
        }
    }
}

fn is_final(error: &CallError) -> bool {
    matches!(error, CallError::Failed(_) | CallError::Unknown(_))
}
