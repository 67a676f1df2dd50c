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

/// Sealed batches that wait for requests in flight.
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

/// The slots of `wave` that this node must seal, with their terms. An owner seals a handover, and
/// every replica seals a failover.
fn to_seal(wave: &HandoverBatch, view: &View, own: Handle) -> Vec<(Slot, Epoch)> {
    let slots = wave.slots.iter().filter_map(|slot| {
        let term = *view.reigns.get(slot.index())?;
        let sets = view.lookup.sets(*slot);
        let seals = if wave.silent {
            sets.old.contains(&own)
        } else {
            sets.owner() == Some(own)
        };
        seals.then_some((*slot, term))
    });
    let slots: Vec<_> = slots.collect();
    if !wave.silent && slots.len() < wave.slots.len() {
        warn!(wave = wave.id, epoch = %view.epoch(), "asked to hand over slots that this node does not own");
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
        let is_open = |id: &u64| *id > horizon || directive.waves.contains_key(id);
        let mut seals = known.seals.clone();
        seals.retain(|id, _| is_open(id));
        // Seal only new batches. An older one was sealed when first seen, so without a seal it has ended.
        for wave in directive.waves.values().filter(|wave| wave.id > seen) {
            let own = own.filter(|_| wave.silent || wave.owner == known.node_id);
            let slots = own.map(|own| to_seal(wave, view, own)).unwrap_or_default();
            if !slots.is_empty() {
                seals.entry(wave.id).or_insert(slots);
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
            .keep_batches(|id| directive.waves.contains_key(id));
        self.shared.board.keep_batches(is_open);
        for wave in directive.waves.values() {
            if let Some(slots) = known.seals.get(&wave.id).filter(|_| own.is_some())
                && self.seals.started.insert(wave.id)
            {
                self.drain_batch(wave.clone(), slots.iter().map(|(slot, _)| *slot).collect());
            }
            if wave.successor != known.node_id {
                continue;
            }
            if wave.tails.is_some() && self.shared.board.has_fenced(wave.id) {
                self.work.succeed(wave);
            } else if !wave.silent && !wave.sealed.is_empty() {
                self.work.confirm(wave);
            }
        }
        Ok(())
    }

    fn drain_batch(&mut self, wave: HandoverBatch, slots: Vec<Slot>) {
        let guard = &self.shared.guard;
        // The seal holds either way, but an untrusted replica has no position or tail to offer.
        let trusted = guard.trusted(slots.clone());
        let drained = if wave.silent {
            guard.drained(slots, guard.view().seq).boxed()
        } else {
            guard.quiet(slots).boxed()
        };
        let ready = futures::future::join(drained, trusted);
        self.seals.draining.push(ready.map(|_| wave).boxed());
    }

    /// Reports the final positions of drained handovers, and the fence of drained failovers.
    pub(super) async fn batches_drained(
        &mut self,
        mut waves: Vec<HandoverBatch>,
    ) -> Result<(), StepError> {
        // They stay out of `started` if the store fails, so that the retry drains them again.
        waves.retain(|wave| self.seals.started.remove(&wave.id));
        let planned = waves.iter().filter(|wave| !wave.silent);
        let slots = planned.flat_map(|wave| &wave.slots).copied().collect();
        let mut positions = self.positions(slots).await?.into_iter();
        self.seals.started.extend(waves.iter().map(|wave| wave.id));
        debug!(
            batches = waves.len(),
            "drained the requests of sealed slots"
        );
        self.shared.board.progress(|batches| {
            for wave in waves {
                if wave.silent {
                    batches.fenced.insert(wave.id);
                } else {
                    batches
                        .sealed
                        .insert(wave.id, positions.by_ref().take(wave.slots.len()).collect());
                }
            }
        });
        self.direct().await
    }
}
