//! Reads the staged records back from the store and compares them with their owners' digests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_ring::Slot;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{marks, report};
use crate::{
    context::{Shared, intake::Intake},
    guard::NodeView,
    store::{
        Copy, RangeStore, Records, StoreError, Stray,
        digest::{self, Sum},
    },
    types::simulated,
};

/// How often progress is reported and the marks are saved.
const TICK: Duration = Duration::from_secs(1);
/// Staging replicas read in one store call.
const SLOTS_PER_CALL: usize = 32;

pub(super) async fn run(shared: &Arc<Shared>, intake: &Arc<Intake>) {
    let mut saved = Instant::now();
    loop {
        drop(tokio::time::timeout(TICK, intake.claimed.notified()).await);
        report(shared, intake);
        if saved.elapsed() >= TICK
            && let Some(marks) = intake.changed_marks()
        {
            let (dir, session) = (shared.config.dir.clone(), intake.session);
            let save = simulated::blocking(move || marks::save(&dir, session, &marks));
            if let Ok(Err(error)) = save.await {
                warn!(%error, "cannot save the repartition's progress");
            }
            saved = Instant::now();
        }
        let verified = verify(shared, intake).await;
        let error = verified
            .err()
            .map(|error| format!("cannot verify: {error}"));
        intake.verify_failed(error.unwrap_or_default());
    }
}

async fn verify(shared: &Shared, intake: &Intake) -> Result<(), StoreError> {
    if intake.claims(&shared.guard.view()).is_empty() {
        return Ok(());
    }
    let quiet = intake.writes.write().await;
    let view = shared.guard.view();
    let claims = intake.claims(&view);
    drop(quiet);
    // Delete nothing while the ring is stopped: an earlier process may have approved the cutover.
    if claims.is_empty() || view.converting {
        return Ok(());
    }
    let copy = Copy::Staging(intake.session);
    let mut sums: BTreeMap<Slot, Sum> = claims.keys().map(|slot| (*slot, Sum::new())).collect();
    for slots in intake.hosted.chunks(SLOTS_PER_CALL).map(<[Slot]>::to_vec) {
        let (view, _scan) = (view.clone(), shared.scans.acquire().await);
        let add = shared.store.call(move |store| {
            for slot in slots {
                for record in staged(store, slot, copy)? {
                    let record = record?;
                    if let Some(sum) = view.slot(&record.key).and_then(|old| sums.get_mut(&old)) {
                        sum.add(digest::hash(&record));
                    }
                }
            }
            Ok(sums)
        });
        sums = add.await?;
    }
    let differs = |slot: &Slot| {
        let (sum, claim) = (sums[slot], claims[slot]);
        (sum.to_bytes(), sum.records) != (claim.digest, claim.records)
    };
    let differing: Arc<BTreeSet<Slot>> = Arc::new(claims.keys().copied().filter(differs).collect());
    if !differing.is_empty() {
        // Expected after a failover, which drops unacknowledged writes.
        warn!(session = %intake.session, slots = differing.len(), "staged records differ from their owner's, copying them again");
        for slots in intake.hosted.chunks(SLOTS_PER_CALL).map(<[Slot]>::to_vec) {
            let (view, differing) = (view.clone(), differing.clone());
            let clear = shared.store.call(move |store| {
                (slots.into_iter()).try_for_each(|slot| clear(store, &view, slot, copy, &differing))
            });
            clear.await?;
        }
    }
    info!(session = %intake.session, slots = claims.len() - differing.len(), "verified staged records");
    intake.conclude(claims, |slot| !differing.contains(&slot));
    report(shared, intake);
    Ok(())
}

fn staged(store: &dyn RangeStore, slot: Slot, copy: Copy) -> Result<Records, StoreError> {
    store.records(slot, copy)?.ok_or(StoreError::Backend {
        doing: "list staged records",
        source: "the store does not implement `records`".into(),
    })
}

/// Deletes the records of one staging replica that came from `old_slots`.
fn clear(
    store: &dyn RangeStore,
    view: &NodeView,
    slot: Slot,
    copy: Copy,
    old_slots: &BTreeSet<Slot>,
) -> Result<(), StoreError> {
    let mut strays = Vec::new();
    for record in staged(store, slot, copy)? {
        let record = record?;
        if view
            .slot(&record.key)
            .is_some_and(|old| old_slots.contains(&old))
        {
            strays.push(Stray {
                key: record.key,
                version: record.version,
                instead: None,
            });
        }
    }
    if strays.is_empty() {
        return Ok(());
    }
    store.give_up(slot, copy, strays)
}
