//! Opening a slot as its owner: after a start, and at the beginning of a reign.
//!
//! The last records of a copy may be held by this node alone: it was killed between its own commit
//! and the acknowledgement. An exact read must not show such a record before w members hold it, or
//! a later read elsewhere could miss it. So whatever lies above the last position that is known to
//! be acknowledged is pending again, and is sent again, before the slot is served.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use annulus_agent::{
    guard::{Admission, Intent, NodeView, Stamp},
    simulated,
};
use annulus_ring::Slot;

use crate::{
    lane::Lane,
    node::Node,
    refused::{Cause, Refused},
    write::Write,
};

impl Node {
    /// The slot's lane, open for the admission's reign.
    pub(crate) async fn open_lane(
        self: &Arc<Self>,
        admission: &Arc<Admission>,
    ) -> Result<Arc<Lane>, Refused> {
        let (slot, reign) = (admission.slot, admission.reign);
        let lane = self.lanes.of(slot);
        if lane.is_open(reign) {
            return Ok(lane);
        }
        let opening = lane.opening.lock().await;
        if lane.is_open(reign) {
            drop(opening);
            return Ok(lane);
        }
        let refuse = |cause: Cause| cause.at(admission.epoch);
        let no_copy = || {
            refuse(Cause::Unavailable(format!(
                "this node has no live replica of slot {slot}"
            )))
        };
        let (held, acknowledged) = self.store.standing(slot).ok_or_else(no_copy)?;
        let held = held.unwrap_or_default();
        if held.reign > reign {
            return Err(refuse(Cause::Stale { nodes: Vec::new() }));
        }
        if held.reign < reign {
            // The agent begins reigns; the guard admitted us as owner, so this one has begun.
            self.store
                .ensure_reign(slot, reign)
                .await
                .map_err(|error| refuse(error.into()))?;
        }
        // A copy that was never told came whole from its owner, acknowledged.
        let from = acknowledged.unwrap_or(held);
        let records = if self
            .store
            .highest(slot)
            .is_some_and(|highest| highest <= from)
        {
            Vec::new()
        } else {
            let store = self.store.clone();
            simulated::spawn_blocking(move || store.above(slot, Some(from)))
                .await
                .map_err(|error| refuse(Cause::Unavailable(error.to_string())))?
                .map_err(|error| refuse(error.into()))?
        };
        let open_ends: Vec<_> = records
            .into_iter()
            .map(|record| Write::new(lane.clone(), record, admission.clone()))
            .collect();
        self.pending.fetch_add(open_ends.len(), Ordering::Relaxed);
        let former = lane.open(reign, held, &open_ends);
        drop(opening);
        let lost = Cause::Unknown("the slot began a new ownership term".into()).at(admission.epoch);
        former
            .iter()
            .for_each(|write| self.fail(write, lost.clone()));
        for write in &open_ends {
            self.hold(write, admission.own);
        }
        self.send(&open_ends);
        // As with new writes: the swap's own round of stamping may have passed before they were
        // pending.
        if admission.outdated() {
            open_ends.iter().for_each(|write| self.restamp(write));
        }
        if !open_ends.is_empty() {
            tracing::debug!(epoch = %admission.epoch, %slot, %reign, records = open_ends.len(),
                "resending records that may be unacknowledged");
        }
        Ok(lane)
    }

    /// Follows the view: pending writes of changed slots are stamped anew, owned slots opened.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut changes = self.guard.changes();
        let mut previous: Option<Arc<NodeView>> = None;
        let mut unopened = BTreeSet::new();
        loop {
            let view = changes.borrow_and_update().clone();
            let changed = previous
                .replace(view.clone())
                .and_then(|previous| changed_slots(&previous, &view));
            let (lanes, slots) = match changed {
                Some(slots) => (self.lanes.among(&slots), slots),
                None => (self.lanes.all(), all_slots(&view).collect()),
            };
            for lane in lanes {
                lane.pending().iter().for_each(|write| self.restamp(write));
            }
            if view.own.is_none() {
                // Another process has this node's place, and may write.
                for lane in self.lanes.all() {
                    lane.close();
                }
            }
            unopened.extend(slots.into_iter().filter(|slot| view.owns(*slot)));
            unopened.append(&mut self.lanes.failed());
            unopened.retain(|slot| {
                view.owns(*slot) && !self.lanes.of(*slot).is_open(view.reign(*slot))
            });
            let owned: Vec<Slot> = unopened.iter().copied().collect();
            self.open_owned(&view, owned).await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Opens every slot that this node owns, so that a restarted owner does not wait for the first
    /// request to make its last records safe.
    async fn open_owned(self: &Arc<Self>, view: &NodeView, owned: Vec<Slot>) {
        let stamp = Stamp {
            generation: view.generation(),
            epoch: view.epoch(),
        };
        for slot in owned {
            if !self.guard.is_trusted(slot) {
                continue;
            }
            // A newer view takes over from here; it is in the channel already.
            if self.guard.view().seq != view.seq {
                return;
            }
            match self
                .guard
                .admit_internal(view.place(slot), stamp, Intent::Write)
                .await
            {
                Ok(admission) => {
                    if let Err(refused) = self.open_lane(&Arc::new(admission)).await {
                        tracing::warn!(epoch = %view.epoch(), %slot, %refused,
                            "cannot open an owned slot");
                    }
                }
                // Sealed, or changed meanwhile: it is opened by the request that is admitted.
                Err(refusal) => {
                    tracing::debug!(epoch = %view.epoch(), %slot, %refusal, "deferred opening a slot");
                }
            }
        }
    }
}

fn all_slots(view: &NodeView) -> impl Iterator<Item = Slot> {
    (0..).map(Slot).take(view.slot_count())
}

/// The slots whose replica sets or ownership term differ between two views. `None` if every slot
/// must be treated as changed.
fn changed_slots(old: &NodeView, new: &NodeView) -> Option<Vec<Slot>> {
    let basis = |view: &NodeView| {
        (
            view.own,
            view.generation(),
            view.converted,
            view.slot_count(),
        )
    };
    if basis(old) != basis(new) {
        return None;
    }
    let differs = |slot: &Slot| {
        old.last_change(*slot) != new.last_change(*slot) || old.reign(*slot) != new.reign(*slot)
    };
    Some(all_slots(new).filter(differs).collect())
}
