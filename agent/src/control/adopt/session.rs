//! Sets up the staging replicas and transfers of the running transition or repartition.

use annulus_ring::{SessionId, Slot, Step, copies::Held};
use tracing::info;

use super::{Adopter, Current, StepError};
use crate::{control::wire::View, transfer::repartition};

impl Adopter {
    /// Starts and stops the tasks of the running session, and opens its staging replicas.
    pub(super) async fn reconcile(&mut self) -> Result<(), StepError> {
        let Some(Current { view, own }) = self.current.clone() else {
            return Ok(());
        };
        let transition = &view.lookup.snapshot().transition;
        let session = transition
            .as_ref()
            .map(|transition| SessionId::from(transition.id))
            .or(view.repartition.map(|running| running.session));
        let step = transition.as_ref().map(|transition| transition.step);
        if self.reconciled == Some((session, step, own)) {
            return Ok(());
        }
        self.reconciled = None;
        if session != self.session {
            self.work.close_session().await;
            self.shared.board.session(session);
            self.session = session;
        }
        if view.is_provisional {
            // Only a leader can use a new transfer, and only its directive says if the ring is paused.
            if step >= Some(Step::Switched) {
                self.work.close_session().await;
            }
            return Ok(());
        }
        let held = self.held().await?;
        for over in held.sessions() {
            if Some(over) != session {
                self.gone.entry(over).or_insert(view.epoch());
            }
        }
        if let (Some(session), Some(own), Some(step)) = (session, own, step)
            && step < Step::Switched
        {
            let gained = view.slot_facts().gained(own);
            self.open(session, &gained, &held, &view).await?;
            if step == Step::Joint && self.shared.guard.trust().repairs_cache {
                // A copy that ended after the last catch-up could lack later writes.
                self.work.close_session().await;
            }
        } else if let (Some(running), Some(own)) = (view.repartition, own) {
            self.open_repartition(running, &view, own).await?;
        } else {
            self.work.close_session().await;
        }
        if view.repartition.is_none() {
            repartition::checkpoint::remove(&self.shared.config.dir);
        }
        self.reconciled = Some((session, step, own));
        Ok(())
    }

    async fn open(
        &mut self,
        session: SessionId,
        gained: &[Slot],
        held: &Held,
        view: &View,
    ) -> Result<(), StepError> {
        if gained.is_empty() {
            return Ok(());
        }
        let missing: Vec<Slot> = gained
            .iter()
            .copied()
            .filter(|slot| !held.staging.contains_key(&(session, *slot)))
            .collect();
        if !missing.is_empty() {
            // First persist that this node holds replicas, so that an empty store later counts as data
            // loss.
            self.remember(|known| known.held = true).await?;
            let count = missing.len();
            self.shared
                .store
                .call(move |store| store.open_staging(session, 1, &missing))
                .await?;
            info!(%session, count, "created staging replicas");
        }
        for slot in gained {
            let holding = held.staging.get(&(session, *slot));
            // A replica from before a repartition holds the keys of other slots.
            let usable =
                |kept: &SessionId| view.cutover.is_none_or(|cutover| cutover.session < *kept);
            self.work
                .gain(session, *slot, holding, held.kept(*slot).filter(usable));
        }
        Ok(())
    }
}
