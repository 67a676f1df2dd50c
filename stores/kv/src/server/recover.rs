//! Prepares an owned slot for serving, after a restart or at the start of an ownership term.
//!
//! The node may be the only holder of its last records. A linearizable read must not return such a record until a
//! quorum holds it, or a later read from another owner could miss it. So before the slot is served, the records in doubt
//! from earlier terms get positions in this one, and all records in doubt become pending and are sent.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use annulus_agent::{
    guard::{Admission, Intent, NodeView, Stamp},
    store::{RangeStore, Record, StoreError},
};
use annulus_ring::Slot;
use futures::{StreamExt, stream};

use crate::{
    refused::{Cause, Refused},
    server::{full_peers::Kind, lane::Lane, node::Node, write::Write},
    store::Store,
};

/// How many slots are opened at once in the background. Their rewrites share syncs.
const OPENED_AT_ONCE: usize = 32;

/// A cache ring does not seal a handover, so the previous owner cannot finish its writes.
fn warn_of_cache_takeover(previous: &NodeView, view: &NodeView) {
    let (Some(lookup), Some(own)) = (&previous.lookup, previous.own) else {
        return;
    };
    let is_taken = |slot: Slot| {
        !previous.owns(slot) && lookup.read_list(slot).contains(&own) && view.owns(slot)
    };
    if previous.slot_count() == view.slot_count() && all_slots(previous).any(is_taken) {
        tracing::warn!(
            "took over slots of a cache ring, so writes in flight may have an unknown outcome"
        );
    }
}

impl Node {
    /// Returns the slot's write-ordering state. On first use in an ownership term, or after a failed
    /// write, loads it from the store and resends the records that may be unacknowledged.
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
        lane.commits_ended(reign).await;
        let (held, _) = self.store.live_positions(slot).ok_or_else(no_copy)?;
        let held = held.unwrap_or_default();
        if held.reign > reign {
            return Err(refuse(Cause::Stale { nodes: Vec::new() }));
        }
        if held.reign < reign {
            // The guard admitted this node as the owner, so the agent has begun this term.
            self.store
                .ensure_term(slot, reign)
                .await
                .map_err(|error| refuse(error.into()))?;
        }
        let records = self.records_to_send(admission).await;
        let records = records.map_err(|error| refuse(error.into()))?;
        let (held, acknowledged) = self.store.live_positions(slot).ok_or_else(no_copy)?;
        let held = held.filter(|held| held.reign == reign);
        let held = held.ok_or_else(|| refuse(Cause::Stale { nodes: Vec::new() }))?;
        let unconfirmed: Vec<_> = records
            .into_iter()
            // A full replica takes these like deletes, because their keys are unreadable until it does.
            .map(|record| Write::new(lane.clone(), record, Kind::Delete, admission.clone()))
            .collect();
        self.pending.fetch_add(unconfirmed.len(), Ordering::Relaxed);
        let former = lane.open(held, acknowledged.unwrap_or_default(), &unconfirmed);
        if acknowledged < Some(held) {
            self.lanes.note_active(slot);
        }
        drop(opening);
        let lost = Cause::Unknown(
            "the slot began a new ownership term, or an earlier write failed".into(),
        )
        .at(admission.epoch);
        former
            .iter()
            .for_each(|write| self.fail(write, lost.clone()));
        for write in &unconfirmed {
            self.hold(write, admission.own);
        }
        self.send(&unconfirmed);
        // If the view changed before these writes were registered, the task that follows views missed
        // them. Move them to the new epoch here.
        if admission.outdated() {
            unconfirmed.iter().for_each(|write| self.restamp(write));
        }
        if !unconfirmed.is_empty() {
            tracing::debug!(epoch = %admission.epoch, %slot, %reign, records = unconfirmed.len(),
                "resending records that may be unacknowledged");
        }
        Ok(lane)
    }

    /// Opens the term in the store, and returns the records that are in doubt afterward. A cache rewrites nothing.
    async fn records_to_send(&self, admission: &Arc<Admission>) -> Result<Vec<Record>, StoreError> {
        let (slot, term) = (admission.slot, admission.reign);
        if self.guard.is_cache() {
            self.store.settle_unfinished_copy(slot, term).await?;
        } else if !self.store.is_open(slot, term) {
            // The call outlives a canceled request, and the slots must not be renumbered under it.
            let (in_flight, may_rewrite) = (admission.clone(), self.guard.may_rewrite());
            let open = move |store: &Store| store.open_term(in_flight.slot, term, may_rewrite);
            self.store.read(open).await?;
        }
        if self.store.is_settled(slot) {
            return Ok(Vec::new());
        }
        self.store.read(move |store| store.unconfirmed(slot)).await
    }

    /// On each new view, moves the unacknowledged writes of changed slots to the new epoch, and
    /// prepares the owned slots for serving.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut changes = self.guard.changes();
        let mut previous: Option<Arc<NodeView>> = None;
        let mut unopened = BTreeSet::new();
        loop {
            let view = changes.borrow_and_update().clone();
            self.forget_former_peers();
            self.store
                .keep_lineage(self.guard.may_hold_revived_records());
            if let Some(previous) = &previous {
                self.publish_sealed_slots(previous, &view);
            }
            if let Some(previous) = previous.as_ref().filter(|_| self.guard.is_cache()) {
                warn_of_cache_takeover(previous, &view);
            }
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
                // Another process has replaced this node, and may write to its slots.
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

    /// Prepares the owned slots for serving, so that a restarted owner resends its unacknowledged
    /// records without waiting for a request.
    async fn open_owned(self: &Arc<Self>, view: &NodeView, owned: Vec<Slot>) {
        // Stop if there is a newer view; `follow` handles it next.
        let slots = owned
            .into_iter()
            .take_while(|_| self.guard.view().seq == view.seq)
            .filter(|slot| self.guard.is_trusted(*slot));
        stream::iter(slots)
            .for_each_concurrent(OPENED_AT_ONCE, |slot| self.open_slot(view, slot))
            .await;
    }

    async fn open_slot(self: &Arc<Self>, view: &NodeView, slot: Slot) {
        let stamp = Stamp {
            generation: view.generation(),
            epoch: view.epoch(),
        };
        let admitted = self
            .guard
            .admit_internal(view.place(slot), stamp, Intent::Write);
        match admitted.await {
            Ok(admission) => {
                if let Err(refused) = self.open_lane(&Arc::new(admission)).await {
                    tracing::warn!(epoch = %view.epoch(), %slot, %refused,
                        "cannot open an owned slot");
                }
            }
            // The slot is sealed or has changed. The next request that it accepts prepares it instead.
            Err(refusal) => {
                tracing::debug!(epoch = %view.epoch(), %slot, %refusal, "deferred opening a slot");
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
