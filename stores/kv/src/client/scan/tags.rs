//! Reads the tags of one slot, and continues on another node after the last whole one.

use std::time::Duration;

use annulus_client::{Target, explain};
use annulus_util::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::{Attempt, Cursor, Piece, RESPONSE_GRACE, RETRY_BACKOFF, Shared};
use crate::{
    backup::BackupError,
    client::stamp_and_timeout,
    limits::MAX_MESSAGE_BYTES,
    pb::{self, export_client::ExportClient},
    wire,
};

/// How far a slot's tags have been read.
struct Progress {
    cursor: Cursor,
    /// A tag of which only some parts were delivered. The next attempt begins with it.
    open: Option<bytes::Bytes>,
    /// When the last tag ended, or a part of the first attempt at the next one arrived.
    advanced: Instant,
    is_retry: bool,
}

impl Shared {
    pub(super) async fn read_tags(&self, cursor: Cursor) -> Result<(), BackupError> {
        let mut progress = Progress {
            cursor: Cursor {
                after: None,
                ..cursor
            },
            open: None,
            advanced: Instant::now(),
            is_retry: false,
        };
        let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
        loop {
            let target = self.target(&*self.current_ring()?, &progress.cursor)?;
            let Some(Attempt::Failed { why, redirect }) =
                self.stream_tags(&target, &mut progress).await?
            else {
                return Ok(());
            };
            (progress.cursor.redirect, progress.is_retry) = (redirect, true);
            if progress.advanced.elapsed() >= self.stall_timeout {
                let (slot, node) = (target.slot, target.node_id);
                return Err(BackupError::Unreadable { slot, node, why });
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Makes one request. Returns `None` at the slot's end.
    async fn stream_tags(
        &self,
        target: &Target,
        progress: &mut Progress,
    ) -> Result<Option<Attempt>, BackupError> {
        let mut stub = match self.client.channel(target) {
            Ok(channel) => ExportClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
            Err(error) => return Ok(Some(Attempt::failed(&error.to_string()))),
        };
        let request = pb::ReadTagsRequest {
            stamp: stamp_and_timeout(target).0,
            numbering: Some(wire::numbering(&self.first.snapshot().layout)),
            slot: target.slot.0,
            omits_data: self.reads == super::Reads::Presence,
            after: progress
                .open
                .as_ref()
                .or(progress.cursor.after.as_ref())
                .cloned()
                .unwrap_or_default(),
            repeats_after: progress.open.is_some(),
        };
        let patience = self.client.deadline + RESPONSE_GRACE;
        let mut responses = match within(patience, stub.read_tags(request)).await {
            Ok(response) => response.into_inner(),
            Err(failed) => return Ok(Some(failed)),
        };
        loop {
            let response = match within(patience, responses.message()).await {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(Some(Attempt::failed("the node stopped"))),
                Err(failed) => return Ok(Some(failed)),
            };
            if let Some(last) = response.parts.last() {
                let ended = response.parts.iter().rfind(|part| part.is_last);
                if let Some(ended) = ended {
                    (progress.cursor.after, progress.is_retry) = (Some(ended.tag.clone()), false);
                }
                progress.open = (!last.is_last).then(|| last.tag.clone());
                self.deliver(Piece::Parts(response.parts)).await;
                if !progress.is_retry {
                    progress.advanced = Instant::now();
                }
            }
            if let Some(refused) = response.refused {
                return self.refused(target, refused).map(Some);
            }
            if response.is_end {
                return Ok(None);
            }
        }
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, Attempt> {
    match timeout(limit, call).await {
        Ok(result) => result.map_err(|status| Attempt::failed(&explain::status(&status))),
        Err(_) => Err(Attempt::failed("no response before the deadline")),
    }
}
