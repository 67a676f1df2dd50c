//! Validates a command and derives its events, with one file per kind of command.
//!
//! The decision functions never mutate the state. A rejection is a normal outcome, the same on every
//! server.

mod abort;
mod access;
mod advance;
mod balance;
mod begin;
mod change;
mod convert;
mod expiry;
mod external;
mod failover;
mod found;
mod hand_over;
mod housekeeping;
mod maintain;
mod permit;
mod plan;
mod rebuild;
pub(crate) mod recovery;
mod refill;
mod register;
mod repartition;
mod replan;
mod sidecars;
mod start;
mod suspension;
mod unreadable;

pub(crate) use change::decide as change;
pub(crate) use external::abort as abort_external;
pub(crate) use failover::{needed, successors};
pub(crate) use found::collected;
pub(crate) use hand_over::{may_succeed_while_moving, passes as hand_over_passes, reordered};
pub(crate) use permit::PossibleSpread;
pub(crate) use start::check_target;

use annulus_ring::{Checksum, FeatureLevel, RingName};

use crate::{
    model::{
        Command, Decision, Effect, Entry, Event, MAX_RINGS, MAX_TICK_MS, Outcome, Rejection,
        Request, RequestDigest, RequestId, RingCommand, RingConfig, RingState, SLOT_BITS, State,
        external::ExternalCommand,
    },
    rules::{exclusive, window},
};

impl State {
    /// The empty state of an uninitialized cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies one committed entry atomically and deterministically.
    ///
    /// If `published` names a ring, the caller must encode its new snapshot and pass the checksum to
    /// [`State::note_checksum`] before it applies the next entry.
    pub fn apply(&mut self, entry: &Entry) -> Effect {
        self.wall_ms = self.time_of(entry);
        let digest: Option<RequestDigest> = entry.command.request_digest();
        if let Some(outcome) = entry.request_id.and_then(|id| self.answer_to(id, digest)) {
            return Effect {
                outcome,
                published: None,
            };
        }
        let (outcome, published) = match self.decide(&entry.command) {
            Ok(decision) => {
                let (applied, published) = self.evolve(&entry.command, decision);
                (Outcome::Applied(applied), published)
            }
            Err(rejection) => (Outcome::Rejected(rejection), None),
        };
        if let Some(id) = entry.request_id {
            self.remember(id, outcome.clone(), digest);
        }
        Effect { outcome, published }
    }

    /// Checks whether `apply` would accept the request now, to avoid proposing one that will be rejected.
    ///
    /// # Errors
    /// The rejection that `apply` would return.
    pub fn check(&self, request: &Request) -> Result<(), Rejection> {
        self.decide(&request.command).map(|_| ())
    }

    /// The cached outcome of a request, unless it has been evicted.
    #[must_use]
    pub fn answer(&self, id: RequestId) -> Option<&Outcome> {
        self.answers.get(id).map(|answer| &answer.2)
    }

    /// The outcome of a request whose ID is already in use: the cached one for a retry, and otherwise a rejection.
    #[must_use]
    pub fn answer_to(&self, id: RequestId, digest: Option<RequestDigest>) -> Option<Outcome> {
        match digest.map(|digest| self.check_request_id(id, digest)) {
            Some(Err(rejection)) => Some(Outcome::Rejected(rejection)),
            _ => self.answer(id).cloned(),
        }
    }

    /// Checks that `id` does not belong to a request with another digest.
    ///
    /// # Errors
    /// [`Rejection::RequestIdReused`].
    pub fn check_request_id(&self, id: RequestId, digest: RequestDigest) -> Result<(), Rejection> {
        match self.answers.get(id).and_then(|answer| answer.3) {
            Some(first) if first != digest => Err(Rejection::RequestIdReused),
            _ => Ok(()),
        }
    }

    /// Records the checksum of the snapshot that was just published.
    pub fn note_checksum(&mut self, ring: &RingName, checksum: Checksum) {
        if let Some(ring) = self.rings.get_mut(ring) {
            ring.checksum = checksum;
        }
    }

    fn decide(&self, command: &Command) -> Result<Decision, Rejection> {
        self.check_level(command)?;
        match command {
            Command::RaiseLevel { level } => Ok(self.raise_level(*level)),
            Command::Checkpoint => Ok(Decision::default()),
            Command::RetireServer { id } => Ok(vec![Event::ServerRetired { id: *id }].into()),
            Command::Audited { command, .. } => self.decide(command),
            Command::Record { action, verdict } => {
                let (action, verdict) = (action.clone(), verdict.clone());
                Ok(vec![Event::Recorded { action, verdict }].into())
            }
            Command::RevokeIdentity {
                identity,
                actor,
                reason,
            } => access::revoke(self, identity, actor, reason),
            Command::RestoreIdentity { identity } => access::restore(self, identity),
            &Command::Init { cluster_id } => match self.cluster_id {
                None => Ok(vec![Event::Initialised { cluster_id }].into()),
                Some(known) if known == cluster_id => Ok(Decision::default()),
                Some(_) => Err(Rejection::AlreadyInitialised),
            },
            &Command::Tick { elapsed_ms } => {
                if elapsed_ms > MAX_TICK_MS {
                    return Err(Rejection::TickTooLong {
                        found: elapsed_ms,
                        limit: MAX_TICK_MS,
                    });
                }
                Ok(vec![Event::Ticked { elapsed_ms }].into())
            }
            Command::Ring {
                ring: name,
                command,
            } => {
                if self.cluster_id.is_none() {
                    return Err(Rejection::NotInitialised);
                }
                if let RingCommand::Create { config, accept } = command {
                    return self.create(name, config, *accept);
                }
                if let RingCommand::External(ExternalCommand::Recreate { config }) = command {
                    return external::recreate(self, name, config);
                }
                if let RingCommand::BeginRecovery { reason, generation } = command {
                    return recovery::begin(self, name, reason, *generation);
                }
                let ring = self
                    .rings
                    .get(name)
                    .ok_or_else(|| Rejection::UnknownRing { ring: name.clone() })?;
                let decide = || decide_ring(self, name, ring, command);
                match ring.repartition {
                    Some(_) if ring.recovery.is_none() => repartition::restrict(command, decide),
                    _ => decide(),
                }
            }
        }
    }

    /// A level at or below the current one changes nothing, so the command can be repeated.
    fn raise_level(&self, level: FeatureLevel) -> Decision {
        let raised = (level > self.feature_level).then_some(Event::LevelRaised { level });
        raised.into_iter().collect::<Vec<_>>().into()
    }

    fn create(
        &self,
        name: &RingName,
        config: &RingConfig,
        accept: bool,
    ) -> Result<Decision, Rejection> {
        if self.rings.contains_key(name) {
            return Err(Rejection::RingExists { ring: name.clone() });
        }
        if self.rings.len() >= MAX_RINGS {
            return Err(Rejection::TooManyRings { limit: MAX_RINGS });
        }
        if !SLOT_BITS.contains(&config.slot_bits) {
            return Err(Rejection::SlotBits {
                found: config.slot_bits,
            });
        }
        config.check_mode()?;
        crate::rules::external::check(self, config)?;
        exclusive::check(config)?;
        crate::rules::cache::check(config)?;
        crate::rules::strategy::check(config, std::iter::empty())?;
        window::check(config)?;
        config.liveness.checked()?;
        // Weak quorums are acceptable for a cache: the cost is a miss, or a stale entry until it expires.
        let accept = accept || !config.capabilities().protects_writes;
        window::quorums(config.safety_window_ms, config.replication, accept)?;
        let config = config.clone();
        Ok(vec![Event::RingCreated { config }].into())
    }
}

fn decide_ring(
    state: &State,
    name: &RingName,
    ring: &RingState,
    command: &RingCommand,
) -> Result<Decision, Rejection> {
    if ring.recovery.is_some()
        && !matches!(
            command,
            RingCommand::Adopt(_)
                | RingCommand::Delete { .. }
                | RingCommand::External(ExternalCommand::Recover { .. })
        )
    {
        return Err(Rejection::Recovering { ring: name.clone() });
    }
    if ring.conversion.is_some() && uses_slot_numbers(command) {
        return Err(Rejection::Converting);
    }
    exclusive::check_command(state, ring, command)?;
    match ring.capabilities().has_movers {
        true => external::decide(state, name, ring, command),
        false => decide_shared(state, name, ring, command),
    }
}

fn decide_shared(
    state: &State,
    name: &RingName,
    ring: &RingState,
    command: &RingCommand,
) -> Result<Decision, Rejection> {
    let now_ms = state.ring_time_ms;
    match command {
        // `State::decide` handles these, since they need no existing ring.
        RingCommand::Create { .. } | RingCommand::BeginRecovery { .. } => {
            Err(Rejection::RingExists { ring: name.clone() })
        }
        RingCommand::Found {
            founders,
            accept,
            target,
        } => found::decide(name, ring, founders, *accept, target),
        RingCommand::Register(registration) => register::register(ring, registration),
        RingCommand::SetEndpoint {
            node,
            incarnation,
            endpoint,
        } => register::set_endpoint(ring, node, *incarnation, endpoint),
        RingCommand::SetService {
            node,
            incarnation,
            service,
        } => register::set_service(ring, node, *incarnation, service.clone()),
        RingCommand::SetLoss {
            node,
            birth,
            report,
        } => Ok(vec![Event::LossSet(node.clone(), *birth, report.clone())].into()),
        RingCommand::SetKeepOnRestart {
            node,
            incarnation,
            keeps,
        } => register::set_keep_on_restart(ring, node, *incarnation, *keeps),
        RingCommand::Change {
            change,
            expected_layout_epoch,
        } => change::decide(ring, change, *expected_layout_epoch)
            .map(|decision| sidecars::mark_rejoin(state, ring, change, decision)),
        RingCommand::ChangeBySteps {
            change,
            steps,
            expected_layout_epoch,
        } => change::by_steps(ring, change, *steps, *expected_layout_epoch),
        RingCommand::Convert {
            hash,
            layout,
            double,
        } => convert::begin(name, ring, *hash, layout.as_deref(), *double),
        RingCommand::FinishConversion { begun, evidence } => {
            convert::finish(ring, *begun, evidence)
        }
        RingCommand::AbortConversion { begun } => convert::abort(ring, *begun),
        RingCommand::Repartition {
            hash,
            seed,
            capable,
        } => repartition::begin(name, ring, *hash, *seed, capable),
        RingCommand::BeginCutover { session } => repartition::stop(ring, *session),
        RingCommand::AbortRepartition => repartition::abort(ring),
        RingCommand::Requeue { transition } => abort::requeue(ring, *transition),
        RingCommand::Requested {
            by,
            change,
            expected_layout_epoch,
        } => sidecars::requested(state, ring, *by, change, *expected_layout_epoch),
        RingCommand::SetSelfService { allowed } => Ok(vec![Event::SelfServiceSet(*allowed)].into()),
        RingCommand::RenewTerms {
            node,
            incarnation,
            instance,
            loses_state,
        } => sidecars::renew_terms(ring, node, *incarnation, instance, *loses_state),
        RingCommand::Evacuate { changes, target } => {
            sidecars::evacuate(name, ring, changes, target)
        }
        RingCommand::PromoteIncoming { successor, slots } => {
            failover::promote_incoming(ring, successor, slots)
        }
        RingCommand::Salvage {
            transition,
            failed,
            evidence,
        } => advance::salvage(ring, *transition, failed, evidence),
        RingCommand::RefuseJoin { change, keys } => change::refuse_join(ring, *change, *keys),
        RingCommand::AcceptUnreadable(command) => decide_ring(state, name, ring, command)
            .map(|decision| change::mark(decision, Event::UnreadableAccepted)),
        RingCommand::KeepForeignKeys(command) => decide_ring(state, name, ring, command)
            .map(|decision| change::mark(decision, Event::ForeignKeysKept)),
        RingCommand::AbortUnreadable {
            transition,
            node,
            cause,
        } => unreadable::abort(ring, *transition, node, *cause),
        RingCommand::RecordCold { transition, cold } => {
            advance::record_cold(ring, *transition, *cold)
        }
        RingCommand::Refill(command) => refill::decide(ring, command),
        RingCommand::Unseal { entered } => advance::unseal(ring, *entered),
        RingCommand::Start {
            changes,
            base_layout_epoch,
            target,
            ..
        } => start::decide(name, ring, changes, *base_layout_epoch, target),
        RingCommand::Realign {
            base_layout_epoch,
            target,
        } => start::realign(name, ring, *base_layout_epoch, target),
        RingCommand::Advance {
            transition,
            from_step,
            evidence,
        } => advance::decide(state, ring, *transition, *from_step, evidence),
        RingCommand::HandOver(hand_over) => hand_over::decide(ring, hand_over),
        RingCommand::HandOvers(steps) => hand_over::decide_all(state, ring, steps),
        RingCommand::SetLiveness {
            suspect_ms,
            down_ms,
        } => {
            let liveness = ring.config.liveness.with(*suspect_ms, *down_ms).checked()?;
            Ok(vec![Event::LivenessSet(liveness)].into())
        }
        RingCommand::Abort { change } => abort::decide(ring, *change),
        RingCommand::Replan {
            transition,
            without,
        } => replan::decide(ring, *transition, without),
        RingCommand::Settle => advance::settle(ring),
        RingCommand::Availability {
            node,
            incarnation,
            availability,
            others,
        } => suspension::availability(state, ring, (node, *incarnation), others, *availability),
        RingCommand::Maintain {
            node,
            for_ms,
            accept,
        } => maintain::decide(state, ring, now_ms, node, *for_ms, *accept),
        RingCommand::Restart { node, for_ms } => maintain::restart(ring, now_ms, node, *for_ms),
        RingCommand::Rebuild { node, stopped } => rebuild::allow(ring, node, stopped.as_deref()),
        RingCommand::CancelRebuild { node } => rebuild::cancel(ring, node),
        RingCommand::FinishRebuild { node, incarnation } => {
            rebuild::finish(ring, node, *incarnation)
        }
        RingCommand::Pause { reason } => suspension::pause(ring, reason.as_ref()),
        RingCommand::AutoRemove { after_ms } => suspension::auto_remove(state, ring, *after_ms),
        RingCommand::SetBalance { mode, every_ms, by } => {
            balance::configure(state, ring, *mode, *every_ms, *by)
        }
        RingCommand::AbortRound {
            transition,
            node,
            cause,
        } => balance::abort_round(ring, *transition, node, *cause),
        RingCommand::Balance {
            base_layout_epoch,
            moves,
        } => balance::start_round(name, ring, *base_layout_epoch, moves),
        RingCommand::Hold { reason } => suspension::hold(ring, reason.as_ref()),
        RingCommand::DiscardRetained { node } => permit::discard(ring, node.as_ref()),
        RingCommand::Permit { copies, evidence } => permit::permit(ring, now_ms, copies, evidence),
        RingCommand::Released { copies } => permit::released(ring, copies),
        RingCommand::WindowRanOut { change } => expiry::ran_out(ring, *change),
        RingCommand::BeginEmpty {
            base_layout_epoch,
            lists,
            evidence,
        } => begin::decide(name, ring, *base_layout_epoch, lists, evidence),
        RingCommand::Reassign {
            change,
            lists,
            is_stateless,
        } => {
            let loses_state = state.rules().hands_over_at_exit && !is_stateless;
            expiry::reassign(ring, *change, lists, loses_state)
        }
        RingCommand::StorePlan {
            changes,
            base_layout_epoch,
            assigner_version,
            target,
        } => plan::store(
            name,
            ring,
            changes,
            *base_layout_epoch,
            *assigner_version,
            target,
        ),
        RingCommand::CommitPlan { plan } => plan::commit(name, ring, *plan),
        RingCommand::DropPlan { plan } => plan::drop(ring, *plan),
        RingCommand::SetTimes { soak_ms, grace_ms } => {
            housekeeping::set_times(ring, *soak_ms, *grace_ms)
        }
        RingCommand::SetWarmUp { warm_up } => housekeeping::set_warm_up(ring, *warm_up),
        RingCommand::Forget { node } => housekeeping::forget(ring, node),
        RingCommand::Delete { force } => housekeeping::delete(name, ring, *force),
        RingCommand::Adopt(part) => recovery::adopt(state, name, ring, part),
        RingCommand::External(_) => Err(Rejection::NotExternal { ring: name.clone() }),
    }
}

/// Whether a command uses slot numbers or starts work that does. A conversion blocks such commands.
fn uses_slot_numbers(command: &RingCommand) -> bool {
    match command {
        RingCommand::Change { .. }
        | RingCommand::ChangeBySteps { .. }
        | RingCommand::Convert { .. }
        | RingCommand::Repartition { .. }
        | RingCommand::BeginCutover { .. }
        | RingCommand::Unseal { .. }
        | RingCommand::Requeue { .. }
        | RingCommand::Start { .. }
        | RingCommand::Realign { .. }
        | RingCommand::Advance { .. }
        | RingCommand::HandOver(_)
        | RingCommand::HandOvers(_)
        | RingCommand::PromoteIncoming { .. }
        | RingCommand::Salvage { .. }
        | RingCommand::Refill(_)
        | RingCommand::Requested { .. }
        | RingCommand::RenewTerms { .. }
        | RingCommand::Evacuate { .. }
        | RingCommand::Permit { .. }
        | RingCommand::Released { .. }
        | RingCommand::BeginEmpty { .. }
        | RingCommand::Reassign { .. }
        | RingCommand::Balance { .. }
        | RingCommand::StorePlan { .. }
        | RingCommand::CommitPlan { .. } => true,
        RingCommand::Create { .. }
        | RingCommand::Found { .. }
        | RingCommand::Register(_)
        | RingCommand::SetEndpoint { .. }
        | RingCommand::SetService { .. }
        | RingCommand::SetKeepOnRestart { .. }
        | RingCommand::SetLoss { .. }
        | RingCommand::FinishConversion { .. }
        | RingCommand::AbortConversion { .. }
        | RingCommand::AbortRepartition
        | RingCommand::Abort { .. }
        | RingCommand::Replan { .. }
        | RingCommand::RefuseJoin { .. }
        | RingCommand::AcceptUnreadable(_)
        | RingCommand::KeepForeignKeys(_)
        | RingCommand::AbortUnreadable { .. }
        | RingCommand::AbortRound { .. }
        | RingCommand::RecordCold { .. }
        | RingCommand::SetSelfService { .. }
        | RingCommand::Settle
        | RingCommand::SetTimes { .. }
        | RingCommand::SetWarmUp { .. }
        | RingCommand::Forget { .. }
        | RingCommand::Delete { .. }
        | RingCommand::BeginRecovery { .. }
        | RingCommand::Adopt(_)
        | RingCommand::External(_)
        | RingCommand::SetLiveness { .. }
        | RingCommand::Availability { .. }
        | RingCommand::Maintain { .. }
        | RingCommand::Restart { .. }
        | RingCommand::Rebuild { .. }
        | RingCommand::CancelRebuild { .. }
        | RingCommand::FinishRebuild { .. }
        | RingCommand::Pause { .. }
        | RingCommand::Hold { .. }
        | RingCommand::AutoRemove { .. }
        | RingCommand::SetBalance { .. }
        | RingCommand::DiscardRetained { .. }
        | RingCommand::WindowRanOut { .. }
        | RingCommand::DropPlan { .. } => false,
    }
}
