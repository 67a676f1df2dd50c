//! Keeps a live replica's repair apart from the tails that it collects in a failover.
//!
//! A repair ends by moving the replica into the owner's term, where its older records count as settled. It must
//! not overlook a divergent record that a sealed replica has supplied meanwhile. A store call outlives a canceled
//! task, so canceling the repair would not be enough.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::Slot;
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

/// From where a replica fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supplier {
    Owner,
    SealedReplicas,
}

/// A period in which one slot has one supplier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Round {
    supplier: Supplier,
    number: u64,
}

/// The current round of each slot that is being fetched.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fetches(Arc<Mutex<BTreeMap<Slot, Arc<RwLock<Round>>>>>);

/// One fetch's part in a round.
#[derive(Debug)]
pub(crate) struct Ticket {
    fetches: Fetches,
    slot: Slot,
    current: Arc<RwLock<Round>>,
    joined: Round,
}

/// Delays the next round. Keep it until the store call has returned.
pub(crate) type Permit = OwnedRwLockReadGuard<Round>;

impl Fetches {
    /// Joins the slot's round. If that has another supplier, ends it and waits for its running store calls.
    pub(crate) async fn join(&self, slot: Slot, supplier: Supplier) -> Ticket {
        let first = Round {
            supplier,
            number: 0,
        };
        let current = Arc::clone(
            self.0
                .lock()
                .entry(slot)
                .or_insert_with(|| Arc::new(RwLock::new(first))),
        );
        let joined = *current.read().await;
        let mut ticket = Ticket {
            fetches: self.clone(),
            slot,
            current,
            joined,
        };
        if joined.supplier != supplier {
            let mut round = ticket.current.write().await;
            round.number += u64::from(round.supplier != supplier);
            round.supplier = supplier;
            ticket.joined = *round;
        }
        ticket
    }
}

impl Ticket {
    pub(crate) fn slot(&self) -> Slot {
        self.slot
    }

    /// `None` once the round has ended.
    pub(crate) async fn permit(&self) -> Option<Permit> {
        let round = self.current.clone().read_owned().await;
        (*round == self.joined).then_some(round)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut slots = self.fetches.0.lock();
        // The map and this ticket are the last holders.
        if Arc::strong_count(&self.current) == 2 {
            slots.remove(&self.slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_failover_waits_for_a_repairs_store_call_and_allows_no_further_one() {
        let fetches = Fetches::default();
        let repair = fetches.join(Slot(1), Supplier::Owner).await;
        let other_slot = fetches.join(Slot(2), Supplier::Owner).await;
        let store_call = repair.permit().await.unwrap();
        let mut failover = pin!(fetches.join(Slot(1), Supplier::SealedReplicas));
        assert!((&mut failover).now_or_never().is_none());
        drop(store_call);
        let failover = failover.await;
        assert!(repair.permit().await.is_none());
        assert!(other_slot.permit().await.is_some());

        // After an aborted failover, only a new repair can continue.
        let next_repair = fetches.join(Slot(1), Supplier::Owner).await;
        assert!(failover.permit().await.is_none() && repair.permit().await.is_none());
        assert!(next_repair.permit().await.is_some());
        drop((repair, other_slot, failover, next_repair));
        assert!(fetches.0.lock().is_empty());
    }
}
