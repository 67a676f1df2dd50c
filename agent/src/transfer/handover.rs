//! The successor's part in a handover: catch up to the owner's final position (F), and confirm that.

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
pub(super) async fn confirm(shared: Arc<Shared>, wave: HandoverBatch) {
    shared.guard.trusted(wave.slots.clone()).await;
    let slots = wave.slots.iter().copied().zip(wave.sealed.iter().copied());
    let all: Vec<(Slot, Position)> = slots.clone().collect();
    // Usually the successor already holds everything, which one call can show.
    let lagging = shared.store.call(move |store| {
        let lags = |(slot, f): &(Slot, Position)| {
            !store
                .watermark(*slot, Copy::Live)
                .is_ok_and(|mark| mark.held >= Some(*f))
        };
        Ok(Vec::from_iter(all.into_iter().filter(lags)))
    });
    futures::stream::iter(lagging.await.unwrap_or_else(|_| slots.collect()))
        .for_each_concurrent(AT_ONCE, |(slot, f)| {
            let shared = shared.clone();
            async move { hold(&shared, slot, f).await }
        })
        .await;
    debug!(
        wave = wave.id,
        count = wave.slots.len(),
        "caught up to the sealed position, confirmed handover"
    );
    shared.board.progress(|batches| {
        batches.confirmed.insert(wave.id, wave.sealed);
    });
}

async fn hold(shared: &Arc<Shared>, slot: Slot, f: Position) {
    let mut pauses = Backoff::new(RETRY.0, RETRY.1);
    loop {
        match step(shared, slot, f).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                warn!(%error, %slot, %f, "not caught up to the sealed position, retrying")
            }
        }
        tokio::time::sleep(pauses.next_delay()).await;
    }
}

async fn step(shared: &Arc<Shared>, slot: Slot, f: Position) -> Result<bool, FetchError> {
    let watermark = move |store: &dyn crate::store::RangeStore| store.watermark(slot, Copy::Live);
    let mark = shared.store.call(watermark).await?;
    let holds = |held: Option<Position>| held.is_some_and(|held| held >= f);
    if holds(mark.held) {
        return Ok(true);
    }
    shared.repair(slot, Copy::Live, mark.held).await?;
    Ok(holds(shared.store.call(watermark).await?.held))
}
