//! Keeps the live replicas of slots that other nodes own up to date. Fills gaps, catches up with each
//! new owner, and compares digests with the owner when a deletion permit requires it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_ring::{Position, Slot};
use annulus_util::Backoff;
use futures::{FutureExt, StreamExt};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tracing::{debug, error, warn};

use super::repair::queue::RepairQueue;
use crate::{
    context::{Shared, board::LIVE, read_back::Subject},
    guard::NodeView,
    peer::fetch::FetchError,
    store::{Copy, StoreError, Watermark},
};

/// How many replicas are repaired or compared at once. They share disk syncs.
pub(super) const AT_ONCE: usize = 128;
/// The delay between a new view and the check of live replicas. It keeps a new owner's first writes from
/// queuing for the disk behind the replicas that catch up with it.
const VIEW_SETTLE_DELAY: Duration = Duration::from_millis(25);
/// The longest that a series of views can delay the check.
const MAX_SETTLE_DELAY: Duration = Duration::from_millis(100);
/// The backoff range between digest comparisons of a replica, while the leader asks for them.
const VERIFY_BACKOFF: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// Checks live replicas after each view change, on the store's request, and periodically.
pub(crate) async fn maintain_replicas(shared: Arc<Shared>) {
    let work = async {
        loop {
            // Comparisons scan, and a round of them can take hours, so repairs must not wait for it.
            let rounds = futures::future::join(repair_rounds(&shared), compare_rounds(&shared));
            // A conversion renumbers the slots, which makes the per-slot state obsolete.
            shared.numbering.until_renumbered(rounds).await;
        }
    };
    shared.stop.run_until_cancelled(work).await;
}

#[derive(Default)]
struct LastRound {
    /// Only a gap that persists is repaired, not a reordered write.
    gaps: BTreeMap<Slot, Watermark>,
    /// The store's revision and the view, if no replica lagged or had a gap.
    complete_at: Option<(u64, Arc<NodeView>)>,
}

async fn repair_rounds(shared: &Arc<Shared>) {
    let mut views = shared.guard.changes();
    let mut seen = LastRound::default();
    let mut repairs = RepairQueue::new(AT_ONCE);
    loop {
        let next_check = Instant::now() + shared.config.tend;
        views.mark_unchanged();
        let inspected = repair_round(shared, &mut seen, &mut repairs).await;
        let next_round = async {
            tokio::select! {
                biased;
                Ok(()) = views.changed() => {
                    // A repair request must not end this delay, because the first write of a new term
                    // causes one. The round that follows serves it.
                    settle(&mut views).await;
                    let _served = shared.repair_requested.notified().now_or_never();
                }
                () = shared.repair_requested.notified() => {}
                () = tokio::time::sleep_until(next_check) => {}
            }
        };
        let report = move |failed: u32| {
            if inspected {
                shared.board.behind(failed);
            }
        };
        repairs.run_until(next_round, report).await;
    }
}

/// Waits until the view has stopped changing. On an outgoing owner, the seal and the commit of a handover
/// are separate views, and the delay must count from the commit.
async fn settle<T>(views: &mut watch::Receiver<T>) {
    let quiet =
        async { while let Ok(Ok(())) = timeout(VIEW_SETTLE_DELAY, views.changed()).await {} };
    let _timed_out = timeout(MAX_SETTLE_DELAY, quiet).await;
}

async fn compare_rounds(shared: &Arc<Shared>) {
    let mut directives = shared.directive.subscribe();
    let mut compared: BTreeMap<Slot, (Instant, Backoff)> = BTreeMap::new();
    loop {
        let next_check = Instant::now() + shared.config.tend;
        directives.mark_unchanged();
        compare(shared, &mut compared).await;
        // A directive wakes this task only if it names a slot that was not compared yet.
        let wake = async {
            while directives.changed().await.is_ok() {
                let fresh = |slot: &Slot| !compared.contains_key(slot);
                if directives.borrow_and_update().verify.iter().any(fresh) {
                    return;
                }
            }
        };
        drop(tokio::time::timeout_at(next_check, wake).await);
    }
}

/// Queues the repairs of lagging replicas. Returns false if the replicas could not be inspected.
async fn repair_round<'a>(
    shared: &'a Arc<Shared>,
    seen: &mut LastRound,
    repairs: &mut RepairQueue<'a>,
) -> bool {
    shared
        .board
        .unreached(shared.detours.unreached(&shared.guard.view()));
    let requested = shared.take_repair_requests();
    let lagging = match find_lagging(shared, &requested, seen).await {
        Ok(lagging) => lagging,
        Err(error) => {
            warn!(%error, "cannot inspect live replicas");
            return false;
        }
    };
    let count = lagging.len();
    shared
        .metrics
        .lagging
        .set(i64::try_from(count).unwrap_or(i64::MAX));
    shared
        .board
        .behind(u32::try_from(count).unwrap_or(u32::MAX));
    let (view, trust) = (shared.guard.view(), shared.guard.trust());
    for (slot, from) in lagging {
        let is_whole = from.is_none() || trust.is_old(&view, slot);
        // The large future is boxed only when its turn has come.
        let run = async move { Box::pin(repair(shared, slot, from)).await };
        repairs.push(slot, is_whole, run);
    }
    true
}

/// The replicas that need repair, each with the watermark to repair from.
async fn find_lagging(
    shared: &Arc<Shared>,
    requested: &BTreeSet<Slot>,
    seen: &mut LastRound,
) -> Result<Vec<(Slot, Option<Position>)>, StoreError> {
    let view = shared.guard.view();
    let Some(own) = view.own.filter(|_| shared.guard.repairs_replicas()) else {
        return Ok(Vec::new());
    };
    let Some(lookup) = &view.lookup else {
        return Ok(Vec::new());
    };
    let revision = shared.store.inner().revision();
    if let Some((at, under)) = &seen.complete_at
        && revision == Some(*at)
        && Arc::ptr_eq(under, &view)
    {
        return Ok(Vec::new());
    }
    // Skip the slots that this node owns. Staging replicas have their own tasks.
    let mut slots = annulus_ring::copies::live_slots(lookup.snapshot(), own);
    slots.retain(|slot| {
        lookup.read_list(*slot).first() != Some(&own) && !view.unheld.contains(slot)
    });
    let watermarks = shared
        .store
        .call(move |store| {
            let mut watermarks = Vec::new();
            for slot in slots {
                match store.watermark(slot, Copy::Live) {
                    Ok(watermark) => watermarks.push((slot, watermark)),
                    // The replica was demoted or retained meanwhile.
                    Err(StoreError::Missing { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(watermarks)
        })
        .await?;
    let mut lagging = Vec::new();
    let mut gaps = BTreeMap::new();
    for (slot, watermark) in watermarks {
        let base = watermark
            .held
            .is_some_and(|held| held.reign >= view.reign(slot));
        let stuck = watermark.pending && seen.gaps.get(&slot) == Some(&watermark);
        if !base || stuck || (watermark.pending && requested.contains(&slot)) {
            lagging.push((slot, watermark.held));
        } else if watermark.pending {
            gaps.insert(slot, watermark);
        }
    }
    let is_complete = lagging.is_empty() && gaps.is_empty();
    let complete_at = revision.filter(|_| is_complete).zip(Some(view));
    *seen = LastRound { gaps, complete_at };
    Ok(lagging)
}

/// Repairs one live replica. Returns whether it has caught up.
async fn repair(shared: &Arc<Shared>, slot: Slot, from: Option<Position>) -> bool {
    let epoch = shared.guard.view().epoch();
    match shared.repair(slot, Copy::Live, from).await {
        Ok(cut) => debug!(%slot, %epoch, ?from, %cut, "repaired live replica"),
        // This node has become the owner meanwhile.
        Err(FetchError::OwnOwner { .. }) => {}
        Err(error) => {
            warn!(%error, %slot, %epoch, "repair failed, retrying");
            return false;
        }
    }
    true
}

/// Compares the replicas that the leader lists with their owners, and repeats with backoff.
async fn compare(shared: &Arc<Shared>, compared: &mut BTreeMap<Slot, (Instant, Backoff)>) {
    let verify = shared.directive.borrow().verify.clone();
    compared.retain(|slot, _| verify.contains(slot));
    let now = Instant::now();
    let slots: Vec<Slot> = verify
        .into_iter()
        .filter(|slot| compared.get(slot).is_none_or(|(at, _)| *at <= now))
        .collect();
    let done: Vec<(Slot, Result<bool, FetchError>)> = futures::stream::iter(slots)
        .map(|slot| async move { (slot, compare_one(shared, slot).await) })
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;
    for (slot, done) in done {
        match done {
            Ok(true) => {
                let (_, mut pauses) = compared
                    .remove(&slot)
                    .unwrap_or_else(|| (now, Backoff::new(VERIFY_BACKOFF.0, VERIFY_BACKOFF.1)));
                let at = Instant::now() + pauses.next_delay();
                compared.insert(slot, (at, pauses));
            }
            // The digests could not be compared or did not match. Retry in the next round.
            Ok(false) => {}
            Err(error) => debug!(%error, %slot, "digest comparison failed, retrying"),
        }
    }
}

/// Fetches the owner's tail, and with it the owner's collection floor.
pub(super) async fn catch_up(shared: &Arc<Shared>, slot: Slot) -> Result<(), FetchError> {
    let watermark = shared.store.watermark(slot, Copy::Live).await?;
    shared.repair(slot, Copy::Live, watermark.held).await?;
    Ok(())
}

/// Compares one live replica's digest with the owner's. Returns whether they match.
pub(super) async fn compare_one(shared: &Arc<Shared>, slot: Slot) -> Result<bool, FetchError> {
    let adopted = shared.board.adopted_epoch();
    // Catch up first. Missing the latest writes leaves no gap, so the replica would match the owner at
    // its own watermark while lacking acknowledged writes.
    catch_up(shared, slot).await?;
    let floor = shared.store.inner().collected(slot, Copy::Live);
    let subject = Subject::live(slot, LIVE);
    let scan = shared.scan_permit(subject).await;
    let here = shared.digest(subject, None).await;
    drop(scan);
    let here = match here {
        Ok(here) => here,
        Err(StoreError::Pending { .. }) => {
            shared.want_repair(slot);
            return Ok(false);
        }
        Err(error) => return Err(error.into()),
    };
    let there = match shared.digest_of_owner(slot, LIVE, 0, here.cut).await {
        Ok(there) => there,
        Err(error) if error.asks_for_another_cut() => return Ok(false),
        Err(error) => return Err(error),
    };
    if here != there {
        catch_up(shared, slot).await?;
        if shared.store.inner().collected(slot, Copy::Live) != floor {
            // The owner collected tombstones between the two digests.
            return Ok(false);
        }
        let epoch = shared.guard.view().epoch();
        error!(
            %slot, %epoch, cut = %here.cut,
            records = here.records, owner_records = there.records,
            "live replica differs from the owner at the same position"
        );
        shared.metrics.digests_differed.inc();
        match shared.repair_differences(slot, Copy::Live).await? {
            Some(outcome) => warn!(%slot, %epoch, fetched = outcome.fetched,
                given_up = outcome.given_up, keys = ?outcome.named, "repaired divergent records"),
            // The store cannot list records, so fetch them all. Extra records of the current term remain.
            None => drop(shared.repair(slot, Copy::Live, None).await?),
        }
        return Ok(false);
    }
    if shared.board.adopted_epoch() != adopted {
        // The comparison began under an older epoch than the report would carry.
        return Ok(false);
    }
    shared.board.update_replica(LIVE, slot, |standing| {
        standing.digest = Some(here);
        standing.watermark = standing.watermark.max(Some(here.cut));
    });
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_view_restarts_the_delay_before_repairs_up_to_a_limit() {
        let gap = Duration::from_millis(15);
        for (count, expected) in [
            (0, VIEW_SETTLE_DELAY),
            (1, gap + VIEW_SETTLE_DELAY),
            (20, MAX_SETTLE_DELAY),
        ] {
            let (sender, mut views) = watch::channel(());
            let publish = async {
                for _ in 0..count {
                    tokio::time::sleep(gap).await;
                    sender.send_replace(());
                }
            };
            let waited = async {
                let began = Instant::now();
                settle(&mut views).await;
                began.elapsed()
            };
            let ((), waited) = futures::future::join(publish, waited).await;
            let error = waited.abs_diff(expected);
            assert!(error < Duration::from_millis(5), "{count}: {waited:?}");
        }
    }
}
