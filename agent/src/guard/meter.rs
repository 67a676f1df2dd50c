//! Counts the load of client requests. Recording takes no lock and does not allocate.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use annulus_ring::Slot;

use crate::store::SlotLoad;

/// What a guard counted in one interval.
#[derive(Debug, Default)]
pub(crate) struct Metered {
    pub load: SlotLoad,
    /// Admitted requests of every kind, for each slot that had any.
    pub admitted: Vec<(Slot, u64)>,
}

/// The counters for one slot count, since [`Meter::take`].
#[derive(Debug)]
pub(super) struct Meter {
    admitted: Box<[AtomicU32]>,
    /// The cost of requests that follow each slot's ownership, and that of all others.
    costs: Box<[AtomicU64]>,
    fixed: AtomicU64,
    /// Finished requests and their total time. Both rise when a request ends, which keeps their mean right.
    finished: AtomicU64,
    busy_ns: AtomicU64,
}

impl Meter {
    pub(super) fn of(slots: usize) -> Self {
        Self {
            admitted: (0..slots).map(|_| AtomicU32::new(0)).collect(),
            costs: (0..slots).map(|_| AtomicU64::new(0)).collect(),
            fixed: AtomicU64::new(0),
            finished: AtomicU64::new(0),
            busy_ns: AtomicU64::new(0),
        }
    }

    pub(super) fn admit(&self, slot: Slot) {
        if let Some(count) = self.admitted.get(slot.index()) {
            count.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn charge(&self, slot: Slot, follows_owner: bool, cost: u32) {
        let of_slot = self.costs.get(slot.index()).filter(|_| follows_owner);
        let sum = of_slot.unwrap_or(&self.fixed);
        sum.fetch_add(u64::from(cost), Relaxed);
    }

    pub(super) fn finish(&self, took_ns: u64) {
        self.finished.fetch_add(1, Relaxed);
        self.busy_ns.fetch_add(took_ns, Relaxed);
    }

    /// Returns the counts and resets them. O(slots).
    pub(super) fn take(&self) -> Metered {
        let mut taken = Metered::default();
        // Most counters are 0, and a load is much cheaper than a swap.
        for (slot, (admitted, cost)) in (0..).zip(self.admitted.iter().zip(&self.costs)) {
            if admitted.load(Relaxed) > 0 {
                let count = u64::from(admitted.swap(0, Relaxed));
                taken.admitted.push((Slot(slot), count));
            }
            if cost.load(Relaxed) > 0 {
                taken.load.add(Slot(slot), cost.swap(0, Relaxed));
            }
        }
        let finished = self.finished.swap(0, Relaxed);
        let busy = Duration::from_nanos(self.busy_ns.swap(0, Relaxed));
        taken.load.add_requests(finished, busy);
        taken.load.add_fixed(self.fixed.swap(0, Relaxed));
        taken
    }
}
