//! Tells servers what is applied here.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_proto::{convert::MAX_READER_EPOCHS, v1};
use annulus_ring::{Checksum, Endpoint, Epoch};
use annulus_util::Backoff;
use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::WatchClient;
use crate::{
    chance::Chance,
    current::{Current, EpochRef},
    status::{Board, Fork},
};

pub(super) fn message(held: EpochRef) -> v1::EpochRef {
    let Checksum(checksum) = held.checksum;
    v1::EpochRef {
        generation: held.generation.0,
        epoch: held.epoch.0,
        checksum: Bytes::copy_from_slice(&checksum),
    }
}

/// Tells the server of a stream what is applied, newest only: for adoption, and so that it can
/// notice a fork that this side cannot see.
pub(super) struct Reports {
    pub(super) client: WatchClient,
    pub(super) endpoint: Endpoint,
    pub(super) current: Arc<Current>,
    pub(super) board: Arc<Board>,
    pub(super) watcher: String,
    pub(super) chance: Arc<Chance>,
    pub(super) patience: Duration,
    pub(super) readers: Option<Readers>,
}

type Readers = watch::Receiver<BTreeMap<Epoch, u32>>;

/// Comes back when others act by this one's ring than before.
async fn moved(readers: &mut Option<Readers>) {
    let changed = match readers {
        Some(readers) => readers.changed().await.ok(),
        None => None,
    };
    if changed.is_none() {
        std::future::pending().await
    }
}

/// Everybody has a new epoch at once; nobody waits for the word of it.
const WITHIN: Duration = Duration::from_secs(1);
/// What was said is said again within so long: how old the news is changes on a quiet ring, too.
const AGAIN: Duration = Duration::from_secs(60);

fn whole_ms(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

impl Reports {
    pub(super) async fn send(mut self) -> std::convert::Infallible {
        let mut epochs = self.current.epochs();
        // What was held before this stream is news to this server.
        epochs.mark_changed();
        let mut lost = Backoff::new(WITHIN, AGAIN);
        let mut again = Instant::now() + AGAIN;
        loop {
            tokio::select! {
                biased;
                changed = epochs.changed() => if changed.is_err() { break },
                () = moved(&mut self.readers) => {}
                () = sleep_until(again) => {}
            }
            sleep(self.chance.up_to(WITHIN)).await;
            let held = *epochs.borrow_and_update();
            let Some(held) = held else { continue };
            // On a quiet ring no other epoch brings the word of this one: whoever is not heard would
            // count as slow for ever, and nobody would learn that everybody has it.
            again = Instant::now();
            again += if self.report(held).await {
                lost.reset();
                AGAIN / 2 + self.chance.up_to(AGAIN / 2)
            } else {
                self.chance.up_to(lost.next_ceiling())
            };
        }
        std::future::pending().await
    }

    fn readers(&mut self) -> Vec<v1::EpochCount> {
        let Some(readers) = &mut self.readers else {
            return Vec::new();
        };
        let readers = readers.borrow_and_update();
        let newest = readers.iter().rev().take(MAX_READER_EPOCHS);
        newest
            .map(|(epoch, count)| v1::EpochCount {
                epoch: epoch.0,
                count: *count,
            })
            .collect()
    }

    /// Whether it was taken.
    async fn report(&mut self, held: EpochRef) -> bool {
        let request = v1::ReportAppliedRequest {
            ring: self.current.ring().to_string(),
            watcher: self.watcher.clone(),
            applied: Some(message(held)),
            readers: self.readers(),
            age_ms: self.board.age().map(whole_ms),
        };
        let (ring, endpoint) = (self.current.ring(), &self.endpoint);
        match timeout(self.patience, self.client.report_applied(request)).await {
            Ok(Ok(response)) if response.get_ref().fork => {
                tracing::error!(%ring, %endpoint, epoch = %held.epoch, checksum = ?held.checksum,
                    "FORK: the server has a different checksum for this epoch");
                self.board.trouble(format!(
                    "FORK: {endpoint} has epoch {} with a checksum other than {}",
                    held.epoch, held.checksum
                ));
                self.board.update(|status| {
                    status.fork.get_or_insert(Fork {
                        epoch: held.epoch,
                        held: held.checksum,
                        found: None,
                        endpoint: endpoint.clone(),
                    });
                });
                true
            }
            Ok(Ok(_)) => true,
            Ok(Err(answer)) => {
                let why = crate::explain::status(&answer);
                tracing::debug!(%ring, %endpoint, epoch = %held.epoch, why, "the epoch report was rejected");
                false
            }
            Err(_) => {
                tracing::debug!(%ring, %endpoint, epoch = %held.epoch, "the epoch report timed out");
                false
            }
        }
    }
}
