//! The agent's decision loop: adopts and acknowledges views, and applies directives.
//!
//! ```text
//!   view --> promote or create replicas, begin terms --> swap the guard's view --> update the tasks
//!     --> drain older requests --> retain unassigned replicas --> sync --> report the ack
//!   directive (of an adopted epoch) --> persist the seals --> drain --> report final positions
//! ```
//!
//! Only the newest view is adopted, without waiting for an older one to drain. Every step can safely be
//! repeated after a failure or a restart. A provisional view stops at the drain: the rest waits until the
//! leader sends that epoch or a newer one.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use annulus_ring::{Epoch, Handle, SessionId, Slot, Step, copies::Held};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, MissedTickBehavior, interval_at},
};
use tracing::{error, info};

use crate::{
    context::Shared,
    control::wire::View,
    guard::trust::Trust,
    identity::{Identity, IdentityError},
    store::StoreError,
    transfer::Work,
    types::{directive::Directive, simulated},
};

mod ack;
mod assign;
mod convert;
mod direct;
mod install;
mod missed_writes;
mod owners;
mod replicas;
mod seals;
mod session;

/// The delay before a failed step is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A command from the control stream, other than a view or a directive.
pub(crate) enum Order {
    /// The control plane has registered this directory and assigned its incarnation.
    Welcomed,
    /// Stop serving until a leader sends a view again, for example because another process took this node ID.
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
    #[error("cannot save a peer's view: {0}")]
    Save(#[source] std::io::Error),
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
    failed_view: Option<View>,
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
    /// Resolves once the owned replicas that may be outdated are known to be current, so that their
    /// positions can be reported in the joint step.
    joint_trusted: Option<Wait<()>>,
    seals: seals::Seals,
    retry: Option<Wait<()>>,
    /// Whether the slots were renumbered since the last ack, so the leader needs a full report.
    renamed: bool,
    /// The session, step and own handle for which staging replicas and transfers are set up.
    reconciled: Option<(Option<SessionId>, Option<Step>, Option<Handle>)>,
    /// Replicas with a new term since the last acknowledgment. `None` if more than owners changed.
    new_terms: Option<BTreeSet<Slot>>,
    /// When the oldest unacknowledged epoch arrived.
    pending_since: Option<Instant>,
    /// Whether the node was told to stop serving, and no leader has sent a view since.
    is_refused: bool,
    /// Whether this process has adopted a view from a leader.
    has_had_leader: bool,
    /// On an exclusive ring: batches up to this ID began before this process's first directive.
    inherited_batches: Option<u64>,
    /// On a cache ring: the last view that this process has checked for missed writes.
    checked: Option<missed_writes::Checked>,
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
            failed_view: None,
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
            is_refused: false,
            has_had_leader: false,
            inherited_batches: None,
            checked: None,
        }
    }

    pub(crate) async fn run(
        mut self,
        mut views: watch::Receiver<Option<View>>,
        mut directives: watch::Receiver<Option<Arc<Directive>>>,
        mut orders: mpsc::Receiver<Order>,
    ) {
        let (stop, shared) = (self.shared.stop.clone(), self.shared.clone());
        let first = Instant::now() + STALL_WARNING_INTERVAL;
        let mut stuck = interval_at(first, STALL_WARNING_INTERVAL);
        stuck.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // `biased` keeps simulations deterministic. Orders are rare, so they cannot starve the rest.
            let done = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(order) = orders.recv() => self.order(order).await,
                Ok(()) = views.changed() => {
                    let view = views.borrow_and_update().clone();
                    match view {
                        Some(view) => {
                            self.is_refused &= view.is_provisional;
                            self.adopt(view).await
                        }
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
                () = shared.found_old.notified() => self.recreate_missing().await,
                batches = self.seals.drained() => self.batches_drained(batches).await,
                _ = stuck.tick() => {
                    self.warn_if_stalled();
                    Ok(())
                }
                () = ready(&mut self.retry) => {
                    self.retry = None;
                    self.retry().await
                }
            };
            self.assign();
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
        if let Some(view) = self.failed_view.take() {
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
        change: impl FnOnce(&mut Identity) + Send + 'static,
    ) -> Result<Identity, StepError> {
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
                (self.is_refused, self.failed_view) = (true, None);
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

    /// Adopts the current view again, which opens the old replicas that the store lacks.
    async fn recreate_missing(&mut self) -> Result<(), StepError> {
        let member = self.current.clone().filter(|view| view.own.is_some());
        match member.filter(|_| !self.unheld.is_empty() && self.failed_view.is_none()) {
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
        let known = self.remember(Identity::be_reborn).await?;
        self.gone.clear();
        self.shared.board.session(None);
        info!(birth = %format_args!("{:032x}", known.birth), "stopped using the old data, starting a new incarnation");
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
}

/// Awaits the future, or waits forever if there is none. The caller resets the option afterward.
async fn ready<T>(wait: &mut Option<Wait<T>>) -> T {
    match wait {
        Some(wait) => wait.await,
        None => std::future::pending().await,
    }
}
