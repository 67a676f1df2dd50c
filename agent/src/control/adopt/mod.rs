//! The agent's decision loop: adopts and acknowledges views, and applies directives.
//!
//! ```text
//!   view --> promote or create replicas, begin terms --> swap the guard's view --> update the tasks
//!     --> drain older requests --> retain unassigned replicas --> sync --> report the ack
//!   directive (of an adopted epoch) --> persist the seals --> drain --> report final positions
//! ```
//!
//! Only the newest view is adopted, without waiting for an older one to drain. Every step can safely be
//! repeated after a failure or a restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use annulus_ring::{
    Epoch, Handle, Position, SessionId, Slot, Step,
    copies::{Held, changed_since, live_slots},
};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{debug, error, info, warn};

use crate::{
    context::Shared,
    control::wire::View,
    guard::{NodeView, trust::Trust},
    identity::IdentityError,
    store::StoreError,
    transfer::{Work, repartition},
    types::{directive::Directive, simulated},
};

mod convert;
mod direct;
mod owners;
mod seals;

/// The delay before a failed step is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A command from the control stream, other than a view or a directive.
pub(crate) enum Order {
    /// The control plane has registered this directory and assigned its incarnation.
    Welcomed,
    /// Stop serving until the next handshake, for example because another process took this node ID.
    StopServing,
    /// Discard the data of an aborted join, choose a new data-directory ID, and send the result.
    Discard(oneshot::Sender<Result<(), StepError>>),
}

/// Why an adoption step failed. The step is retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Snapshot(#[from] annulus_ring::SnapshotError),
    #[error(
        "this node stores 2^{from} slots but the ring has 2^{to}, and slots cannot be merged; check \
         that the data directory belongs to this ring"
    )]
    Merged { from: u8, to: u8 },
    #[error(
        "the leader asked this node to discard its data, but it holds {live} live replicas, \
         expected none; stop the node and check `annulus status`"
    )]
    LiveData { live: usize },
    #[error("a blocking task failed: {0}")]
    Join(#[from] tokio::task::JoinError),
}

/// How often to warn about requests that block the acknowledgment of an epoch.
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The slots that must drain before an ack, each with the `seq` of the view that changed it.
type Waits = BTreeMap<Slot, u64>;

/// This is not `Sync`, so methods that await must borrow the adopter mutably.
type Wait<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The state of the adoption loop.
pub(crate) struct Adopter {
    shared: Arc<Shared>,
    work: Work,
    /// The view that the guard enforces.
    current: Option<Current>,
    /// A view whose adoption failed and will be retried.
    again: Option<View>,
    unheld: Arc<BTreeSet<Slot>>,
    session: Option<SessionId>,
    /// Closed sessions that still have staging replicas, with the epoch in which their end was seen.
    gone: BTreeMap<SessionId, Epoch>,
    /// The newest directive, whether or not its epoch is adopted.
    directive: Option<Arc<Directive>>,
    drain: Option<Wait<()>>,
    drains: Waits,
    /// The store has yet to commit the current view, which an earlier process may have acknowledged.
    uncommitted: bool,
    /// Resolves when the replicas that were too untrusted to report their joint position become trusted.
    joint_trusted: Option<Wait<()>>,
    seals: seals::Seals,
    retry: Option<Wait<()>>,
    /// Whether a conversion renumbered the slots since the last ack, so the leader needs a full report.
    renamed: bool,
    /// The session, step and own handle for which staging replicas and transfers are set up.
    reconciled: Option<(Option<SessionId>, Option<Step>, Option<Handle>)>,
    /// Replicas with a new term since the last acknowledgment. `None` if more than owners changed.
    new_terms: Option<BTreeSet<Slot>>,
    /// When the oldest unacknowledged epoch arrived.
    pending_since: Option<tokio::time::Instant>,
}

#[derive(Clone)]
struct Current {
    view: View,
    own: Option<Handle>,
}

impl Adopter {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            work: Work::new(shared.clone()),
            shared,
            current: None,
            again: None,
            unheld: Arc::default(),
            session: None,
            gone: BTreeMap::new(),
            directive: None,
            drain: None,
            drains: Waits::default(),
            uncommitted: false,
            joint_trusted: None,
            seals: seals::Seals::default(),
            retry: None,
            renamed: false,
            reconciled: None,
            new_terms: None,
            pending_since: None,
        }
    }

    pub(crate) async fn run(
        mut self,
        mut views: watch::Receiver<Option<View>>,
        mut directives: watch::Receiver<Option<Arc<Directive>>>,
        mut orders: mpsc::Receiver<Order>,
    ) {
        let (stop, shared) = (self.shared.stop.clone(), self.shared.clone());
        let mut stuck = tokio::time::interval_at(
            tokio::time::Instant::now() + STALL_WARNING_INTERVAL,
            STALL_WARNING_INTERVAL,
        );
        stuck.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            // `biased` keeps simulations deterministic. Orders are rare, so they cannot starve the rest.
            let done = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(order) = orders.recv() => self.order(order).await,
                Ok(()) = views.changed() => {
                    let view = views.borrow_and_update().clone();
                    match view {
                        Some(view) => self.adopt(view).await,
                        None => Ok(()),
                    }
                }
                Ok(()) = directives.changed() => {
                    self.directive = directives.borrow_and_update().clone();
                    self.direct().await
                }
                () = ready(&mut self.drain) => {
                    self.drain = None;
                    self.drained().await
                }
                () = ready(&mut self.joint_trusted) => {
                    self.joint_trusted = None;
                    self.uncommitted = true;
                    self.retry().await
                }
                () = shared.found_old.notified() => self.rebuild_missing().await,
                waves = self.seals.drained() => self.batches_drained(waves).await,
                _ = stuck.tick() => {
                    self.warn_if_stalled();
                    Ok(())
                }
                () = ready(&mut self.retry) => {
                    self.retry = None;
                    self.retry().await
                }
            };
            if let Err(error) = done {
                let epoch = self.shared.guard.view().epoch();
                error!(%error, %epoch, "epoch adoption step failed, retrying");
                self.retry = Some(Box::pin(tokio::time::sleep(RETRY_DELAY)));
                self.shared
                    .adoption_error
                    .send_replace(Some(format!("cannot apply the current epoch: {error}")));
            } else if self.retry.is_none() {
                self.shared.adoption_error.send_replace(None);
            }
        }
        self.work.stop().await;
    }

    async fn retry(&mut self) -> Result<(), StepError> {
        if let Some(view) = self.again.take() {
            return self.adopt(view).await;
        }
        if self.drain.is_none() && (self.uncommitted || self.acked() < self.epoch()) {
            self.drained().await?;
        }
        self.reconcile().await?;
        self.direct().await
    }

    fn epoch(&self) -> Epoch {
        self.current
            .as_ref()
            .map_or(Epoch(0), |current| current.view.epoch())
    }

    fn acked(&self) -> Epoch {
        self.shared.identity.get().adopted
    }

    async fn held(&mut self) -> Result<Held, StepError> {
        Ok(Held::from(
            self.shared.store.call(|store| store.holdings()).await?,
        ))
    }

    async fn remember(
        &mut self,
        change: impl FnOnce(&mut crate::identity::Identity) + Send + 'static,
    ) -> Result<crate::identity::Identity, StepError> {
        let shared = self.shared.clone();
        Ok(simulated::blocking(move || shared.identity.update(change)).await??)
    }

    async fn order(&mut self, order: Order) -> Result<(), StepError> {
        match order {
            Order::Welcomed => match self.current.clone() {
                // Adopt the view again, because membership depends on the incarnation.
                Some(current) => self.adopt(current.view).await,
                None => Ok(()),
            },
            Order::StopServing => {
                self.serve_nothing();
                Ok(())
            }
            Order::Discard(answer) => {
                let done = self.discard().await;
                // If the control stream is gone, the next handshake repeats the order.
                let _gone = answer.send(done);
                Ok(())
            }
        }
    }

    /// Adopts the current view again, which opens the replicas that an old directory lacks.
    async fn rebuild_missing(&mut self) -> Result<(), StepError> {
        let member = self.current.clone().filter(|one| one.own.is_some());
        match member.filter(|_| !self.unheld.is_empty() && self.again.is_none()) {
            Some(current) => self.adopt(current.view).await,
            None => Ok(()),
        }
    }

    /// After an aborted join, deletes the staging replicas and gives the directory a new ID.
    async fn discard(&mut self) -> Result<(), StepError> {
        let held = self.held().await?;
        if !held.live.is_empty() {
            return Err(StepError::LiveData {
                live: held.live.len(),
            });
        }
        self.work.close_session().await;
        for session in held.sessions() {
            self.shared
                .store
                .call(move |store| store.drop_staging(session))
                .await?;
        }
        let known = self.remember(crate::identity::Identity::be_reborn).await?;
        self.gone.clear();
        self.shared.board.session(None);
        info!(birth = %format_args!("{:032x}", known.birth), "set old data aside, starting a new incarnation");
        self.serve_nothing();
        Ok(())
    }

    /// Rejects all requests as a non-member, until a view is adopted again.
    fn serve_nothing(&mut self) {
        // Another process may write in this node's place meanwhile.
        self.shared.guard.change_trust(Trust::reset);
        if let Some(current) = self.current.clone() {
            self.install_view(&current.view, None);
            self.current = Some(Current {
                own: None,
                ..current
            });
        }
    }

    /// Adopts a view, unless a newer one is already known.
    async fn adopt(&mut self, view: View) -> Result<(), StepError> {
        let known = self.shared.identity.get();
        let place = view.order();
        let held = self.current.as_ref().map(|now| now.view.order());
        if place < (known.generation, known.adopted) || held.is_some_and(|held| place < held) {
            warn!(epoch = %view.epoch(), adopted = %known.adopted, "ignored an outdated view");
            return Ok(());
        }
        if place > (known.generation, known.adopted) {
            self.pending_since
                .get_or_insert_with(tokio::time::Instant::now);
        }
        let shared = self.shared.clone();
        if let Err(error) = simulated::blocking(move || shared.view_log.sync()).await? {
            // A node with a full disk must still adopt epochs, or it could not be drained.
            warn!(%error, epoch = %view.epoch(), "cannot save the view for recovery");
        }
        let done = self.begin(&view).await;
        if done.is_err() {
            self.again = Some(view);
            return done;
        }
        self.again = None;
        self.reconcile().await?;
        self.direct().await
    }

    async fn begin(&mut self, view: &View) -> Result<(), StepError> {
        self.shared.guard.set_terms(view.terms);
        let next = self.node_view(view, self.own_handle(view));
        self.shared
            .store
            .call(move |store| store.begin_epoch(&next))
            .await?;
        match self.former_cut(view) {
            Some(from) => {
                // The conversion renumbers the slots, so per-slot state is obsolete.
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
            .filter(|member| member.incarnation == known.incarnation)
            .map(|member| member.handle)
    }

    async fn swap(&mut self, view: &View) -> Result<(), StepError> {
        let known = self.shared.identity.get();
        let own = self.own_handle(view);
        self.remember_cut(view).await?;
        let mut unheld = BTreeSet::new();
        if !self.prepare_owners(view, own).await?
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
        // A conversion also waits for writes restamped under this epoch, whose slots are about to change.
        let guard = &self.shared.guard;
        let closed = match own {
            _ if view.converting => guard.slots(),
            // The joint position (J) of a sealed slot is final only once no write is in flight.
            Some(own) => Vec::from_iter(
                view.slot_facts()
                    .sealed(own)
                    .into_iter()
                    .map(|(slot, _)| slot),
            ),
            None => Vec::new(),
        };
        let quiet = guard.quiet(closed);
        self.drain = Some(Box::pin(async move {
            drained.await;
            quiet.await;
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
            warn!(epoch = %view.epoch(), "no longer a member, reconnecting to the leader for instructions");
            self.shared.rejected.notify_one();
        }
        Ok(())
    }

    /// Makes the replica changes that must precede `view`. Returns the slots that cannot be served.
    async fn prepare(
        &mut self,
        view: &View,
        own: Handle,
        ever_held: bool,
    ) -> Result<BTreeSet<Slot>, StepError> {
        let held = self.held().await?;
        if !ever_held && !held.nothing() {
            // The process stopped after opening its first replicas, but before recording that.
            self.remember(|known| known.held = true).await?;
        }
        let acked = self.acked();
        let mut plan = view.slot_facts().before(own, &held, ever_held, acked);
        // An old directory may predate the transition that gave it a slot. The empty replica stays
        // untrusted until it has been filled from the owner.
        let (next, trust) = (self.node_view(view, Some(own)), self.shared.guard.trust());
        let rebuilds = |slot: &Slot| {
            trust.is_old(&next, *slot)
                && !next.owns(*slot)
                && next.sets(*slot).read_set().contains(&own)
                && !held.live.contains_key(slot)
        };
        let rebuilt = BTreeSet::from_iter(plan.unheld.iter().copied().filter(rebuilds));
        // After the switch, an unfinished copy would be taken for the newer of two replicas.
        let running = (view.lookup.snapshot().transition.as_ref())
            .filter(|transition| transition.step == Step::Switched)
            .map(|transition| SessionId::from(transition.id));
        let unfinished = running.filter(|session| {
            (rebuilt.iter()).any(|slot| held.staging.contains_key(&(*session, *slot)))
        });
        plan.found.extend(&rebuilt);
        plan.unheld.retain(|slot| !rebuilt.contains(slot));
        self.retain(plan.retain, view.epoch()).await?;
        for (session, slots) in plan.promote {
            let count = slots.len();
            self.shared
                .store
                .call(move |store| store.promote(session, &slots))
                .await?;
            info!(%session, epoch = %view.epoch(), count, "promoted staging replicas");
        }
        if let Some(session) = unfinished {
            let store = &self.shared.store;
            store.call(move |store| store.drop_staging(session)).await?;
        }
        if let Some((session, slots)) = plan.demote {
            let count = slots.len();
            self.shared
                .store
                .call(move |store| store.demote(session, &slots))
                .await?;
            info!(%session, epoch = %view.epoch(), count, "rolling back, demoted replicas to staging");
        }
        let (found, begin) = (plan.found, plan.begin);
        if !found.is_empty() {
            info!(epoch = %view.epoch(), count = found.len(), "created empty replicas for bootstrapped or recreated slots");
        }
        let founding = !found.is_empty();
        if founding || !begin.is_empty() {
            self.shared
                .store
                .call(move |store| {
                    if !found.is_empty() {
                        store.open_live(&found)?;
                    }
                    if begin.is_empty() {
                        Ok(())
                    } else {
                        store.begin_reign(&begin)
                    }
                })
                .await?;
        }
        if founding {
            self.remember(|known| known.held = true).await?;
        }
        Ok(plan.unheld)
    }

    /// Logs the slots whose requests block the ack, because a missing ack holds up the whole ring.
    fn warn_if_stalled(&self) {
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

    /// Installs `view` in the guard, with the current seals.
    fn install_view(&self, view: &View, own: Option<Handle>) -> Arc<NodeView> {
        self.shared.guard.adopt(self.node_view(view, own))
    }

    fn node_view(&self, view: &View, own: Option<Handle>) -> NodeView {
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

    /// After older requests have drained: retains unassigned replicas, then syncs and reports the ack.
    async fn drained(&mut self) -> Result<(), StepError> {
        let Some(Current { view, own }) = self.current.clone() else {
            return Ok(());
        };
        let known = self.shared.identity.get();
        let epoch = view.epoch();
        let behind = match self.new_terms.take() {
            Some(slots) => {
                let lacking = self.lacking_base(&view, Vec::from_iter(slots)).await?;
                self.shared.board.behind_count().max(lacking.len() as u32)
            }
            None => self.retain_unassigned(&view, own).await?,
        };
        // Do this before the ack is persisted, so that a failure here is retried with the ack.
        self.joint(&view, own).await?;
        let adopted = self.node_view(&view, own);
        self.shared
            .store
            .call(move |store| store.commit_epoch(&adopted))
            .await?;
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
        info!(%epoch, step = ?snapshot.transition.as_ref().map(|one| one.step), "acknowledged epoch");
        if std::mem::take(&mut self.renamed) {
            // Reconnect, because a new control stream starts with a full report.
            self.shared.rejected.notify_one();
        }
        Ok(())
    }

    /// Retains the replicas that `view` took away, and returns how many of the others lag.
    async fn retain_unassigned(
        &mut self,
        view: &View,
        own: Option<Handle>,
    ) -> Result<u32, StepError> {
        let mut held = self.held().await?;
        let lost = own
            .map(|own| view.slot_facts().given_up(own, &held))
            .unwrap_or_default();
        if !lost.is_empty() {
            self.retain(lost, view.epoch()).await?;
            held = self.held().await?;
        }
        if !held.retained.is_empty() {
            self.note_retained().await?;
        }
        Ok(own.map_or(0, |own| view.slot_facts().behind(own, &held)))
    }

    /// Turns live replicas into retained ones, which are never served.
    async fn retain(
        &mut self,
        copies: BTreeMap<SessionId, Vec<Slot>>,
        epoch: Epoch,
    ) -> Result<(), StepError> {
        for (session, slots) in copies {
            let count = slots.len();
            self.shared
                .store
                .call(move |store| store.retain(session, &slots))
                .await?;
            if session == SessionId(0) {
                error!(%epoch, count, "replicas were unassigned by an unknown transition, retaining them");
            } else {
                info!(%session, %epoch, count, "retaining replicas until their deletion is authorized");
            }
        }
        Ok(())
    }

    async fn note_retained(&mut self) -> Result<(), StepError> {
        let held = self.held().await?;
        self.shared.board.retained(held.retained);
        let store = self.shared.store.inner();
        let free = simulated::blocking(move || store.free_bytes()).await?;
        self.shared.board.free_bytes(free);
        Ok(())
    }

    /// In the joint step, reports the last position (J) of each moving slot that this node owns.
    async fn joint(&mut self, view: &View, own: Option<Handle>) -> Result<(), StepError> {
        self.joint_trusted = None;
        let snapshot = view.lookup.snapshot();
        let (Some(own), Some(transition)) = (own, &snapshot.transition) else {
            return Ok(());
        };
        if transition.step != Step::Joint || view.terms.is_cache() {
            return Ok(());
        }
        let quorums = snapshot.quorums();
        let guard = &self.shared.guard;
        // A restored directory would report a position below writes that were acknowledged.
        let (owned, untrusted): (Vec<Slot>, Vec<Slot>) = transition
            .target
            .iter()
            .map(|change| change.slot)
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
                .update_replica(session, slot, |standing| standing.joint = Some(position));
        }
        Ok(())
    }

    async fn positions(&mut self, slots: Vec<Slot>) -> Result<Vec<Position>, StepError> {
        let read = move |store: &dyn crate::store::RangeStore| {
            slots
                .iter()
                .map(|slot| store.last_position(*slot))
                .collect()
        };
        Ok(self.shared.store.call(read).await?)
    }

    /// Starts and stops the tasks of the running session, and opens its staging replicas.
    async fn reconcile(&mut self) -> Result<(), StepError> {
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
        } else if let (Some(running), Some(own)) = (view.repartition, own) {
            self.open_repartition(running, &view, own).await?;
        } else {
            self.work.close_session().await;
        }
        if view.repartition.is_none() {
            repartition::marks::remove(&self.shared.config.dir);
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
            // Record this first, because from now on an empty store means lost data.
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
            let usable = |kept: &SessionId| view.cutover.is_none_or(|one| one.session < *kept);
            self.work
                .gain(session, *slot, holding, held.kept(*slot).filter(usable));
        }
        Ok(())
    }
}

/// Awaits the future, or waits forever if there is none. The caller resets the option afterward.
async fn ready<T>(wait: &mut Option<Wait<T>>) -> T {
    match wait {
        Some(wait) => wait.await,
        None => std::future::pending().await,
    }
}
