//! Sends a whole slot page by page. Between pages it holds no read of the store and no thread, so a slow
//! receiver costs this node nothing.

use std::sync::Arc;

use annulus_proto::{convert, v1};
use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tonic::Status;

use super::{CHUNK_BYTES, CHUNK_RECORDS, Chunks, broken, message};
use crate::{
    context::{Shared, throttle::StreamPermit},
    store::{Copy, CopyCursor, Record},
    types::simulated,
};

pub(super) fn cursor_message(cursor: CopyCursor) -> v1::CopyCursor {
    v1::CopyCursor {
        cut: Some(cursor.cut.into()),
        after: cursor.after,
    }
}

pub(super) fn cursor(message: v1::CopyCursor) -> Result<CopyCursor, convert::ConvertError> {
    Ok(CopyCursor {
        cut: convert::required("cursor.cut", message.cut)?.into(),
        after: message.after,
    })
}

/// A copy that was admitted in the ownership term `term`.
pub(super) struct Pages {
    pub shared: Arc<Shared>,
    pub slot: Slot,
    pub term: Epoch,
    pub turn: StreamPermit,
}

impl Pages {
    /// The chunks after `from`, or all of them. `None` if the store has no pages.
    pub(super) async fn open(self, from: Option<CopyCursor>) -> Result<Option<Chunks>, Status> {
        let from = from.filter(|from| from.cut.reign == self.term);
        simulated::before_copy(from.is_some());
        let Some(first) = self.read(from).await? else {
            return Ok(None);
        };
        let next = |chunk: &v1::RecordChunk| cursor(chunk.cursor.clone()?).ok();
        let rest = stream::try_unfold(
            next(&first).map(|from| (self, from)),
            move |state| async move {
                let Some((pages, from)) = state else {
                    return Ok(None);
                };
                let chunk = pages.read(Some(from)).await?;
                let chunk =
                    chunk.ok_or_else(|| Status::internal("the store stopped returning pages"))?;
                let state = next(&chunk).map(|from| (pages, from));
                Ok(Some((chunk, state)))
            },
        );
        Ok(Some(stream::iter([Ok(first)]).chain(rest).boxed()))
    }

    /// Reads one chunk, and waits for the throttle.
    async fn read(&self, from: Option<CopyCursor>) -> Result<Option<v1::RecordChunk>, Status> {
        simulated::before_page(from.is_some()).await;
        let (shared, slot, _) = (&self.shared, self.slot, &self.turn);
        let numbering = shared.numbering.hold().await;
        if !shared.guard.serves_reign(slot, self.term) || !shared.guard.is_trusted(slot) {
            let text = format!("this node stopped serving slot {slot} during the copy");
            return Err(Status::failed_precondition(text));
        }
        let (cut, after): (Option<Position>, Option<Bytes>) =
            from.map(|from| (from.cut, from.after)).unzip();
        let read = shared.store.call(move |store| {
            let _numbering = numbering;
            let records = simulated::page_records(CHUNK_RECORDS);
            let page = store.read_page(slot, after.as_deref(), records, CHUNK_BYTES)?;
            // Read afterward, the floor covers every tombstone that the page left out.
            let collected = store.collected(slot, Copy::Live);
            Ok(page.map(|page| (page, collected, store.acknowledged(slot))))
        });
        let Some((page, collected, acknowledged)) = read.await.map_err(|error| broken(&error))?
        else {
            return Ok(None);
        };
        let bytes: usize = page.records.iter().map(Record::payload_bytes).sum();
        shared.metrics.served_bytes.inc_by(bytes as u64);
        let paced = shared
            .stop
            .run_until_cancelled(shared.throttles.take_out(bytes));
        paced
            .await
            .ok_or_else(|| Status::unavailable("this node is shutting down"))?;
        let cut = cut.unwrap_or(page.position);
        Ok(Some(v1::RecordChunk {
            records: page.records.into_iter().map(message).collect(),
            cut: page.next.is_none().then(|| cut.into()),
            fork: None,
            acknowledged: acknowledged.map(Into::into),
            collected: collected.map(Into::into),
            cursor: page
                .next
                .map(|after| cursor_message(CopyCursor { cut, after })),
        }))
    }
}
