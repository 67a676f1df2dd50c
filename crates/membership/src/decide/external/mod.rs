//! Decides the commands of an external ring. Each command of other rings is shared, replaced or refused.

mod maintenance;
mod members;
mod owners;
mod tasks;
mod transition;

use annulus_ring::{Availability, RingName};

pub(crate) use self::transition::abort;
use super::Decision;
use crate::{
    model::{
        Event, Rejection, RingCommand, RingConfig, RingState, State,
        balance::Measure,
        external::{ExternalCommand, ExternalEvent, Move},
    },
    rules::{
        external::{NO_SOAK, too_few_slots, unsupported},
        modes::Operation,
    },
};

pub(super) fn decide(
    state: &State,
    name: &RingName,
    ring: &RingState,
    command: &RingCommand,
) -> Result<Decision, Rejection> {
    let shared = || {
        Ok(extend(
            state,
            ring,
            super::decide_shared(state, name, ring, command)?,
        ))
    };
    let needs = |operation| {
        state.require(&ring.config, operation)?;
        shared()
    };
    match command {
        RingCommand::External(command) => own(state, name, ring, command),
        RingCommand::Abort { change } => transition::abort(ring, *change),
        RingCommand::Availability {
            node,
            availability: Availability::Up,
            ..
        } if ring.is_force_removed(node) => Err(Rejection::TakenForDead { node: node.clone() }),
        RingCommand::Settle
        | RingCommand::SetTimes {
            soak_ms: Some(1..), ..
        } => unsupported(NO_SOAK),
        RingCommand::Create { .. }
        | RingCommand::Found { .. }
        | RingCommand::Change { .. }
        | RingCommand::ChangeBySteps { .. }
        | RingCommand::Start { .. }
        | RingCommand::Realign { .. }
        | RingCommand::Availability { .. }
        | RingCommand::Pause { .. }
        | RingCommand::Hold { .. }
        | RingCommand::DiscardRetained { .. }
        | RingCommand::StorePlan { .. }
        | RingCommand::CommitPlan { .. }
        | RingCommand::DropPlan { .. }
        | RingCommand::SetTimes { .. }
        | RingCommand::SetWarmUp { .. }
        | RingCommand::Forget { .. }
        | RingCommand::Delete { .. }
        | RingCommand::BeginRecovery { .. }
        | RingCommand::Adopt(_) => shared(),
        RingCommand::Convert { .. }
        | RingCommand::FinishConversion { .. }
        | RingCommand::AbortConversion { .. }
        | RingCommand::Repartition { .. }
        | RingCommand::BeginCutover { .. }
        | RingCommand::AbortRepartition => needs(Operation::Convert),
        RingCommand::SetBalance { by, .. } => {
            let by = by.or(ring.balance.settings.by).unwrap_or_default();
            needs(Operation::Balance(by))
        }
        RingCommand::Balance { .. } if ring.balances_by_copying() => shared(),
        RingCommand::Balance { .. } => Err(ring.mode().refusal(Operation::Balance(Measure::Bytes))),
        RingCommand::SetLiveness { .. } | RingCommand::AutoRemove { .. } => {
            needs(Operation::FailureDetection)
        }
        RingCommand::Maintain { .. } => needs(Operation::Maintenance),
        RingCommand::Restart { .. } => Err(ring.mode().refusal(Operation::Maintenance)),
        RingCommand::Rebuild { .. }
        | RingCommand::CancelRebuild { .. }
        | RingCommand::FinishRebuild { .. } => needs(Operation::Rebuild),
        RingCommand::Requested { .. } | RingCommand::SetSelfService { .. } => {
            needs(Operation::SelfService)
        }
        RingCommand::Register(_)
        | RingCommand::SetEndpoint { .. }
        | RingCommand::SetService { .. }
        | RingCommand::SetKeepOnRestart { .. }
        | RingCommand::SetLoss { .. }
        | RingCommand::Unseal { .. }
        | RingCommand::Requeue { .. }
        | RingCommand::RenewTerms { .. }
        | RingCommand::Evacuate { .. }
        | RingCommand::PromoteIncoming { .. }
        | RingCommand::Salvage { .. }
        | RingCommand::Refill(_)
        | RingCommand::RefuseJoin { .. }
        | RingCommand::AcceptUnreadable(_)
        | RingCommand::KeepForeignKeys(_)
        | RingCommand::AbortUnreadable { .. }
        | RingCommand::AbortRound { .. }
        | RingCommand::RecordCold { .. }
        | RingCommand::Advance { .. }
        | RingCommand::HandOver(_)
        | RingCommand::HandOvers(_)
        | RingCommand::Replan { .. }
        | RingCommand::Permit { .. }
        | RingCommand::WindowRanOut { .. }
        | RingCommand::BeginEmpty { .. }
        | RingCommand::Reassign { .. }
        | RingCommand::Released { .. } => {
            unsupported("agents; declare its members (see `annulus node add --help`)")
        }
    }
}

pub(super) fn recreate(
    state: &State,
    name: &RingName,
    config: &RingConfig,
) -> Result<Decision, Rejection> {
    if !config.capabilities().has_movers {
        return Err(Rejection::NotExternal { ring: name.clone() });
    }
    let mut decision = state.create(name, config, true)?;
    let reason = "the ring was created again for its stores";
    decision
        .events
        .push(super::recovery::begun(reason, state.generation_floor));
    decision.notes.push(format!(
        "the ring is in recovery; run `annulus ring recover {name}` for the next steps"
    ));
    Ok(decision)
}

fn own(
    state: &State,
    name: &RingName,
    ring: &RingState,
    command: &ExternalCommand,
) -> Result<Decision, Rejection> {
    let events = match command {
        ExternalCommand::Declare {
            node,
            address,
            zone,
            weight,
        } => members::declare(ring, node, address, zone, *weight),
        ExternalCommand::SetAddress {
            node,
            old,
            new,
            stopped,
        } => members::set_address(ring, node, old, new, stopped),
        ExternalCommand::SetOwner {
            node,
            slots,
            expected_term,
        } => owners::report(state, ring, node, slots, *expected_term),
        ExternalCommand::Recreate { .. } => Err(Rejection::RingExists { ring: name.clone() }),
        ExternalCommand::Recover { reason, generation } => {
            let is_covered = ring
                .survey_token()
                .is_some_and(|token| token.generation >= *generation);
            Ok((!is_covered)
                .then(|| super::recovery::begun(reason, *generation))
                .into_iter()
                .collect())
        }
        ExternalCommand::Claim {
            id,
            task,
            mover,
            lease_ms,
            request,
        } => tasks::claim(state, ring, (*id, *task), mover, *lease_ms, *request),
        ExternalCommand::Finish { token, result } => tasks::finish(state, ring, *token, result),
        ExternalCommand::Open { slots } => transition::open(state, ring, slots),
        ExternalCommand::PlanOwners { transition, owners } => {
            transition::plan_owners(ring, *transition, owners)
        }
        ExternalCommand::Stop { transition } => ring
            .running(*transition)
            .map(|_| transition::stop(ring, None)),
        ExternalCommand::End { transition } => transition::end(ring, *transition),
        ExternalCommand::ExpectAudits => Ok(vec![ExternalEvent::AuditsExpected.into()]),
        ExternalCommand::RenewEpoch { needed } => Ok((ring.epoch < *needed)
            .then(|| ExternalEvent::EpochRenewed.into())
            .into_iter()
            .collect()),
        ExternalCommand::SetMoveLimit { moves } => transition::set_move_limit(*moves),
        ExternalCommand::EvenOwners if !ring.founded => {
            Err(Rejection::NotFounded { ring: name.clone() })
        }
        ExternalCommand::EvenOwners => Ok(vec![ExternalEvent::Evening(true).into()]),
        ExternalCommand::OwnersEven => Ok(vec![ExternalEvent::Evening(false).into()]),
        ExternalCommand::OpenHandover { owner, slots } => {
            owners::open_handover(ring, *owner, slots)
        }
        ExternalCommand::Redirect { id } => owners::redirect(state, ring, *id),
        ExternalCommand::Detour { transition, goals } => {
            transition::detour(ring, *transition, goals)
        }
    };
    events.map(Decision::from)
}

/// Adds what a shared decision means for the moves.
fn extend(state: &State, ring: &RingState, mut decision: Decision) -> Decision {
    let mut added: Vec<Event> = Vec::new();
    for event in &mut decision.events {
        match event {
            Event::Founded { members, .. } => {
                added.push(ExternalEvent::Bootstrapped.into());
                if ring.config.strategy.is_slots() {
                    let nodes = members
                        .iter()
                        .filter(|member| member.weight.get() > 0)
                        .count();
                    decision.notes.extend(too_few_slots(&ring.config, nodes));
                }
            }
            Event::MaintenanceSet { node, until_ms, .. } => {
                added.extend(maintenance::set(state, ring, node, until_ms.is_some()));
                if until_ms.is_none() && ring.is_down(node) {
                    decision.notes.push(format!(
                        "{node} is marked down, and gets no slots back until you run `annulus node up RING {node}` \
                         and `annulus ring even-owners RING`"
                    ));
                }
            }
            Event::PauseSet { reason: None } => added.push(ExternalEvent::Resumed.into()),
            // The quorums are only informational, so no slot moves for their sake.
            Event::TransitionStarted {
                requorum, target, ..
            } => {
                *requorum = None;
                target.retain(|change| change.to.as_slice() != ring.slots.list(change.slot));
            }
            Event::ChangeAccepted { change, .. } => {
                if let Some((node, _)) = change.forced_removal() {
                    added.extend(members::declare_dead(ring, node));
                }
            }
            Event::MemberRemoved { node } | Event::NodeForgotten { node } => {
                if ring.external.deletions(node).next().is_some() {
                    decision.notes.push(format!(
                        "{node} may still have copies of slots, which no task will delete"
                    ));
                }
                added.push(ExternalEvent::Waived(node.clone()).into());
            }
            _ => {}
        }
    }
    decision.events.extend(added);
    decision
}

/// Cancels the affected moves that have not switched, and reissues the tasks of the others.
fn outdate(ring: &RingState, is_affected: impl Fn(&Move) -> bool) -> Vec<Event> {
    let moves = ring
        .external
        .moves
        .iter()
        .filter(|(_, slot_move)| is_affected(slot_move));
    moves
        .map(|(id, _)| ExternalEvent::Outdated(*id).into())
        .collect()
}
