//! Purges the slots of a cache whose writers may have left this node out, because it was marked down.
//!
//! The leader marks a cache node up only after it has acknowledged an epoch in which it is down. A node may
//! therefore skip any epochs, and still adopts at least one view of each time that it was down.

use std::collections::BTreeSet;

use annulus_ring::{Availability, Epoch, Generation, Handle, Slot, Step};
use tracing::warn;

use super::{Adopter, StepError};
use crate::{
    control::wire::View,
    guard::{NodeView, trust::written_slots},
};

/// The last view for which the store was purged, or needed no purge.
#[derive(Clone, Copy, Debug)]
pub(super) struct Checked {
    generation: Generation,
    epoch: Epoch,
    may_be_down: bool,
}

impl Adopter {
    /// Deletes the entries that may be outdated under `view`. The guard must adopt `view` only afterward.
    pub(super) async fn purge_missed_writes(
        &mut self,
        view: &View,
        own: Handle,
    ) -> Result<(), StepError> {
        if view.terms.writes_to_quorum() || !self.shared.store.inner().needs_purges() {
            return Ok(());
        }
        let known = self.shared.identity.get();
        let checked = self.checked.unwrap_or(Checked {
            generation: known.generation,
            epoch: known.adopted,
            // An earlier process may have stopped while the node was down, or in the middle of a purge.
            may_be_down: view.order() != (known.generation, known.adopted),
        });
        let next = self.node_view(view, Some(own));
        let down_epoch = self.shared.guard.down_epoch();
        let slots = checked.outdated_slots(&next, down_epoch, view.kept_generation);
        if known.held && !slots.is_empty() {
            self.purge(next.clone(), slots).await?;
        }
        self.checked = Some(Checked {
            generation: view.generation(),
            epoch: view.epoch(),
            may_be_down: is_down(&next),
        });
        Ok(())
    }

    async fn purge(&mut self, view: NodeView, slots: BTreeSet<Slot>) -> Result<(), StepError> {
        // A running copy may have read its entries before a missed write, so none may be restored after the purge.
        self.reconciled = None;
        self.work.close_session().await;
        let spoils_move = slots.iter().any(|slot| move_relies_on(&view, *slot));
        let (epoch, count) = (view.epoch(), slots.len());
        let spoiled = view.session().filter(|_| spoils_move);
        let store = &self.shared.store;
        store
            .call_alone(move |store| store.purge_outdated(&view, &slots))
            .await?;

        let guard = &self.shared.guard;
        if let Some(session) = spoiled {
            guard.add_warm_up_loss(session, |loss| loss.purged = true);
        }
        let message = format!("{count} slot(s) were emptied, because they may have missed writes");
        warn!(%epoch, "{message}");
        guard.report_reset(&message, true, None);
        Ok(())
    }
}

impl Checked {
    /// The slots of `view` that may have missed a write since this check. `down_epoch` marked the node down,
    /// and `kept` is the oldest generation whose entries have survived the ring's recoveries.
    fn outdated_slots(
        self,
        view: &NodeView,
        down_epoch: Option<Epoch>,
        kept: Option<Generation>,
    ) -> BTreeSet<Slot> {
        // The node may have been down in epochs that the recovery has lost.
        let has_lost_history =
            self.generation < view.generation() && kept.is_none_or(|kept| self.generation < kept);
        // Owners that have yet to learn that the node is up still leave it out, so the view that marks it up
        // counts too.
        let was_skipped = self.may_be_down || is_down(view);
        if !has_lost_history && !was_skipped {
            return BTreeSet::new();
        }
        let intact_at = down_epoch.filter(|_| !self.may_be_down);
        let intact_at = intact_at.unwrap_or(self.epoch);
        let mut slots = written_slots(view);
        slots.retain(|slot| {
            // Every write passes through the owner.
            let owned_throughout = view.owns(*slot) && view.reign(*slot) <= intact_at;
            let is_shared = view.sets(*slot).write_set().len() > 1;
            (was_skipped && !owned_throughout) || (has_lost_history && is_shared)
        });
        slots
    }
}

fn is_down(view: &NodeView) -> bool {
    let member = view.own.and_then(|own| view.lookup.as_ref()?.member(own));
    member.is_some_and(|member| member.availability == Availability::Down)
}

/// Whether the running move needs this node's entries of `slot`: as its copy, or for a rollback.
fn move_relies_on(view: &NodeView, slot: Slot) -> bool {
    let sets = view.sets(slot);
    let is_listed = |replicas: &[Handle]| view.own.is_some_and(|own| replicas.contains(&own));
    match sets.step {
        Some(Step::Copying | Step::CatchingUp | Step::Verified | Step::Joint) => {
            !is_listed(sets.old)
        }
        Some(Step::Switched) => !is_listed(sets.new),
        Some(Step::Prepared | Step::Writing | Step::FlippingBack) | None => false,
    }
}
