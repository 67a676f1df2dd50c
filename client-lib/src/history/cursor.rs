//! A history's position, and the choice of its next event.

use std::time::Duration;

use annulus_proto::snapshot::DecodeError;
use annulus_ring::{Checksum, Epoch, Generation};
use annulus_util::Backoff;
use tokio::time::sleep;

use super::{
    Event, Gap, GapCause, HistoryError,
    fetch::{FetchError, Fetcher},
};
use crate::{Client, EpochRef, RingSnapshot, SnapshotRefused};

/// The initial and maximum delay before a failed fetch is repeated.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

pub(super) struct Cursor {
    client: Client,
    fetcher: Fetcher,
    /// The generation of `due`. If the caller gave none, it is that of the first snapshot seen.
    generation: Option<Generation>,
    /// The epoch to report next.
    due: Epoch,
    /// The checksum of the epoch before `due`, if it is known.
    previous: Option<Checksum>,
    /// The snapshot that was reported last, from which a server can send a delta.
    base: Option<RingSnapshot>,
    /// The snapshot that follows the gap that was just reported.
    after_gap: Option<RingSnapshot>,
}

impl Cursor {
    pub(super) fn at(client: Client, from: Epoch) -> Self {
        Self {
            fetcher: Fetcher::new(client.clone()),
            client,
            generation: None,
            // `GetSnapshot` takes 0 to mean the newest epoch.
            due: from.max(Epoch(1)),
            previous: None,
            base: None,
            after_gap: None,
        }
    }

    pub(super) fn after(client: Client, last: EpochRef) -> Self {
        let mut cursor = Self::at(client, last.epoch);
        cursor.advance_past(last);
        cursor
    }

    pub(super) async fn next(&mut self) -> Result<Event, HistoryError> {
        let snapshot = match self.after_gap.take() {
            Some(snapshot) => snapshot,
            None => match self.find_with_retries().await? {
                (snapshot, None) => {
                    self.check_chain(&snapshot)?;
                    snapshot
                }
                (snapshot, Some(cause)) => {
                    let gap = Gap {
                        from: self.due,
                        resumes_at: snapshot.id(),
                        cause,
                    };
                    self.after_gap = Some(snapshot);
                    return Ok(Event::Gap(gap));
                }
            },
        };
        self.advance_past(snapshot.id());
        self.base = Some(snapshot.clone());
        Ok(Event::Snapshot(snapshot))
    }

    fn advance_past(&mut self, reported: EpochRef) {
        self.generation = Some(reported.generation);
        self.due = Epoch(reported.epoch.0.saturating_add(1));
        self.previous = Some(reported.checksum);
    }

    /// Checks the invariant EPOCH-CHAIN. The watch cannot, because it never saw the fetched epochs.
    fn check_chain(&self, snapshot: &RingSnapshot) -> Result<(), SnapshotRefused> {
        let found = snapshot.table().snapshot().previous_checksum;
        match self.previous {
            Some(held) if held != found => Err(SnapshotRefused::from(DecodeError::Predecessor {
                generation: snapshot.id().generation,
                epoch: snapshot.epoch(),
                found,
                held,
            })),
            _ => Ok(()),
        }
    }

    /// Returns the due snapshot, or else a later one and the cause of the gap before it.
    async fn find_with_retries(
        &mut self,
    ) -> Result<(RingSnapshot, Option<GapCause>), HistoryError> {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        loop {
            let (generation, newest) = self.wait_until_due().await;
            let gap = |cause| {
                let is_restored = newest.id().generation != generation;
                Some(if is_restored {
                    GapCause::NewGeneration
                } else {
                    cause
                })
            };
            match self.find(generation, &newest).await {
                Ok(found) if found.id().order() == (generation, self.due) => {
                    return Ok((found, None));
                }
                Ok(later) => return Ok((later, gap(GapCause::Trimmed))),
                Err(FetchError::NoServer) => return Ok((newest.clone(), gap(GapCause::NoServer))),
                Err(FetchError::Failed(error)) => {
                    // If a delta was at fault, the full snapshot may still be valid.
                    self.base = None;
                    return Err(error);
                }
                Err(FetchError::Transient(error)) => {
                    tracing::warn!(ring = %self.client.ring(), epoch = %self.due, %error,
                        "cannot fetch a skipped epoch, retrying");
                    sleep(self.client.random().up_to(backoff.next_ceiling())).await;
                }
            }
        }
    }

    /// Waits until the watch has reached or passed the due epoch. Returns that epoch's generation, and the
    /// watch's snapshot.
    async fn wait_until_due(&mut self) -> (Generation, RingSnapshot) {
        let mut epochs = self.client.epochs();
        loop {
            if let Some(newest) = self.client.snapshot() {
                let generation = *self.generation.get_or_insert(newest.id().generation);
                if newest.id().order() >= (generation, self.due) {
                    return (generation, newest);
                }
            }
            // This cannot fail, because `self.client` keeps the sender alive.
            let _ = epochs.changed().await;
        }
    }

    /// Returns the due snapshot, or else the oldest later one in the generation of `newest`.
    async fn find(
        &self,
        generation: Generation,
        newest: &RingSnapshot,
    ) -> Result<RingSnapshot, FetchError> {
        if newest.id().order() == (generation, self.due) {
            return Ok(newest.clone());
        }
        let base = self.base.as_ref();
        if let Some(due) = self.fetcher.get(generation, self.due, base).await? {
            return Ok(due);
        }
        // A ring that is created again starts at epoch 1.
        let is_restored = newest.id().generation != generation;
        let missing = if is_restored { Epoch(0) } else { self.due };
        self.fetcher.oldest_after(missing, newest).await
    }
}
