//! The successor's part in a handover: catch up to the owner's final write position, and confirm that.

use std::{sync::Arc, time::Duration};

use annulus_ring::{Position, Slot};
use annulus_util::Backoff;
use futures::StreamExt;
use tracing::{debug, warn};

use crate::{
    context::Shared, peer::fetch::FetchError, store::Copy, types::directive::HandoverBatch,
};

/// How many slots catch up at once.
const AT_ONCE: usize = 128;
/// The retry backoff range. It is short, because the sealed slots reject writes meanwhile.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// Brings every slot of the batch up to its final position, then confirms. Retries until it is canceled.
pub(super) async fn confirm(shared: Arc<Shared>, batch: HandoverBatch) {
    shared.guard.trusted(batch.slots.clone()).await;
    let slots = batch
        .slots
        .iter()
        .copied()
        .zip(batch.sealed.iter().copied());
    let all: Vec<(Slot, Position)> = slots.clone().collect();
    // Usually the successor already holds everything, which one call can show.
    let lagging = shared.store.call(move |store| {
        let lags = |(slot, last): &(Slot, Position)| {
            !store
                .watermark(*slot, Copy::Live)
                .is_ok_and(|watermark| watermark.held >= Some(*last))
        };
        Ok(Vec::from_iter(all.into_iter().filter(lags)))
    });
    futures::stream::iter(lagging.await.unwrap_or_else(|_| slots.collect()))
        .for_each_concurrent(AT_ONCE, |(slot, last)| {
            let shared = shared.clone();
            async move { reach(&shared, slot, last).await }
        })
        .await;
    debug!(
        wave = batch.id,
        count = batch.slots.len(),
        "caught up to the sealed position, confirmed handover"
    );
    shared.board.progress(|batches| {
        batches.confirmed.insert(batch.id, batch.sealed);
    });
}

async fn reach(shared: &Arc<Shared>, slot: Slot, last: Position) {
    let mut pauses = Backoff::new(RETRY.0, RETRY.1);
    loop {
        match try_reach(shared, slot, last).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                warn!(%error, %slot, f = %last, "not caught up to the sealed position, retrying")
            }
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}

async fn try_reach(shared: &Arc<Shared>, slot: Slot, last: Position) -> Result<bool, FetchError> {
    let held = shared.store.watermark(slot, Copy::Live).await?.held;
    if held >= Some(last) {
        return Ok(true);
    }
    shared.repair(slot, Copy::Live, held).await?;
    Ok(shared.store.watermark(slot, Copy::Live).await?.held >= Some(last))
}
