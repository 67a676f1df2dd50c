//! A request or a task in flight.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use annulus_ring::Slot;
use annulus_util::clock::now;
use tokio::sync::{oneshot, watch};

use super::{
    flight::{Stage, reached},
    table::{SharedTable, Table, Tenure},
};

/// A request in flight. A handover of its slot waits until the permit is dropped.
pub struct Permit {
    table: Arc<SharedTable>,
    slot: Slot,
    tenure: Tenure,
    pub(super) id: u64,
    stage: watch::Receiver<Stage>,
    admitted: Duration,
    cost: AtomicU32,
    /// A worker's task is no load, and its end is always awaited.
    pub(super) is_task: bool,
    /// Dropping it lets the next held request for the key run.
    pub(super) turn: Option<oneshot::Sender<()>>,
}

impl Permit {
    /// `table` is the locked contents of `shared`.
    pub(super) fn begin(
        shared: &Arc<SharedTable>,
        table: &mut Table,
        slot: Slot,
        tenure: Tenure,
        grace: Option<Duration>,
    ) -> Self {
        let (id, stage) = table.record(slot).flights.begin(grace);
        Self {
            table: Arc::clone(shared),
            slot,
            tenure,
            id,
            stage,
            admitted: now(),
            cost: AtomicU32::new(1),
            is_task: false,
            turn: None,
        }
    }

    /// The slot of the request's key.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// The ring's generation. (Generation, term) is the slot's fencing token.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.tenure.generation
    }

    /// The slot's ownership term, which rises with each new owner and each restart of the service.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.tenure.term
    }

    /// Sets the load that the balancer counts for this request, which is 1 by default. Use one unit on all
    /// nodes, such as microseconds of CPU time. The last call counts.
    pub fn set_cost(&self, cost: u32) {
        self.cost.store(cost, Ordering::Relaxed);
    }

    /// Resolves when the slot begins to move, or this node loses it or its lease. A handler that may run for long
    /// should then finish, or close its WebSocket with code 1012. The future does not keep the slot from moving.
    pub fn leaving(&self) -> impl Future<Output = ()> + Send + use<> {
        reached(self.stage.clone(), Stage::Leaving)
    }

    /// Resolves when the request must be closed: [`Options::grace`](super::Options::grace) after [`Self::leaving`],
    /// or at once if the slot or the lease is lost. Without that option, only a shutdown call closes it. The layer acts on it.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        reached(self.stage.clone(), Stage::Closed)
    }

    /// Whether this node still owns the slot. If not, report that the request's outcome is unknown.
    #[must_use]
    pub fn may_respond(&self) -> bool {
        let table = self.table.lock();
        let is_owned = table.slots.get(&self.slot).is_some_and(|record| {
            // An `attach` omits a released slot both while its handover waits for this request, and
            // after the slot was reassigned. Only the second needs the lease to have run out.
            let may_be_reassigned = record.is_unlisted && table.lapses != self.tenure.lapses;
            record.revocations == self.tenure.revocations && !may_be_reassigned
        });
        is_owned && table.has_lease() && *self.stage.borrow() < Stage::Closed
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (cost, busy) = (*self.cost.get_mut(), now().saturating_sub(self.admitted));
        let mut table = self.table.lock();
        if !self.is_task {
            table.tally.add(self.slot, cost, busy);
        }
        let record = table.record(self.slot);
        record.flights.end(self.id);
        if self.is_task || (record.flights.is_empty() && !record.is_served) {
            self.table.notify();
        }
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit")
            .field("slot", &self.slot)
            .field("generation", &self.tenure.generation)
            .field("term", &self.tenure.term)
            .finish_non_exhaustive()
    }
}
