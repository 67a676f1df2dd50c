//! Installs a new view in the guard, and starts to wait for the requests of older views.

use std::{collections::BTreeSet, sync::Arc};

use annulus_ring::{Epoch, Handle, Slot, copies::changed_since};
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use super::{Adopter, Current, StepError};
use crate::{control::wire::View, guard::NodeView, transfer::catch_up_for_move, types::simulated};

impl Adopter {
    /// Adopts a view, unless a newer one is already known.
    pub(super) async fn adopt(&mut self, view: View) -> Result<(), StepError> {
        let known = self.shared.identity.get();
        let place = view.order();
        let held = self.current.as_ref().map(|now| now.view.order());
        if place < (known.generation, known.adopted) || held.is_some_and(|held| place < held) {
            warn!(epoch = %view.epoch(), adopted = %known.adopted, "ignored an outdated view");
            return Ok(());
        }
        if place > (known.generation, known.adopted) && !view.is_provisional {
            self.pending_since.get_or_insert_with(Instant::now);
        }
        let done = async {
            self.save(&view).await?;
            self.begin(&view).await
        };
        let done = done.await;
        if done.is_err() {
            self.failed_view = Some(view);
            return done;
        }
        self.failed_view = None;
        if !view.is_provisional {
            self.distrust_missing();
        }
        self.reconcile().await?;
        self.direct().await
    }

    /// Makes the view durable, or else keeps a later process from serving or reporting an older one.
    async fn save(&mut self, view: &View) -> Result<(), StepError> {
        let shared = self.shared.clone();
        let Err(error) = simulated::blocking(move || shared.view_log.sync()).await? else {
            self.record_fetched(view).await;
            return Ok(());
        };
        let known = self.shared.identity.get();
        self.shared.marks.get().use_view(&known, view.order());
        // A node with a full disk must still adopt epochs, or it could not be drained. The marks are
        // overwritten in place, so they need no space.
        if self.shared.save_marks().await.is_err() && view.is_provisional {
            return Err(StepError::Save(error));
        }
        warn!(%error, epoch = %view.epoch(), "cannot save the view; after a restart, this node needs a leader");
        Ok(())
    }

    /// Records the epoch of a peer's view, as an acknowledgment does for the leader's. Otherwise damage to the
    /// view's record would let a later process resume from the view before it.
    async fn record_fetched(&mut self, view: &View) {
        let known = self.shared.identity.get();
        if !view.is_provisional || view.order() <= self.shared.marks.get().newest_used_view(&known)
        {
            return;
        }
        self.shared.marks.get().use_view(&known, view.order());
        if let Err(error) = self.shared.save_marks().await {
            warn!(%error, epoch = %view.epoch(), "cannot record the epoch of a saved view");
        }
    }

    async fn begin(&mut self, view: &View) -> Result<(), StepError> {
        if view.is_provisional && !self.has_had_leader {
            self.shared.guard.change_trust(|trust| {
                trust.resumed.get_or_insert_default();
            });
        }
        self.shared.guard.set_terms(view.terms);
        let repairs =
            !view.terms.writes_to_quorum() && self.shared.store.inner().can_repair_cache();
        if repairs != self.shared.guard.trust().repairs_cache {
            (self.shared.guard).change_trust(|trust| trust.repairs_cache = repairs);
        }
        let is_durable = !view.terms.may_lose_entries();
        if is_durable != self.shared.guard.trust().is_durable {
            (self.shared.guard).change_trust(|trust| trust.is_durable = is_durable);
        }
        let next = self.node_view(view, self.own_handle(view));
        let down = (view.marked_down.iter()).find(|marked| marked.node_id == next.node.as_str());
        (self.shared.guard).set_down_epoch(down.map(|marked| Epoch(marked.epoch)));
        self.shared.guard.set_kept_generation(view.kept_generation);
        self.shared
            .store
            .call(move |store| store.begin_epoch(&next))
            .await?;
        match self.former_cut(view) {
            Some(from) => {
                // A new hash or slot count renumbers the slots, so per-slot state is obsolete.
                self.drains.clear();
                (self.new_terms, self.reconciled) = (None, None);
                self.convert(from, view).await
            }
            None => self.swap(view).await,
        }
    }

    fn own_handle(&self, view: &View) -> Option<Handle> {
        let known = self.shared.identity.get();
        let member = view.lookup.snapshot().member(&known.node_id);
        member
            .filter(|member| member.incarnation == known.incarnation && !self.is_refused)
            .map(|member| member.handle)
    }

    pub(super) async fn swap(&mut self, view: &View) -> Result<(), StepError> {
        let known = self.shared.identity.get();
        let own = self.own_handle(view);
        self.remember_cut(view).await?;
        if let Some(own) = own {
            self.purge_missed_writes(view, own).await?;
        }
        let mut unheld = BTreeSet::new();
        // The service of an exclusive ring tracks its own slots.
        if !view.terms.service_holds_slots()
            && !self.prepare_owners(view, own).await?
            && let Some(own) = own
        {
            self.reconciled = None;
            unheld = self.prepare(view, own, known.held).await?;
        }
        for slot in unheld.difference(&self.unheld) {
            error!(
                %slot, epoch = %view.epoch(),
                "no local replica of an assigned slot, rejecting its requests"
            );
        }
        self.shared
            .metrics
            .unheld
            .set(i64::try_from(unheld.len()).unwrap_or(i64::MAX));
        self.shared
            .board
            .unheld(u32::try_from(unheld.len()).unwrap_or(u32::MAX));
        self.unheld = Arc::new(unheld);
        let adopted = self.install_view(view, own);
        self.uncommitted = true;
        self.has_had_leader |= !view.is_provisional;
        if self.has_had_leader && self.shared.guard.trust().resumed.is_some() {
            self.shared.guard.change_trust(|trust| {
                trust.resumed = None;
                // The leader's view may name replicas and peers that the check of the directory missed.
                trust.reset();
            });
        }
        let trust = self.shared.guard.trust();
        if !trust.old.slots.is_empty() || !trust.unproven.slots.is_empty() {
            // Which of them to report depends on the view.
            self.shared.board.touch();
        }
        debug!(epoch = %view.epoch(), step = ?adopted.step(), "adopted view, draining requests");
        // The slots that changed since the last ack, including in views that were skipped.
        let changed = changed_since(&view.last_changes, known.adopted);
        // Each slot waits only for requests older than its own last change. A later write may have no
        // quorum until a future epoch, which in turn waits for this ack.
        let before = self.current.as_ref().map(|current| current.view.epoch());
        let since = |slot: Slot| {
            let known = before.is_some_and(|before| adopted.last_change(slot) <= before);
            let since = self.drains.get(&slot).filter(|_| known);
            (slot, since.copied().unwrap_or(adopted.seq))
        };
        self.drains = changed.into_iter().map(since).collect();
        let drained = self.shared.guard.drained_of(self.drains.clone());
        // Before slots are renumbered, also wait for writes that were readmitted under this epoch.
        let guard = &self.shared.guard;
        let closed = match own {
            _ if view.converting => guard.slots(),
            // A sealed slot's last position, which the joint step reports, is final only once no write
            // is in flight.
            Some(own) => Vec::from_iter(
                view.slot_facts()
                    .sealed(own)
                    .into_iter()
                    .map(|(slot, _)| slot),
            ),
            None => Vec::new(),
        };
        let quiet = guard.quiet(closed);
        let changed = self.drains.keys().copied().collect();
        let caught_up = catch_up_for_move(self.shared.clone(), adopted, changed);
        self.drain = Some(Box::pin(async move {
            drained.await;
            quiet.await;
            caught_up.await;
            simulated::before_ack().await;
        }));
        let was_member = self
            .current
            .as_ref()
            .is_some_and(|current| current.own.is_some());
        self.current = Some(Current {
            view: view.clone(),
            own,
        });
        self.shared.channels.retain(|endpoint| {
            view.lookup
                .snapshot()
                .members
                .iter()
                .any(|member| member.endpoint == *endpoint)
        });
        if was_member && own.is_none() {
            info!(epoch = %view.epoch(), "no longer a member, reconnecting to the leader for instructions");
            self.shared.forbid_resume();
            self.shared.rejected.notify_one();
        }
        Ok(())
    }

    /// Installs `view` in the guard, with the current seals.
    pub(super) fn install_view(&self, view: &View, own: Option<Handle>) -> Arc<NodeView> {
        self.shared.guard.adopt(self.node_view(view, own))
    }

    pub(super) fn node_view(&self, view: &View, own: Option<Handle>) -> NodeView {
        let known = self.shared.identity.get();
        let mut seals = known.sealed();
        seals.extend(
            own.into_iter()
                .flat_map(|own| view.slot_facts().sealed(own)),
        );
        NodeView {
            seq: 0,
            ring: known.ring.clone(),
            node: known.node_id.clone(),
            incarnation: Some(known.incarnation),
            lookup: Some(view.lookup.clone()),
            reigns: view.reigns.clone(),
            last_changes: view.last_changes.clone(),
            own,
            seals: Arc::new(seals),
            unheld: self.unheld.clone(),
            converting: view.converting,
            converted: view.converted,
        }
    }
}
