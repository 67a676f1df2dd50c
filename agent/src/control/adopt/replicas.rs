//! Creates, promotes, demotes and retains the store's replicas, as a view requires.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Epoch, Handle, SessionId, Slot, Step};
use tracing::{error, info, warn};

use super::{Adopter, StepError};
use crate::{
    control::{wire::View, witness::distrust_old_store},
    guard::trust::shared_slots,
    types::simulated,
};

impl Adopter {
    /// Makes the replica changes that must precede `view`. Returns the slots that cannot be served.
    pub(super) async fn prepare(
        &mut self,
        view: &View,
        own: Handle,
        ever_held: bool,
    ) -> Result<BTreeSet<Slot>, StepError> {
        let mut held = self.held().await?;
        if !ever_held && !held.nothing() {
            // The process stopped after opening its first replicas, but before recording that.
            self.remember(|known| known.held = true).await?;
        }
        // This must precede the start of any term, which would raise an old store's watermarks.
        let (shared, next) = (self.shared.clone(), self.node_view(view, Some(own)));
        if distrust_old_store(&shared, &next).await? {
            simulated::blocking(move || shared.marks.advance()).await??;
            if view.terms.may_lose_entries() {
                held = self.held().await?;
            }
        }
        self.shared.marks.get().store.is_checked = true;
        self.shared.stop_earlier_damage(&next);
        let acked = self.acked();
        let mut plan = view.slot_facts().before(own, &held, ever_held, acked);
        // The store may have lost its files, or be a backup from before the transition that gave it a slot.
        // The empty replica stays untrusted until it has been filled from the owner.
        let trust = self.shared.guard.trust();
        let can_recreate = |slot: &Slot| {
            trust.is_old(&next, *slot)
                && !next.owns(*slot)
                && next.sets(*slot).read_set().contains(&own)
                && !held.live.contains_key(slot)
        };
        let recreated = BTreeSet::from_iter(plan.unheld.iter().copied().filter(can_recreate));
        if !recreated.is_empty() {
            // After a crash, only the marks show that these replicas are incomplete.
            let shared = self.shared.clone();
            simulated::blocking(move || shared.marks.advance()).await??;
        }
        // After the switch, a leftover staging replica would be mistaken for a newer copy than the
        // recreated one, so it is dropped below.
        let running = (view.lookup.snapshot().transition.as_ref())
            .filter(|transition| transition.step == Step::Switched)
            .map(|transition| SessionId::from(transition.id));
        let unfinished = running.filter(|session| {
            (recreated.iter()).any(|slot| held.staging.contains_key(&(*session, *slot)))
        });
        plan.found.extend(&recreated);
        plan.unheld.retain(|slot| !recreated.contains(slot));
        if !view.is_provisional {
            self.retain(plan.retain, view.epoch()).await?;
        }
        for (session, slots) in plan.promote {
            let count = slots.len();
            self.shared
                .store
                .call(move |store| store.promote(session, &slots))
                .await?;
            info!(%session, epoch = %view.epoch(), count, "promoted staging replicas");
        }
        if let Some(session) = unfinished {
            let store = &self.shared.store;
            store.call(move |store| store.drop_staging(session)).await?;
        }
        if let Some((session, slots)) = plan.demote {
            let count = slots.len();
            self.shared
                .store
                .call(move |store| store.demote(session, &slots))
                .await?;
            info!(%session, epoch = %view.epoch(), count, "rolling back, demoted replicas to staging");
        }
        plan.begin
            .retain(|(slot, _)| !trust.is_inheritable(&next, *slot));
        let (found, begin) = (plan.found, plan.begin);
        // A store with a service keeps its data elsewhere, and only its list of replicas is empty after a restart.
        let reopens = ever_held && held.nothing() && self.shared.store.inner().service().is_some();
        if !found.is_empty() && !reopens {
            info!(epoch = %view.epoch(), count = found.len(), "created empty replicas for bootstrapped or recreated slots");
        }
        let creates_replicas = !found.is_empty();
        if creates_replicas && ever_held && held.nothing() {
            self.report_empty_cache(view, found.len());
        }
        if creates_replicas || !begin.is_empty() {
            self.shared
                .store
                .call(move |store| {
                    if !found.is_empty() {
                        store.open_live(&found)?;
                    }
                    if !begin.is_empty() {
                        store.begin_reign(&begin)?;
                    }
                    Ok(())
                })
                .await?;
        }
        if creates_replicas {
            self.remember(|known| known.held = true).await?;
        }
        Ok(plan.unheld)
    }

    /// Reports a cache whose store has lost all its replicas while the process was stopped. A store with a service
    /// keeps its entries elsewhere, and reports their loss itself.
    fn report_empty_cache(&self, view: &View, slots: usize) {
        let is_starting = self.current.is_none() && !self.renamed;
        if view.terms.may_lose_entries()
            && is_starting
            && self.shared.store.inner().service().is_none()
        {
            let message = format!(
                "{slots} slot(s) lost their entries, because the node started with an empty store"
            );
            warn!("{message}");
            self.shared.guard.report_reset(&message, true, None);
        }
    }

    /// Records the missing replicas that an owner can refill as old, so that they are recreated. A slot that this
    /// node owns is left alone until it has failed over. If it cannot, putting the store's files back restores it.
    pub(super) fn distrust_missing(&self) {
        if self.unheld.is_empty() {
            return;
        }
        let (view, trust) = (self.shared.guard.view(), self.shared.guard.trust());
        let lost = Vec::from_iter(shared_slots(&view).filter(|slot| {
            self.unheld.contains(slot) && !view.owns(*slot) && !trust.is_old(&view, *slot)
        }));
        if !lost.is_empty() {
            warn!(epoch = %view.epoch(), count = lost.len(), "the store has lost replicas, refilling them from their owners");
            self.shared.add_old(&view, lost);
            self.shared.found_old.notify_one();
        }
    }

    /// Retains the replicas that `view` took away, and returns how many of the others lag.
    pub(super) async fn retain_unassigned(
        &mut self,
        view: &View,
        own: Option<Handle>,
    ) -> Result<u32, StepError> {
        let mut held = self.held().await?;
        let lost = own
            .map(|own| view.slot_facts().given_up(own, &held))
            .unwrap_or_default();
        if !lost.is_empty() {
            self.retain(lost, view.epoch()).await?;
            held = self.held().await?;
        }
        if !held.retained.is_empty() {
            self.note_retained().await?;
        }
        Ok(own.map_or(0, |own| view.slot_facts().behind(own, &held)))
    }

    /// Turns live replicas into retained ones, which are never served.
    async fn retain(
        &mut self,
        copies: BTreeMap<SessionId, Vec<Slot>>,
        epoch: Epoch,
    ) -> Result<(), StepError> {
        for (session, slots) in copies {
            let count = slots.len();
            self.shared
                .store
                .call(move |store| store.retain(session, &slots))
                .await?;
            if self
                .shared
                .guard
                .refill_terms()
                .is_some_and(|terms| terms.running)
            {
                info!(%epoch, count, "refilling replicas that have lost their entries");
            } else if session == SessionId(0) {
                error!(%epoch, count, "replicas were unassigned by an unknown transition, retaining them");
            } else {
                info!(%session, %epoch, count, "retaining replicas until their deletion is authorized");
            }
        }
        Ok(())
    }

    async fn note_retained(&mut self) -> Result<(), StepError> {
        let held = self.held().await?;
        self.shared.board.retained(held.retained);
        Ok(())
    }
}
