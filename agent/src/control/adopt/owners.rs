//! Adopts an epoch that changes only owners or liveness, without listing the store's replicas.
//! Writes to the slots of a handover or failover wait for such an epoch.

use std::collections::BTreeSet;

use annulus_ring::{Handle, Slot};

use super::{Adopter, StepError};
use crate::{
    control::wire::View,
    store::{Copy, StoreError},
};

/// The replicas of `own` that have a new term, or `None` if anything else changed for the store.
fn new_terms(old: &View, new: &View, own: Handle) -> Option<Vec<Slot>> {
    let step = |view: &View| {
        let transition = view.lookup.snapshot().transition.as_ref();
        transition.map(|transition| (transition.id, transition.step))
    };
    let shape = |view: &View| {
        (
            view.generation(),
            view.converted,
            view.converting,
            step(view),
        )
    };
    if shape(old) != shape(new) || old.begun_empty != new.begun_empty || old.epoch() >= new.epoch()
    {
        return None;
    }
    let (before, after) = (old.lookup.snapshot(), new.lookup.snapshot());
    let mut slots = Vec::new();
    for slot in after.layout.slots.slots() {
        let listed = after.layout.slots.list(slot).contains(&own);
        if listed != before.layout.slots.list(slot).contains(&own) {
            return None;
        }
        if old.reigns[slot.index()] != new.reigns[slot.index()] {
            if listed {
                slots.push(slot);
            } else if new.lookup.read_list(slot).contains(&own) {
                return None;
            }
        }
    }
    Some(slots)
}

impl Adopter {
    /// Starts the terms that `view` gives this node. Returns false if the view changes more than
    /// owners, so that all the store's replicas must be listed.
    pub(super) async fn prepare_owners(
        &mut self,
        view: &View,
        own: Option<Handle>,
    ) -> Result<bool, StepError> {
        let (Some(mut pending), Some(current), Some(own)) =
            (self.new_terms.take(), &self.current, own)
        else {
            return Ok(false);
        };
        let settled =
            current.own == Some(own) && self.unheld.is_empty() && view.terms.fences_failovers();
        let Some(slots) = settled
            .then(|| new_terms(&current.view, view, own))
            .flatten()
        else {
            return Ok(false);
        };
        let lacking = match self.lacking_base(view, slots).await {
            Err(StoreError::Missing { .. }) => return Ok(false),
            other => other?,
        };
        let owns = |slot: &Slot| view.lookup.sets(*slot).owner() == Some(own);
        let (owned, others): (BTreeSet<Slot>, BTreeSet<Slot>) = lacking.into_iter().partition(owns);
        let begin: Vec<_> = owned
            .into_iter()
            .map(|slot| (slot, view.reigns[slot.index()]))
            .collect();
        if !begin.is_empty() {
            self.shared
                .store
                .call(move |store| store.begin_reign(&begin))
                .await?;
        }
        pending.extend(others);
        self.new_terms = Some(pending);
        Ok(true)
    }

    /// Those of `slots` whose live replica has not reached the term that `view` names.
    pub(super) async fn lacking_base(
        &mut self,
        view: &View,
        slots: Vec<Slot>,
    ) -> Result<Vec<Slot>, StoreError> {
        let terms = view.reigns.clone();
        self.shared
            .store
            .call(move |store| {
                let mut lacking = Vec::new();
                for slot in slots {
                    let held = store.watermark(slot, Copy::Live)?.held;
                    if held.is_none_or(|held| held.reign < terms[slot.index()]) {
                        lacking.push(slot);
                    }
                }
                Ok(lacking)
            })
            .await
    }
}
