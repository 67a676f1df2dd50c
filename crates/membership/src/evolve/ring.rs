//! Applies each event of a ring.

use annulus_ring::{Step, TransitionId};

use crate::model::{
    ChangePhase, Conversion, Event, Loss, Recovery, RingState, StateLoss, Suspension,
};

impl RingState {
    /// Applies one event. If the entry publishes a snapshot, `self.epoch` is already the new epoch.
    pub(super) fn evolve(&mut self, event: &Event, now_ms: u64, wall_ms: u64) {
        match event {
            Event::Initialised { .. }
            | Event::Ticked { .. }
            | Event::LevelRaised { .. }
            | Event::ServerRetired { .. }
            | Event::Recorded { .. }
            | Event::IdentityRevoked { .. }
            | Event::IdentityRestored { .. }
            | Event::RingDeleted { .. }
            | Event::RingCreated { .. } => {}
            Event::RecoveryBegun { reason, generation } => {
                self.recovery = Some(Recovery::new(reason, wall_ms, *generation));
            }
            Event::AdoptionStaged { text } => {
                if let Some(recovery) = &mut self.recovery {
                    recovery.staged.clone_from(text);
                }
            }
            Event::Adopted { ring } => self.clone_from(ring),
            Event::RepartitionBegun(repartition) => {
                self.last_transition = TransitionId(repartition.session.0);
                self.repartition = Some(repartition.clone());
            }
            Event::RepartitionAborted => self.repartition = None,
            Event::Unsealed => self.unseal(now_ms),
            Event::TimesSet { soak_ms, grace_ms } => {
                self.config.soak_ms = *soak_ms;
                self.config.grace_ms = *grace_ms;
            }
            Event::WarmUpSet { warm_up, .. } => self.config.warm_up = *warm_up,
            Event::NodeForgotten { node } => self.forget(node),
            Event::Registered { node, registered } => self.register(node, registered),
            Event::ServiceChanged { node, service } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.service.clone_from(service);
                }
            }
            Event::LossSet(node, birth, report) => {
                self.losses.retain(|loss| !loss.is_from(node, *birth));
                self.losses.extend(report.clone().map(|report| Loss {
                    node: node.clone(),
                    birth: *birth,
                    report,
                }));
            }
            Event::KeepOnRestartSet(node, keeps) => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.keeps_on_restart = *keeps;
                }
            }
            Event::EndpointChanged { node, endpoint } => self.set_endpoint(node, endpoint),
            Event::Founded {
                members,
                target,
                buckets,
                changes,
            } => self.bootstrap(members, target, buckets, changes),
            Event::ChangeAccepted { id, change, after } => self.accept(*id, change, *after),
            Event::ChangeRefused { id, rejection } => {
                self.set_phase(*id, ChangePhase::Refused(rejection.clone()));
            }
            Event::ChangeAttributed { id, by } => {
                if let Some(record) = self.changes.get_mut(id) {
                    record.by = *by;
                }
            }
            Event::ColdRecorded(transition, cold) => self.record_cold(*transition, *cold),
            Event::UnreadableAccepted(id) => {
                if let Some(record) = self.changes.get_mut(id) {
                    record.accepts_unreadable = true;
                }
            }
            Event::ForeignKeysKept(id) => {
                if let Some(record) = self.changes.get_mut(id) {
                    record.keeps_foreign_keys = true;
                }
            }
            Event::PausePassed(id) => {
                if let Some(record) = self.changes.get_mut(id) {
                    record.passes_pause = true;
                }
            }
            Event::UnreadableFound(id, node, cause) => {
                if let Some(record) = self.changes.get_mut(id) {
                    // A running change ends with its transition, which may have to roll back first.
                    if record.phase == ChangePhase::Queued {
                        record.phase = ChangePhase::Aborted;
                    }
                    record.unreadable_on = Some(node.clone());
                    record.drop_cause = *cause;
                }
            }
            Event::SelfServiceSet(allowed) => self.sidecars.self_service = *allowed,
            Event::TermsRenewed { node, instance } => self.renew_terms(node, instance),
            &Event::StateLost {
                ref node,
                slots,
                is_removal,
            } => {
                let at_ms = wall_ms;
                self.note_loss(
                    node,
                    StateLoss {
                        slots,
                        is_removal,
                        at_ms,
                    },
                );
            }
            Event::ChangeDone { id } => self.set_phase(*id, ChangePhase::Done),
            Event::ChangeWithdrawn { id } => self.set_phase(*id, ChangePhase::Aborted),
            Event::TransitionStarted { .. } => self.start_transition(event, now_ms),
            Event::StepEntered { step } => self.enter(*step, now_ms),
            Event::FlipBackBegun { change } => self.roll_back(*change, now_ms),
            Event::RollbackBegun => {
                self.blame_rollback();
                self.enter(Step::FlippingBack, now_ms);
            }
            Event::SettleAsked => {
                if let Some(transition) = &mut self.transition {
                    transition.settle_now = true;
                }
            }
            Event::ChainEnded => self.end_chain(),
            Event::Settled => self.settle(now_ms),
            Event::TransitionAborted { change } => self.abort(*change),
            Event::TransitionInterrupted { dead } => self.interrupt(dead.as_ref()),
            Event::Salvaged { failed } => {
                self.blame_rollback();
                self.salvage(failed, now_ms);
            }
            Event::BatchStarted { batch } => self.start_batch(batch),
            Event::FailoverBegun { batch } => self.begin_failover(batch),
            Event::BatchCommitted { batch, lists } => self.commit_batch(*batch, lists),
            Event::IncomingPromoted { successor, slots } => {
                self.promote_incoming(*successor, slots)
            }
            Event::BatchAborted { batch } => {
                self.batches.0.remove(batch);
            }
            Event::LivenessSet(liveness) => self.config.liveness = *liveness,
            Event::RetainedDiscarded { node } => self.discard_retained(node.as_ref()),
            Event::Permitted { copies } => self.permit(copies),
            Event::WindowRanOut { change } => {
                if let Some(record) = self.changes.get_mut(change) {
                    record.ran_out = true;
                }
            }
            Event::BegunEmpty { lists } => self.begin_empty(lists),
            Event::Released { copies } => self.release(copies),
            Event::AvailabilityChanged { node, availability } => {
                if let Some(member) = self.members.get_mut(node) {
                    member.availability = *availability;
                }
                self.down_epochs.remove(node);
            }
            Event::DownEpochRecorded { node } => {
                self.down_epochs.insert(node.clone(), self.epoch);
            }
            Event::PauseSet { reason } => self.paused = suspension(reason.as_ref(), wall_ms),
            Event::AutoRemovalRecorded(node) => self.record_auto_removal(node, now_ms, wall_ms),
            Event::AutoRemoveSet { after_ms } => self.auto_remove_ms = *after_ms,
            Event::BalanceSet(settings) => {
                self.balance.settings = *settings;
                self.balance.failures.clear();
            }
            Event::BalanceRoundFailed(node, cause) => self.balance.note_failure(node, *cause),
            Event::BalanceRoundStarted(moves) => {
                if let Some(transition) = &mut self.transition {
                    transition.balances = true;
                    transition.origin.clear();
                }
                let transition = self.cache_round().map(|round| round.id);
                self.balance.start_round(moves.clone(), transition, wall_ms);
            }
            Event::HoldSet { reason } => self.held = suspension(reason.as_ref(), wall_ms),
            Event::MaintenanceSet {
                node,
                until_ms,
                by_node,
                keeps_keys,
            } => self.set_maintenance(node, *until_ms, *by_node, *keeps_keys, wall_ms),
            Event::DirectoryLost { node, lost } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.lost = *lost;
                }
            }
            Event::RebuildFinished { node } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.rebuilding = false;
                }
            }
            Event::MemberRebuilt { node } => self.rebuild(node),
            Event::ConversionBegun { to } => {
                self.last_changes.fill(self.epoch);
                self.conversion = Some(Conversion {
                    to: *to,
                    begun: self.epoch,
                    since_ms: wall_ms,
                });
            }
            Event::Converted => self.convert(now_ms),
            Event::ConversionAborted => {
                self.last_changes.fill(self.epoch);
                self.conversion = None;
            }
            Event::PlanStored { id, plan } => self.store_plan(*id, plan, wall_ms),
            Event::PlanCommitted { id, changes } => {
                if let Some(plan) = self.plans.get_mut(id) {
                    plan.committed.clone_from(changes);
                }
            }
            Event::PlanDropped { id } => {
                self.plans.remove(id);
            }
            Event::Refill(command) => self.evolve_refill(command, now_ms),
            Event::External(event) => self.evolve_external(event, now_ms, wall_ms),
            Event::MemberRemoved { node } => self.remove_member(node),
        }
    }
}

fn suspension(reason: Option<&String>, since_ms: u64) -> Option<Suspension> {
    reason.map(|reason| Suspension {
        reason: reason.clone(),
        since_ms,
    })
}
