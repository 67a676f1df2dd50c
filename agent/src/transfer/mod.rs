//! The tasks that move slots. They start and stop as the view, directive and stored replicas change.
//!
//! Every task is idempotent for its session and attempt. It resumes from the durable state, so starting
//! it twice or after a restart is harmless.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::{SessionId, Slot};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::{
    context::{Shared, intake::Intake},
    store::Holding,
    types::directive::HandoverBatch,
};

mod cache_move;
mod catch_up;
mod cleanup;
mod copy;
mod failover;
mod handover;
mod heal;
mod inherit;
mod repair;
pub(crate) mod repartition;
mod resume;
mod scrub;
mod tombstones;
mod turns;
mod upgrade;
mod usage;
mod wake;

pub(crate) use cache_move::catch_up_for_move;
pub(crate) use catch_up::maintain_replicas;
pub(crate) use cleanup::release;
pub(crate) use heal::heal;
pub(crate) use inherit::inherit;
pub(crate) use resume::resume;
pub(crate) use scrub::scrub;
pub(crate) use tombstones::{collect, serve_catch_ups};
pub(crate) use upgrade::compare_after_upgrade;
pub(crate) use usage::report_usage;

/// The tasks of the running session and of the running handover batches.
pub(crate) struct Work {
    shared: Arc<Shared>,
    session: Option<Running>,
    repartition: Option<(CancellationToken, tokio::task::JoinHandle<Option<()>>)>,
    /// Dropping a guard ends its task.
    batches: BTreeMap<u64, (HandoverBatch, DropGuard)>,
    tasks: TaskTracker,
}

struct Running {
    id: SessionId,
    stop: CancellationToken,
    wakers: wake::Wakers,
    turns: turns::Turns,
    gains: BTreeMap<Slot, tokio::task::JoinHandle<()>>,
}

impl Work {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            session: None,
            repartition: None,
            batches: BTreeMap::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Starts the task that fills one incoming replica, unless it is already running. `kept` is the
    /// session of a retained replica of the slot, if there is one.
    pub(crate) fn gain(
        &mut self,
        session: SessionId,
        slot: Slot,
        holding: Option<&Holding>,
        kept: Option<SessionId>,
    ) {
        let running = self.session.get_or_insert_with(|| {
            let (stop, wakers) = (self.shared.stop.child_token(), wake::Wakers::default());
            let waking = wakers.clone().run(self.shared.clone());
            self.tasks
                .spawn(stop.clone().run_until_cancelled_owned(waking));
            Running {
                id: session,
                stop,
                wakers,
                turns: turns::Turns::new(self.shared.config.copy_limits.streams_per_source.get()),
                gains: BTreeMap::new(),
            }
        });
        debug_assert_eq!(
            running.id, session,
            "the adopter closes a session before the next"
        );
        if running
            .gains
            .get(&slot)
            .is_some_and(|task| !task.is_finished())
        {
            return;
        }
        let kept = kept.filter(|kept| self.shared.damage.can_seed(slot, *kept));
        let (shared, turns) = (self.shared.clone(), running.turns.clone());
        let gain = Box::new(copy::IncomingReplica::new(
            shared, turns, session, slot, holding, kept,
        ));
        let (stop, wake) = (running.stop.clone(), running.wakers.of(slot));
        let task = self.tasks.spawn(async move {
            // Each move of a future into another would add its size to the task.
            let run = std::pin::pin!(gain.run(wake));
            // Canceling is safe: a store call in progress finishes on its own thread.
            let _over = stop.run_until_cancelled(run).await;
        });
        running.gains.insert(slot, task);
    }

    /// Starts this node's part in a repartition. No session may be open.
    pub(crate) fn repartition(&mut self, intake: Intake) {
        let (intake, stop) = (Arc::new(intake), self.shared.stop.child_token());
        self.shared.intake.store(Some(intake.clone()));
        let work = Box::pin(repartition::run(self.shared.clone(), intake));
        let task = self
            .tasks
            .spawn(stop.clone().run_until_cancelled_owned(work));
        self.repartition = Some((stop, task));
    }

    /// Ends the tasks of the running session and waits until they are gone.
    pub(crate) async fn close_session(&mut self) {
        if let Some((stop, task)) = self.repartition.take() {
            self.shared.intake.store(None);
            stop.cancel();
            let _over = task.await;
            self.shared.board.repartition(None, false);
        }
        if let Some(running) = self.session.take() {
            running.stop.cancel();
            for (_, task) in running.gains {
                // A join error means a panic, which was already logged.
                let _over = task.await;
            }
            self.shared.metrics.ranges_left.set(0);
        }
    }

    /// As successor in a handover, starts catching up to the final positions, unless that is running.
    pub(crate) fn confirm(&mut self, batch: &HandoverBatch) {
        self.take_over(batch, handover::confirm);
    }

    /// As successor in a failover, starts storing the sealed replicas' tails, unless that is running.
    pub(crate) fn succeed(&mut self, batch: &HandoverBatch) {
        self.take_over(batch, failover::succeed);
    }

    fn take_over<F>(&mut self, batch: &HandoverBatch, work: fn(Arc<Shared>, HandoverBatch) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let running = self.batches.get(&batch.id).map(|(running, _)| running);
        if running == Some(batch) {
            return;
        }
        let stop = self.shared.stop.child_token();
        self.batches
            .insert(batch.id, (batch.clone(), stop.clone().drop_guard()));
        let work = work(self.shared.clone(), batch.clone());
        self.tasks.spawn(stop.run_until_cancelled_owned(work));
    }

    /// Ends the tasks of the batches for which `keep` returns false.
    pub(crate) fn keep_batches(&mut self, keep: impl Fn(&u64) -> bool) {
        self.batches.retain(|id, _| keep(id));
    }

    /// Ends everything and waits.
    pub(crate) async fn stop(&mut self) {
        self.close_session().await;
        self.batches.clear();
        self.tasks.close();
        self.tasks.wait().await;
        self.tasks.reopen();
    }
}
