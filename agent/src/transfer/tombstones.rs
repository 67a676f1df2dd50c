//! Tombstone collection, driven by each slot's owner.
//!
//! ```text
//!   note the newest tombstone --grace period--> every replica matches the owner's digest
//!     --> the owner raises its floor --> replicas learn the floor with their next tail
//! ```
//!
//! Nothing here is persisted: a restart or a new owner starts the grace period again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Availability, Handle, Position, Slot};
use futures::{StreamExt, stream};
use tokio::{sync::mpsc, time::Instant};
use tracing::{debug, warn};

use super::catch_up::{AT_ONCE, catch_up, compare_one};
use crate::{
    context::{CatchUp, Shared},
    guard::NodeView,
    peer::COLLECT_SLOTS,
    store::{Copy, StoreError},
};

/// The minimum grace period. A shorter one would cause constant digest comparisons.
const MIN_GRACE: Duration = Duration::from_secs(1);
/// The shortest and the longest time between rounds. Otherwise it is a quarter of the grace period.
const ROUNDS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// How many replicas are asked at once.
const REPLICAS_AT_ONCE: usize = 8;

#[derive(Default)]
struct Collector {
    /// Per slot: the newest tombstone's position, and when its grace period began.
    aging: BTreeMap<Slot, (Position, Instant)>,
    /// Slots whose floor some replica may not know yet.
    unannounced: BTreeSet<Slot>,
}

/// Collects the tombstones of owned slots until the agent stops.
pub(crate) async fn collect(shared: Arc<Shared>) {
    if !shared.store.inner().can_collect() {
        return;
    }
    let work = async {
        loop {
            shared.numbering.until_renumbered(rounds(&shared)).await;
        }
    };
    shared.stop.run_until_cancelled(work).await;
}

async fn rounds(shared: &Arc<Shared>) {
    let (mut collector, mut last) = (Collector::default(), Instant::now());
    loop {
        tokio::time::sleep(ROUNDS.0).await;
        let Some(grace) = grace(shared) else { continue };
        if last.elapsed() < (grace / 4).min(ROUNDS.1) {
            continue;
        }
        if let Err(error) = collector.round(shared, grace).await {
            warn!(%error, "cannot collect tombstones");
        }
        last = Instant::now();
    }
}

/// `None` while collection is not allowed.
fn grace(shared: &Shared) -> Option<Duration> {
    let grace = shared.directive.borrow().tombstone_grace?;
    let is_idle = shared.intake.load().is_none() && !shared.guard.view().converting;
    is_idle.then_some(grace.max(MIN_GRACE))
}

/// Whether no transfer covers the slot, and all its replicas are up.
fn is_settled(view: &NodeView, slot: Slot) -> bool {
    let lookup = view.lookup.as_ref();
    let is_up = |handle: &Handle| {
        let member = lookup.and_then(|lookup| lookup.member(*handle));
        member.is_some_and(|member| member.availability == Availability::Up)
    };
    let sets = view.sets(slot);
    sets.step.is_none() && sets.old.iter().all(is_up)
}

impl Collector {
    async fn round(&mut self, shared: &Arc<Shared>, grace: Duration) -> Result<(), StoreError> {
        let view = shared.guard.view();
        self.aging.retain(|slot, _| view.owns(*slot));
        self.unannounced.retain(|slot| view.owns(*slot));
        let mut fresh = shared.guard.owned_slots();
        fresh.retain(|slot| !self.aging.contains_key(slot));
        for slots in fresh.chunks(COLLECT_SLOTS).map(<[Slot]>::to_vec) {
            let found = shared.store.call(move |store| {
                let mut found = Vec::new();
                for slot in slots {
                    match store.newest_tombstone(slot) {
                        Ok(newest) => found.extend(newest.map(|newest| (slot, newest))),
                        Err(StoreError::Missing { .. }) => {}
                        Err(error) => return Err(error),
                    }
                }
                Ok(found)
            });
            for (slot, newest) in found.await? {
                self.aging.insert(slot, (newest, Instant::now()));
            }
        }
        let aged = self
            .aging
            .iter()
            .filter(|(_, (_, since))| since.elapsed() >= grace);
        let aged: Vec<Slot> = aged.map(|(slot, _)| *slot).collect();
        for slots in aged.chunks(COLLECT_SLOTS) {
            self.collect(shared, slots).await?;
        }
        for slots in Vec::from_iter(self.unannounced.clone()).chunks(COLLECT_SLOTS) {
            for slot in ask_replicas(shared, &shared.guard.view(), slots, false).await {
                self.unannounced.remove(&slot);
            }
        }
        Ok(())
    }

    async fn collect(&mut self, shared: &Arc<Shared>, slots: &[Slot]) -> Result<(), StoreError> {
        let asked = shared.guard.view();
        let mut matched = ask_replicas(shared, &asked, slots, true).await;
        let view = shared.guard.view();
        matched.retain(|slot| {
            view.owns(*slot)
                && shared.guard.is_trusted(*slot)
                && is_settled(&view, *slot)
                && view.last_change(*slot) <= asked.epoch()
        });
        if matched.is_empty() || grace(shared).is_none() {
            return Ok(());
        }
        let floors = matched
            .iter()
            .filter_map(|slot| Some((*slot, self.aging.remove(slot)?.0)));
        let floors = Vec::from_iter(floors);
        let collected = shared
            .store
            .call(move |store| store.collect(Copy::Live, &floors));
        collected.await?;
        debug!(slots = matched.len(), "collected tombstones");
        self.unannounced.extend(matched);
        Ok(())
    }
}

/// Asks the other replicas to catch up. Returns the slots for which all of them succeeded, skipping
/// slots that are moving or have a replica down.
async fn ask_replicas(
    shared: &Shared,
    view: &NodeView,
    slots: &[Slot],
    verify: bool,
) -> BTreeSet<Slot> {
    let is_ready = |slot: &Slot| is_settled(view, *slot) && shared.guard.is_trusted(*slot);
    let settled = slots.iter().copied().filter(is_ready);
    let mut succeeded: BTreeSet<Slot> = settled.collect();
    let mut by_replica: BTreeMap<Handle, Vec<Slot>> = BTreeMap::new();
    for slot in &succeeded {
        for replica in view.sets(*slot).old.iter().skip(1) {
            by_replica.entry(*replica).or_default().push(*slot);
        }
    }
    let ask = |(replica, slots): (Handle, Vec<Slot>)| async move {
        let request = v1::CollectRequest {
            stamp: Some(shared.stamp(view, slots[0])),
            slots: slots.iter().map(|slot| slot.0).collect(),
            verify,
        };
        let response = async {
            let peer = view.peer(replica, None)?;
            let mut client = shared.peer(&peer.node_id, &peer.endpoint).ok()?;
            let response = client.collect(request).await;
            response
                .inspect_err(|status| debug!(%status, "a replica did not catch up"))
                .ok()
        };
        let done = response
            .await
            .map(|reply| reply.into_inner().slots)
            .unwrap_or_default();
        Vec::from_iter(slots.into_iter().filter(|slot| !done.contains(&slot.0)))
    };
    let mut failed = stream::iter(by_replica)
        .map(ask)
        .buffer_unordered(REPLICAS_AT_ONCE);
    while let Some(slots) = failed.next().await {
        succeeded.retain(|slot| !slots.contains(slot));
    }
    succeeded
}

/// Runs owners' requests to catch up, one at a time, until the agent stops.
pub(crate) async fn serve_catch_ups(shared: Arc<Shared>, mut requests: mpsc::Receiver<CatchUp>) {
    let serve = async {
        while let Some(mut request) = requests.recv().await {
            let (shared, verify) = (&shared, request.verify);
            let one = |slot| async move {
                let done = match verify {
                    true => compare_one(shared, slot).await,
                    false => catch_up(shared, slot).await.map(|()| true),
                };
                let done = done.inspect_err(|error| debug!(%error, %slot, "cannot catch up"));
                done.is_ok_and(|done| done).then_some(slot)
            };
            let all = stream::iter(request.slots)
                .map(one)
                .buffer_unordered(AT_ONCE);
            let all = all.filter_map(std::future::ready).collect();
            let slots = tokio::select! {
                biased;
                () = request.done.closed() => continue,
                slots = shared.numbering.until_renumbered(all) => slots,
            };
            drop(request.done.send(slots.unwrap_or_default()));
        }
    };
    shared.stop.run_until_cancelled(serve).await;
}
