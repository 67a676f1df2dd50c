//! Runs the repairs of live replicas across rounds, so that one that takes minutes delays no other slot.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use annulus_ring::Slot;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::sync::Semaphore;

/// How long the next round waits for running repairs, so that a burst of requests shares one round.
const ROUND_WAIT: Duration = Duration::from_millis(100);

/// The repairs advance only within [`Self::run_until`]. A slot that a round finds lagging therefore
/// cannot leave the queue before the round has queued its repairs, and is not fetched twice.
pub(crate) struct RepairQueue<'a> {
    running: FuturesUnordered<BoxFuture<'a, (Slot, bool)>>,
    slots: BTreeSet<Slot>,
    /// Repairs that may fetch a whole slot have their own limit, because they wait for the copy limits.
    whole: Arc<Semaphore>,
    tails: Arc<Semaphore>,
    /// How many repairs have failed in this round.
    failed: u32,
    /// Whether this round met a repair from an earlier one, which may aim at an older term.
    overlaps: bool,
}

impl<'a> RepairQueue<'a> {
    pub(crate) fn new(at_once: usize) -> Self {
        Self {
            running: FuturesUnordered::new(),
            slots: BTreeSet::new(),
            whole: Arc::new(Semaphore::new(at_once)),
            tails: Arc::new(Semaphore::new(at_once)),
            failed: 0,
            overlaps: false,
        }
    }

    /// Queues `repair`, which returns whether it succeeded, unless the slot is being repaired.
    pub(crate) fn push(
        &mut self,
        slot: Slot,
        is_whole: bool,
        repair: impl Future<Output = bool> + Send + 'a,
    ) {
        if !self.slots.insert(slot) {
            self.overlaps = true;
            return;
        }
        let limit = Arc::clone(if is_whole { &self.whole } else { &self.tails });
        self.running.push(Box::pin(async move {
            let _turn = limit.acquire_owned().await;
            (slot, repair.await)
        }));
    }

    /// Runs the repairs until the next round is due. If they all end before that, `report` gets the
    /// number that failed.
    pub(crate) async fn run_until(
        &mut self,
        next_round: impl Future<Output = ()>,
        report: impl FnOnce(u32),
    ) {
        drop(tokio::time::timeout(ROUND_WAIT, self.drain()).await);
        let drained = async {
            self.drain().await;
            if !self.overlaps {
                report(self.failed);
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = drained => {}
            () = next_round => {}
        }
        (self.failed, self.overlaps) = (0, false);
    }

    async fn drain(&mut self) {
        while let Some((slot, succeeded)) = self.running.next().await {
            self.slots.remove(&slot);
            self.failed += u32::from(!succeeded);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_repair_is_started_once_and_delays_no_other() {
        let mut queue = RepairQueue::new(1);
        for _ in 0..3 {
            queue.push(Slot(0), true, pending());
            queue.push(Slot(1), false, ready(true));
            queue.run_until(ready(()), |_| panic!("one is left")).await;
            assert_eq!(queue.slots, BTreeSet::from([Slot(0)]));
            assert_eq!(queue.running.len(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_whose_repairs_have_ended_reports_those_that_failed() {
        let (mut queue, mut failed) = (RepairQueue::new(1), None);
        queue.push(Slot(0), false, ready(false));
        queue.push(Slot(1), false, ready(true));
        queue
            .run_until(ready(()), |count| failed = Some(count))
            .await;
        assert_eq!(failed, Some(1));
    }
}
