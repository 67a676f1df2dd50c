//! Converts the replicas to a new hash or a doubled slot count, while the ring serves no requests.
//!
//! ```text
//!   nothing is admitted or in flight --> tasks end --> the store promotes a repartition's staging,
//!     splits its replicas, or drops a cache's entries --> the new numbering is saved --> the view
//! ```
//!
//! A step that fails or is interrupted by a restart is repeated, which is safe because the store's calls
//! are idempotent. The guard adopts the new view only after all steps.

use std::sync::Arc;

use annulus_ring::{
    Handle, SessionId, Slot,
    copies::{Held, live_slots},
};
use tracing::{error, info};

use super::{Adopter, StepError};
use crate::{
    control::wire::View,
    guard::NodeView,
    identity::CircleCut,
    store::{KeyHash, RangeStore, StoreError},
    transfer::repartition,
    types::{
        directive::Directive,
        repartition::{Cutover, Repartition},
    },
};

/// A reserved session ID, under which a cache drops all its entries after a hash change.
const CACHE_RESET_SESSION: SessionId = SessionId(u64::MAX);

fn cut(view: &View) -> CircleCut {
    let layout = &view.lookup.snapshot().layout;
    CircleCut {
        hash: layout.hash,
        slot_bits: layout.slots.bits(),
    }
}

impl Adopter {
    /// The current numbering of the local replicas, if `view` has another hash or slot count.
    pub(super) fn former_cut(&self, view: &View) -> Option<CircleCut> {
        let known = self.shared.identity.get().cut;
        known.filter(|known| *known != cut(view) || self.new_cutover(view).is_some())
    }

    /// A cutover that this node has neither acknowledged nor applied since it started.
    fn new_cutover(&self, view: &View) -> Option<Cutover> {
        view.cutover
            .filter(|cutover| self.acked().max(self.epoch()) < cutover.epoch)
    }

    /// Persists the slot numbering, before the first replica is opened.
    pub(super) async fn remember_cut(&mut self, view: &View) -> Result<(), StepError> {
        let cut = Some(cut(view));
        if self.shared.identity.get().cut != cut {
            self.remember(move |known| known.cut = cut).await?;
        }
        Ok(())
    }

    /// Converts the replicas from the numbering `from` to that of `view`, and then adopts `view`.
    pub(super) async fn convert(&mut self, from: CircleCut, view: &View) -> Result<(), StepError> {
        self.stop_and_drain().await;
        self.work.stop().await;
        (self.drain, self.seals) = Default::default();
        let _alone = self.shared.numbering.change().await;
        let to = cut(view);
        if let Some(cutover) = self.new_cutover(view) {
            let stopped = self.acked() >= cutover.stopped;
            let switch = move |store: &dyn RangeStore| cut_over(store, cutover, stopped);
            self.shared.store.call_alone(switch).await?;
        }
        if from.hash != to.hash && !view.terms.rehashes_by_copying() {
            self.shared.store.call_alone(drop_all).await?;
        } else if from.slot_bits > to.slot_bits {
            return Err(StepError::Merged {
                from: from.slot_bits,
                to: to.slot_bits,
            });
        } else {
            let lookup = view.lookup.clone();
            let split = move |store: &dyn RangeStore| {
                (from.slot_bits + 1..=to.slot_bits).try_for_each(|bits| {
                    let lookup = lookup.clone();
                    store.split(bits, Arc::new(move |key| Slot::of(lookup.hash(key), bits)))
                })
            };
            self.shared.store.call_alone(split).await?;
        }
        info!(epoch = %view.epoch(), hash = %to.hash, slot_bits = to.slot_bits, "converted replicas to the new slot layout");
        // Older seals name slots that no longer exist. Newer ones come from before a restart.
        let converted = view.converted;
        self.remember(move |known| {
            known.cut = Some(to);
            (known.seals).retain(|_, slots| slots.iter().all(|(_, term)| *term >= converted));
        })
        .await?;
        self.shared.board.forget_slots();
        self.directive = None;
        self.shared
            .directive
            .send_replace(Arc::new(Directive::default()));
        self.gone.clear();
        (self.session, self.renamed) = (None, true);
        self.swap(view).await
    }

    /// Opens a repartition's staging replicas and starts its streams, unless they are already running.
    pub(super) async fn open_repartition(
        &mut self,
        running: Repartition,
        view: &View,
        own: Handle,
    ) -> Result<(), StepError> {
        if self.shared.intake.load().is_some() {
            return Ok(());
        }
        let hosted = live_slots(view.lookup.snapshot(), own);
        let (session, slots) = (running.session, hosted.clone());
        let hash = KeyHash {
            name: running.hash,
            seed: running.seed,
            ..KeyHash::of(&view.lookup.snapshot().layout)
        };
        self.shared
            .store
            .call(move |store| store.open_repartition(session, hash, &slots))
            .await?;
        info!(%session, hash = %running.hash, seed = running.seed, "staging records under the new hash");
        let intake = repartition::open(&self.shared, running, &view.lookup, hosted).await?;
        self.work.repartition(intake);
        Ok(())
    }

    /// Admits nothing, not even a late replicated write, and waits for what is in flight.
    async fn stop_and_drain(&mut self) {
        let guard = &self.shared.guard;
        let (now, slots) = (guard.view(), guard.slots());
        let closed = guard.adopt(NodeView {
            converting: true,
            own: None,
            ..(*now).clone()
        });
        guard.drained(slots, closed.seq).await;
    }
}

/// Applies a repartition's cutover. `stopped` is whether this directory acknowledged the epoch that
/// stopped the ring, as every member did.
fn cut_over(store: &dyn RangeStore, cutover: Cutover, stopped: bool) -> Result<(), StoreError> {
    if stopped {
        // A non-member also acknowledges epochs, and its store may not support repartitioning.
        return match store.can_repartition() {
            true => store.cut_over(cutover.session, cutover.epoch),
            false => Ok(()),
        };
    }
    // A node that joined later holds nothing. Any other directory was restored from an older copy:
    // its staging is incomplete, and its live replicas follow the old hash.
    let live = Vec::from_iter(Held::from(store.holdings()?).live.into_keys());
    if live.is_empty() {
        return Ok(());
    }
    error!(epoch = %cutover.epoch, "the data directory predates a hash change; remove this node and join it again with an empty directory");
    store.retain(cutover.session, &live)
}

/// Drops all of a cache's replicas, because the new hash maps their keys to other slots.
fn drop_all(store: &dyn RangeStore) -> Result<(), StoreError> {
    let held = Held::from(store.holdings()?);
    for session in held.sessions() {
        store.drop_staging(session)?;
    }
    let live: Vec<Slot> = held.live.keys().copied().collect();
    store.retain(CACHE_RESET_SESSION, &live)?;
    let held = Held::from(store.holdings()?);
    for (session, slots) in held.retained {
        let slots: Vec<Slot> = slots.into_iter().collect();
        store.drop_retained(session, &slots)?;
    }
    Ok(())
}
