//! Acknowledges an epoch to the leader, once the requests of older views have ended.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Position, SessionId, Slot, Step, copies::changed_since};
use tracing::{info, warn};

use super::{Adopter, Current, StepError};
use crate::{control::wire::View, store::RangeStore};

impl Adopter {
    /// After older requests have drained: retains unassigned replicas, then syncs and reports the ack.
    pub(super) async fn drained(&mut self) -> Result<(), StepError> {
        let Some(Current { view, own }) = self.current.clone() else {
            return Ok(());
        };
        let known = self.shared.identity.get();
        let epoch = view.epoch();
        if view.is_provisional {
            if view.order() == (known.generation, known.adopted) {
                // An earlier process has committed and acknowledged this epoch.
                self.commit(&view, own).await?;
            }
            self.uncommitted = false;
            let gauge = &self.shared.metrics.epoch;
            gauge.set(i64::try_from(epoch.0).unwrap_or(i64::MAX));
            return Ok(());
        }
        let behind = match self.new_terms.take() {
            _ if view.terms.service_holds_slots() => 0,
            Some(slots) => {
                let lacking = self.lacking_base(&view, Vec::from_iter(slots)).await?;
                self.shared.board.behind_count().max(lacking.len() as u32)
            }
            None => self.retain_unassigned(&view, own).await?,
        };
        // Do this before the ack is persisted, so that a failure here is retried with the ack.
        self.joint(&view, own).await?;
        self.commit(&view, own).await?;
        let snapshot = view.lookup.snapshot().clone();
        let (generation, cluster_id) = (view.generation(), snapshot.cluster_id);
        self.remember(move |known| {
            known.generation = generation;
            known.adopted = epoch;
            known.cluster_id = Some(cluster_id);
        })
        .await?;
        let changed = changed_since(&view.last_changes, known.adopted)
            .into_iter()
            .collect();
        self.shared.board.forget_comparisons(&changed);
        // Report lagging replicas with the ack of a new term, instead of after the next periodic check.
        self.shared.board.behind(behind);
        self.shared.board.adopted(epoch);
        self.uncommitted = false;
        self.new_terms = Some(BTreeSet::new());
        self.shared
            .metrics
            .epoch
            .set(i64::try_from(epoch.0).unwrap_or(i64::MAX));
        self.shared.metrics.adoptions.inc();
        if let Some(since) = self.pending_since.take() {
            let seconds = since.elapsed().as_secs_f64();
            self.shared.telemetry.adoption_seconds.observe(seconds);
        }
        self.shared.status.send_modify(|status| {
            status.adopted = epoch;
            status.member = own.is_some();
        });
        info!(%epoch, step = ?snapshot.transition.as_ref().map(|transition| transition.step), "acknowledged epoch");
        if std::mem::take(&mut self.renamed) {
            // Reconnect, because a new control stream starts with a full report.
            self.shared.rejected.notify_one();
        }
        Ok(())
    }

    async fn commit(&mut self, view: &View, own: Option<Handle>) -> Result<(), StepError> {
        let adopted = self.node_view(view, own);
        let commit = move |store: &dyn RangeStore| store.commit_epoch(&adopted);
        Ok(self.shared.store.call(commit).await?)
    }

    /// Logs the slots whose requests block the ack, because a missing ack holds up the whole ring.
    pub(super) fn warn_if_stalled(&self) {
        if self.drain.is_none() {
            return;
        }
        let slots = self.shared.guard.not_drained(&self.drains);
        if !slots.is_empty() {
            let (epoch, acked) = (self.epoch(), self.acked());
            let some = &slots[..slots.len().min(8)];
            warn!(%epoch, %acked, count = slots.len(), ?some, "requests from an earlier epoch are still in flight");
        }
    }

    /// In the joint step, reports the last write position of each moving slot that this node owns.
    async fn joint(&mut self, view: &View, own: Option<Handle>) -> Result<(), StepError> {
        self.joint_trusted = None;
        let snapshot = view.lookup.snapshot();
        let (Some(own), Some(transition)) = (own, &snapshot.transition) else {
            return Ok(());
        };
        if transition.step != Step::Joint || !view.terms.verifies_copies() {
            return Ok(());
        }
        let quorums = snapshot.quorums();
        let guard = &self.shared.guard;
        // A restored directory would report a position below writes that were acknowledged.
        let (owned, untrusted): (Vec<Slot>, Vec<Slot>) = transition
            .target
            .iter()
            .map(|change| change.slot)
            // A missing replica has no position, and must not hold up the ack that a failover needs.
            .filter(|slot| !self.unheld.contains(slot))
            .filter(|slot| {
                let sets = snapshot.sets(*slot);
                // Report the position only if some replica must catch up to it.
                let asked = sets.gainers().next().is_some() || sets.stayers_must_prove(quorums);
                sets.owner() == Some(own) && asked
            })
            .partition(|slot| guard.is_trusted(*slot));
        if !untrusted.is_empty() {
            self.joint_trusted = Some(Box::pin(guard.trusted(untrusted)));
        }
        let positions = self.positions(owned.clone()).await?;
        let session = SessionId::from(transition.id);
        for (slot, position) in owned.into_iter().zip(positions) {
            self.shared
                .board
                .update_replica(session, slot, |progress| progress.joint = Some(position));
        }
        Ok(())
    }

    pub(super) async fn positions(&mut self, slots: Vec<Slot>) -> Result<Vec<Position>, StepError> {
        let read = move |store: &dyn RangeStore| {
            slots
                .iter()
                .map(|slot| store.last_position(*slot))
                .collect()
        };
        Ok(self.shared.store.call(read).await?)
    }
}
