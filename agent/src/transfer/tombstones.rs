//! Tombstone collection, driven by each slot's owner.
//!
//! ```text
//!   note the newest tombstone --grace period--> every replica matches the owner's digest
//!     --> the owner raises its floor --> replicas learn the floor with their next tail
//! ```
//!
//! The grace period follows the [ages](crate::context::tombstone_ages) that all replicas keep.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Availability, Epoch, Handle, Position, Slot, copies::live_slots};
use futures::{StreamExt, stream};
use tokio::{sync::mpsc, time::Instant};
use tracing::{debug, warn};

use super::catch_up::{AT_ONCE, catch_up, compare_one};
use crate::{
    context::{CatchUp, Shared, tombstone_ages::TombstoneAges},
    guard::NodeView,
    peer::COLLECT_SLOTS,
    store::{Copy, StoreError},
    types::simulated,
};

/// The minimum grace period. A shorter one would cause constant digest comparisons.
const MIN_GRACE: Duration = Duration::from_secs(1);
/// The shortest and the longest time between rounds. Otherwise it is a quarter of the grace period.
const ROUNDS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// How many replicas are asked at once.
const REPLICAS_AT_ONCE: usize = 8;

#[derive(Default)]
struct Collector {
    saved: TombstoneAges,
    /// Per slot: its last change, if its replicas have exchanged their ages since.
    exchanged: BTreeMap<Slot, Epoch>,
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
    let (mut collector, mut last) = (Collector::default(), None::<Instant>);
    loop {
        tokio::time::sleep(ROUNDS.0).await;
        let Some(grace) = grace(shared) else { continue };
        if last.is_some_and(|last| last.elapsed() < (grace / 4).min(ROUNDS.1)) {
            continue;
        }
        if let Err(error) = collector.round(shared, grace).await {
            warn!(%error, "cannot collect tombstones");
        }
        last = Some(Instant::now());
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

/// The newest tombstone of each live replica that has any.
async fn newest_tombstones(
    shared: &Arc<Shared>,
    held: &[Slot],
) -> Result<BTreeMap<Slot, Position>, StoreError> {
    let mut all = BTreeMap::new();
    for slots in held.chunks(COLLECT_SLOTS).map(<[Slot]>::to_vec) {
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
        all.extend(found.await?);
    }
    Ok(all)
}

impl Collector {
    async fn save(&mut self, shared: &Shared) {
        let (ages, dir) = (
            shared.tombstone_ages.lock().clone(),
            shared.config.dir.clone(),
        );
        if ages == self.saved || (ages.is_empty() && self.saved.is_empty()) {
            return;
        }
        match simulated::blocking(move || ages.save(&dir).map(|()| ages)).await {
            Ok(Ok(ages)) => self.saved = ages,
            Ok(Err(error)) => warn!(%error, "cannot save the age of tombstones"),
            Err(_) => {}
        }
    }

    /// After a slot has changed, either its owner or a follower may be new to it.
    async fn exchange_ages(&mut self, shared: &Shared, view: &NodeView, owned: &[Slot]) {
        self.exchanged
            .retain(|slot, at| view.owns(*slot) && view.last_change(*slot) == *at);
        let is_due = |slot: &Slot| !self.exchanged.contains_key(slot);
        let due: Vec<Slot> = owned.iter().copied().filter(is_due).collect();
        for slots in due.chunks(COLLECT_SLOTS) {
            for slot in ask_replicas(shared, view, slots, Ask::Ages).await {
                self.exchanged.insert(slot, view.last_change(slot));
            }
        }
    }

    async fn round(&mut self, shared: &Arc<Shared>, grace: Duration) -> Result<(), StoreError> {
        let view = shared.guard.view();
        let (Some(lookup), Some(own)) = (&view.lookup, view.own) else {
            return Ok(());
        };
        self.unannounced.retain(|slot| view.owns(*slot));
        let newest = newest_tombstones(shared, &live_slots(lookup.snapshot(), own)).await?;
        shared
            .tombstone_ages
            .lock()
            .note(&view, &newest, shared.floors());
        let owned: Vec<Slot> = newest
            .keys()
            .copied()
            .filter(|slot| view.owns(*slot))
            .collect();
        self.exchange_ages(shared, &view, &owned).await;
        self.save(shared).await;
        // A comparison proves nothing about later tombstones, whatever position a replica has told.
        let floor = |slot: Slot| {
            let expired = shared.tombstone_ages.lock().expired(slot, grace)?;
            Some((slot, expired.min(newest[&slot])))
        };
        let floors: Vec<(Slot, Position)> = owned.into_iter().filter_map(floor).collect();
        for floors in floors.chunks(COLLECT_SLOTS) {
            self.collect(shared, floors.to_vec()).await?;
        }
        for slots in Vec::from_iter(self.unannounced.clone()).chunks(COLLECT_SLOTS) {
            for slot in ask_replicas(shared, &shared.guard.view(), slots, Ask::CatchUp).await {
                self.unannounced.remove(&slot);
            }
        }
        Ok(())
    }

    async fn collect(
        &mut self,
        shared: &Arc<Shared>,
        mut floors: Vec<(Slot, Position)>,
    ) -> Result<(), StoreError> {
        let asked = shared.guard.view();
        let slots: Vec<Slot> = floors.iter().map(|(slot, _)| *slot).collect();
        let mut matched = ask_replicas(shared, &asked, &slots, Ask::Match).await;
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
        floors.retain(|(slot, _)| matched.contains(slot));
        for (slot, _) in &floors {
            shared.tombstone_ages.lock().forget(*slot);
        }
        let collected = shared
            .store
            .call(move |store| store.collect(Copy::Live, &floors));
        collected.await?;
        debug!(slots = matched.len(), "collected tombstones");
        self.unannounced.extend(matched);
        Ok(())
    }
}

/// What an owner asks of a slot's other replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ask {
    /// To exchange the age of tombstones.
    Ages,
    CatchUp,
    /// To catch up, and to compare digests.
    Match,
}

/// Asks the other replicas. Returns the slots for which all of them succeeded, skipping
/// slots that are moving or have a replica down.
async fn ask_replicas(
    shared: &Shared,
    view: &NodeView,
    slots: &[Slot],
    what: Ask,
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
        let mut request = v1::CollectRequest {
            stamp: Some(shared.stamp(view, slots[0])),
            verify: what == Ask::Match,
            ..v1::CollectRequest::default()
        };
        if what == Ask::Ages {
            let ages = shared.tombstone_ages.lock();
            request
                .ages
                .extend(slots.iter().filter_map(|slot| ages.message(*slot)));
        } else {
            request.slots.extend(slots.iter().map(|slot| slot.0));
        }
        let response = async {
            let peer = view.peer(replica, None)?;
            let mut client = shared.peer(&peer.node_id, &peer.endpoint).ok()?;
            let response = client.collect(request).await;
            response
                .inspect_err(|status| debug!(%status, "a replica did not catch up"))
                .ok()
        };
        let Some(v1::CollectResponse {
            slots: done,
            mut ages,
        }) = response.await.map(tonic::Response::into_inner)
        else {
            return slots;
        };
        if what == Ask::Ages {
            ages.retain(|age| slots.contains(&Slot(age.slot)));
            shared
                .tombstone_ages
                .lock()
                .adopt(view, &ages, shared.floors());
            return Vec::new();
        }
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
