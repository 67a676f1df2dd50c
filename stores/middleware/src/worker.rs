//! Runs the application's code for as long as a slot is owned.

use std::{future::pending, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use annulus_ring::Slot;
use annulus_util::clock::now;
use futures::FutureExt;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{
    Ownership, Permit, State,
    table::{SharedTable, Table, Tenure},
};
use crate::Error;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long `lease` reports a failure. A callback that keeps failing does so again within this time.
const REPORT_TIME: Duration = Duration::from_secs(10);

/// A slot and its fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Token {
    /// The slot.
    pub slot: Slot,
    /// The ring's generation.
    pub generation: u64,
    /// The ownership term. (Generation, term) rises with each new owner and each restart of the service.
    pub term: u64,
}

/// Work that follows the ownership of slots. One slot's methods never overlap, and a handover waits for them.
/// An error or a panic in `gained` or `run` is logged, and the method is called again after 1 s.
pub trait Worker: Send + Sync + 'static {
    /// This node has the slot and a lease. The slot's requests wait until this has succeeded.
    fn gained(&self, token: Token) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = token;
        async { Ok(()) }
    }

    /// Runs while the slot is served. The future is dropped when the slot begins to move or the lease is lost, and
    /// a handover also waits for every clone of the permit. It starts again if the move is aborted.
    fn run(&self, permit: Arc<Permit>) -> impl Future<Output = Result<(), Error>> + Send {
        drop(permit);
        async { Ok(()) }
    }

    /// Follows each successful `gained`. In a handover it runs after the slot's requests and before its export.
    /// After the loss of the lease it runs at once, and another node may already own the slot.
    fn lost(&self, token: Token) -> impl Future<Output = ()> + Send {
        let _ = token;
        async {}
    }
}

/// Spawns the worker of one slot.
pub(super) type Spawner = Box<dyn Fn(Arc<SharedTable>, Slot, Tenure) + Send + Sync>;

impl<S: State> Ownership<S> {
    /// Runs `worker` for each slot that this node owns. Call it once, before the sidecar attaches.
    ///
    /// # Panics
    /// A worker was set before.
    #[must_use]
    pub fn with_worker(self, worker: impl Worker) -> Self {
        let worker = Arc::new(worker);
        let spawner: Spawner = Box::new(move |table, slot, tenure| {
            let run = Run {
                table,
                slot,
                tenure,
            };
            tokio::spawn(run.run(Arc::clone(&worker)));
        });
        let is_first = self.inner.table.spawner.set(spawner).is_ok();
        assert!(is_first, "with_worker was called twice");
        self
    }
}

/// Starts the workers of those `slots` that are served and have none.
pub(super) fn start(shared: &Arc<SharedTable>, table: &mut Table, slots: &[Slot]) {
    let Some(spawn) = shared.spawner.get() else {
        return;
    };
    for slot in slots {
        let tenure = table.tenure(*slot);
        let record = table.record(*slot);
        if let Some(tenure) = tenure.filter(|_| record.is_served && !record.has_worker) {
            record.has_worker = true;
            spawn(Arc::clone(shared), *slot, tenure);
        }
    }
}

/// One slot's worker, from `gained` to `lost`.
struct Run {
    table: Arc<SharedTable>,
    slot: Slot,
    tenure: Tenure,
}

impl Run {
    async fn run(self, worker: Arc<impl Worker>) {
        let token = Token {
            slot: self.slot,
            generation: self.tenure.generation,
            term: self.tenure.term,
        };
        if self.gain(&*worker, token).await {
            self.table.lock().record(self.slot).gained = Some(self.tenure);
            self.table.notify();
            self.work(&*worker).await;
            let lost = async {
                worker.lost(token).await;
                Ok(())
            };
            self.succeeds("lost", lost).await;
        }
        let mut table = self.table.lock();
        table.record(self.slot).has_worker = false;
        start(&self.table, &mut table, &[self.slot]);
        self.table.notify();
    }

    async fn gain(&self, worker: &impl Worker, token: Token) -> bool {
        loop {
            let Some(permit) = self.enter(&mut self.table.lock()) else {
                return false;
            };
            if (self.succeeds("gained", async { worker.gained(token).await })).await {
                return true;
            }
            drop(timeout(RETRY_DELAY, permit.leaving()).await);
        }
    }

    /// Runs the task whenever the slot is served, until the slot is released and idle, or is lost.
    async fn work(&self, worker: &impl Worker) {
        while let Some(permit) = self.table.wait(|table| self.next_task(table)).await {
            let (id, leaving, permit) = (permit.id, permit.leaving(), Arc::new(permit));
            let task = async move {
                let once = || async { worker.run(Arc::clone(&permit)).await };
                while !self.succeeds("run", once()).await {
                    sleep(RETRY_DELAY).await;
                }
                pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = leaving => {}
                () = task => {}
            }
            let ended =
                |table: &mut Table| (!table.record(self.slot).flights.has(id)).then_some(());
            self.table.wait(ended).await;
        }
    }

    /// `None` while a release waits for requests, since the slot may yet resume.
    fn next_task(&self, table: &mut Table) -> Option<Option<Permit>> {
        if let Some(permit) = self.enter(table) {
            return Some(Some(permit));
        }
        let is_held = table.tenure(self.slot) == Some(self.tenure);
        let record = table.record(self.slot);
        if is_held && !record.flights.is_empty() {
            return None;
        }
        record.gained = None;
        Some(None)
    }

    fn enter(&self, table: &mut Table) -> Option<Permit> {
        let is_held = table.tenure(self.slot) == Some(self.tenure);
        (is_held && table.record(self.slot).is_served).then(|| {
            let mut permit = Permit::begin(&self.table, table, self.slot, self.tenure, None);
            permit.is_task = true;
            permit
        })
    }

    async fn succeeds(&self, method: &str, call: impl Future<Output = Result<(), Error>>) -> bool {
        let result = AssertUnwindSafe(call).catch_unwind().await;
        let result = result.unwrap_or_else(|_| Err("it panicked".into()));
        if let Err(error) = &result {
            let text = format!("{method} of slot {} failed: {error}", self.slot);
            warn!("{text}");
            self.table.lock().problem = Some((text, now() + REPORT_TIME));
        }
        result.is_ok()
    }
}
