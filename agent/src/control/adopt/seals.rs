//! This node's part in handover and failover batches. One directive costs at most one sync,
//! however many batches it starts or ends.

use std::collections::BTreeSet;

use annulus_ring::{Epoch, Handle, Slot};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tracing::{debug, info, warn};

use super::{Adopter, StepError, Wait};
use crate::{
    control::wire::View,
    types::directive::{Directive, HandoverBatch},
};

/// Sealed handover and failover batches that wait for requests in flight.
#[derive(Default)]
pub(super) struct Seals {
    /// The highest [`Directive::horizon`] seen. It is persisted only with a change of seals.
    horizon: u64,
    /// Batches that are draining or have drained.
    started: BTreeSet<u64>,
    draining: FuturesUnordered<Wait<HandoverBatch>>,
}

impl Seals {
    /// Waits for a batch to drain, and returns all that have.
    pub(super) async fn drained(&mut self) -> Vec<HandoverBatch> {
        let Some(first) = self.draining.next().await else {
            return std::future::pending().await;
        };
        let more = std::iter::from_fn(|| self.draining.next().now_or_never().flatten());
        [first].into_iter().chain(more).collect()
    }
}

/// The slots of `batch` that this node must seal, with their terms. An owner seals a handover, and
/// every replica seals a failover. A term that began after the epoch `ordered` shows that the batch is over.
fn to_seal(batch: &HandoverBatch, ordered: Epoch, view: &View, own: Handle) -> Vec<(Slot, Epoch)> {
    let slots = batch.slots.iter().filter_map(|slot| {
        let term = *view.reigns.get(slot.index())?;
        let sets = view.lookup.sets(*slot);
        let seals = if batch.is_failover {
            sets.old.contains(&own)
        } else {
            sets.owner() == Some(own)
        };
        (seals && term <= ordered).then_some((*slot, term))
    });
    let slots: Vec<_> = slots.collect();
    if !batch.is_failover && slots.len() < batch.slots.len() {
        warn!(wave = batch.id, epoch = %view.epoch(), "asked to hand over slots that this node does not own");
        return Vec::new();
    }
    slots
}

impl Adopter {
    /// Unseals the batches that are over, seals new ones, and starts a successor's work.
    pub(super) async fn run_batches(
        &mut self,
        directive: &Directive,
        view: &View,
        own: Option<Handle>,
    ) -> Result<(), StepError> {
        let mut known = self.shared.identity.get();
        let (seen, horizon) = (self.seals.horizon.max(known.waves_over), directive.horizon);
        if horizon < seen {
            // The directive comes from a deposed leader.
            return Ok(());
        }
        let is_open = |id: &u64| *id > horizon || directive.batches.contains_key(id);
        let mut seals = known.seals.clone();
        seals.retain(|id, _| is_open(id));
        // Seal only new batches. An older one was sealed when first seen, so without a seal it has ended.
        for batch in directive.batches.values().filter(|batch| batch.id > seen) {
            let own = own.filter(|_| batch.is_failover || batch.owner == known.node_id);
            let slots = own
                .map(|own| to_seal(batch, directive.epoch, view, own))
                .unwrap_or_default();
            if !slots.is_empty() {
                seals.entry(batch.id).or_insert(slots);
            }
        }
        if seals != known.seals {
            known = self
                .remember(move |known| (known.seals, known.waves_over) = (seals, horizon))
                .await?;
            let slots = self.install_view(view, own).seals.len();
            info!(batches = known.seals.len(), slots, epoch = %view.epoch(), "sealed slots changed");
        }
        self.seals.horizon = horizon;
        self.seals.started.retain(is_open);
        self.work
            .keep_batches(|id| directive.batches.contains_key(id));
        self.shared.board.keep_batches(is_open);
        if view.terms.service_holds_slots() {
            // The service does the rest, as its assignment says.
            return Ok(());
        }
        for batch in directive.batches.values() {
            if let Some(slots) = known.seals.get(&batch.id).filter(|_| own.is_some())
                && self.seals.started.insert(batch.id)
            {
                self.drain_batch(batch.clone(), slots.iter().map(|(slot, _)| *slot).collect());
            }
            if batch.successor != known.node_id {
                continue;
            }
            if batch.tails.is_some() && self.shared.board.has_fenced(batch.id) {
                self.work.succeed(batch);
            } else if !batch.is_failover && !batch.sealed.is_empty() {
                self.work.confirm(batch);
            }
        }
        Ok(())
    }

    fn drain_batch(&mut self, batch: HandoverBatch, slots: Vec<Slot>) {
        let guard = &self.shared.guard;
        // The seal applies at once, but a replica that may lack acknowledged writes must not report a
        // position or serve a tail.
        let trusted = guard.trusted(slots.clone());
        let drained = if batch.is_failover {
            guard.drained(slots, guard.view().seq).boxed()
        } else {
            guard.quiet(slots).boxed()
        };
        let ready = futures::future::join(drained, trusted);
        self.seals.draining.push(ready.map(|_| batch).boxed());
    }

    /// Reports the final positions of drained handovers, and the fence of drained failovers.
    pub(super) async fn batches_drained(
        &mut self,
        mut batches: Vec<HandoverBatch>,
    ) -> Result<(), StepError> {
        // They stay out of `started` if the store fails, so that the retry drains them again.
        batches.retain(|batch| self.seals.started.remove(&batch.id));
        let planned = batches.iter().filter(|batch| !batch.is_failover);
        let slots = planned.flat_map(|batch| &batch.slots).copied().collect();
        let mut positions = self.positions(slots).await?.into_iter();
        self.seals
            .started
            .extend(batches.iter().map(|batch| batch.id));
        debug!(
            batches = batches.len(),
            "drained the requests of sealed slots"
        );
        self.shared.board.progress(|progress| {
            for batch in batches {
                if batch.is_failover {
                    progress.fenced.insert(batch.id);
                } else {
                    progress.sealed.insert(
                        batch.id,
                        positions.by_ref().take(batch.slots.len()).collect(),
                    );
                }
            }
        });
        self.direct().await
    }
}
