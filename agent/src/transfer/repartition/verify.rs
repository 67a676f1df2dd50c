//! Reads the staged records back from the store and compares them with their owners' digests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_ring::Slot;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{checkpoint, pace::RECEIVERS_AT_ONCE, report};
use crate::{
    context::{Shared, intake::Intake},
    guard::NodeView,
    store::{
        Copy, RangeStore, Record, Records, StoreError, Stray,
        digest::{self, Sum},
    },
    types::simulated,
};

/// How often progress is reported, and how often the checkpoint is saved in a small ring.
const TICK: Duration = Duration::from_secs(1);
/// The most staging replicas opened in one store call.
const SLOTS_PER_CALL: usize = 32;
/// A store call ends after this many payload bytes or records. A call cannot be canceled, and other scans
/// wait for its permit.
const BYTES_PER_CALL: usize = 32 << 20;
const RECORDS_PER_CALL: usize = 32_768;

pub(super) async fn run(shared: &Arc<Shared>, intake: &Arc<Intake>) {
    let mut reported = Instant::now();
    // Every sender changes the positions, and each save writes all of them.
    let members = intake.target.snapshot().members.len();
    let ticks = (members / RECEIVERS_AT_ONCE).max(1);
    // All nodes start together, so each saves in another tick.
    let own = shared.guard.view().own.map_or(0, |own| own.index());
    let mut save_at = Instant::now() + TICK * (1 + own % ticks) as u32;
    loop {
        drop(tokio::time::timeout(TICK, intake.claimed.notified()).await);
        if reported.elapsed() >= TICK {
            report(shared, intake);
            reported = Instant::now();
        }
        if Instant::now() >= save_at
            && let Some(positions) = intake.changed_positions()
        {
            let (dir, session) = (shared.config.dir.clone(), intake.session);
            let save = simulated::blocking(move || checkpoint::save(&dir, session, &positions));
            if let Ok(Err(error)) = save.await {
                warn!(%error, "cannot save the repartition's progress");
            }
            save_at = Instant::now() + TICK * ticks as u32;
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
    let mut sums: BTreeMap<Slot, Sum> = claims.keys().map(|slot| (*slot, Sum::new())).collect();
    let mut scan = Scan::new(intake);
    while !scan.is_done() {
        let (view, _turn) = (view.clone(), shared.scans.acquire().await);
        let add = shared.store.call(move |store| {
            scan.advance(store, |_, record| {
                if let Some(sum) = view.slot(&record.key).and_then(|old| sums.get_mut(&old)) {
                    sum.add(digest::hash(&record));
                }
            })?;
            Ok((scan, sums))
        });
        (scan, sums) = add.await?;
    }
    let differs = |slot: &Slot| {
        let (sum, claim) = (sums[slot], claims[slot]);
        (sum.to_bytes(), sum.records) != (claim.digest, claim.records)
    };
    let differing: Arc<BTreeSet<Slot>> = Arc::new(claims.keys().copied().filter(differs).collect());
    if !differing.is_empty() {
        // Expected after a failover, which drops unacknowledged writes.
        warn!(session = %intake.session, slots = differing.len(), "staged records differ from their owner's, copying them again");
        let mut scan = Scan::new(intake);
        while !scan.is_done() {
            let (view, differing) = (view.clone(), differing.clone());
            let cleared = shared.store.call(move |store| {
                clear(store, &view, &mut scan, &differing)?;
                Ok(scan)
            });
            scan = cleared.await?;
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

/// One pass over all staging replicas, in bounded steps. A replica may span steps.
struct Scan {
    copy: Copy,
    waiting: std::vec::IntoIter<Slot>,
    open: Option<(Slot, Records)>,
}

impl Scan {
    fn new(intake: &Intake) -> Self {
        Self {
            copy: Copy::Staging(intake.session),
            waiting: intake.hosted.clone().into_iter(),
            open: None,
        }
    }

    fn is_done(&self) -> bool {
        self.open.is_none() && self.waiting.len() == 0
    }

    /// Passes the next records to `visit`, each with its replica's slot. Blocks.
    fn advance(
        &mut self,
        store: &dyn RangeStore,
        mut visit: impl FnMut(Slot, Record),
    ) -> Result<(), StoreError> {
        let (mut slots, mut count, mut bytes) = (0, 0, 0);
        while slots < SLOTS_PER_CALL && count < RECORDS_PER_CALL && bytes < BYTES_PER_CALL {
            let Some((slot, records)) = &mut self.open else {
                let Some(slot) = self.waiting.next() else {
                    break;
                };
                self.open = Some((slot, staged(store, slot, self.copy)?));
                continue;
            };
            let Some(record) = records.next().transpose()? else {
                self.open = None;
                slots += 1;
                continue;
            };
            count += 1;
            bytes += record.payload_bytes();
            visit(*slot, record);
        }
        Ok(())
    }
}

/// Deletes those of the scan's next records that came from `old_slots`.
fn clear(
    store: &dyn RangeStore,
    view: &NodeView,
    scan: &mut Scan,
    old_slots: &BTreeSet<Slot>,
) -> Result<(), StoreError> {
    let mut strays: BTreeMap<Slot, Vec<Stray>> = BTreeMap::new();
    scan.advance(store, |slot, record| {
        let old = view.slot(&record.key);
        if old.is_some_and(|old| old_slots.contains(&old)) {
            strays.entry(slot).or_default().push(Stray {
                key: record.key,
                version: record.version,
                instead: None,
            });
        }
    })?;
    for (slot, strays) in strays {
        store.give_up(slot, scan.copy, strays)?;
    }
    Ok(())
}
