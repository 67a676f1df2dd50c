//! Limits how much batch work a node has in progress.
//!
//! A write that has started cannot be cancelled, so starting more than the node can finish in time
//! leaves outcomes unknown, and the retries add to the load. Batches therefore queue before they
//! start. Single writes skip the queue: each caller waits for its response, which limits them.

use tokio::{sync::SemaphorePermit, time::Instant};

use crate::{
    limits::{MAX_BATCH_BYTES, MAX_BATCH_ITEMS},
    pb,
    refused::{Cause, Refused},
    server::node::Node,
};

/// The limit on batched writes in progress: enough to keep the disk and the replicas busy at once.
pub(crate) const WINDOW: usize = 3 * MAX_BATCH_ITEMS;
/// A batch of large values counts as one write per this many bytes.
const BYTES_PER_WRITE: usize = 2 << 10;
const _: () = assert!(MAX_BATCH_BYTES / BYTES_PER_WRITE <= WINDOW);

impl Node {
    /// Waits, in order of arrival, until the batch fits within the limit on writes in progress. Rejects
    /// the batch once half of its time has passed, so that an admitted batch has time to finish.
    pub(crate) async fn admit_batch(
        &self,
        items: &[pb::BatchItem],
        deadline: Instant,
    ) -> Result<SemaphorePermit<'_>, Refused> {
        let size =
            |item: &pb::BatchItem| item.key.len() + item.value.as_deref().map_or(0, <[u8]>::len);
        let bytes: usize = items.iter().map(size).sum();
        let cost = items.len().max(bytes / BYTES_PER_WRITE);
        let room = self
            .batch_window
            .acquire_many(u32::try_from(cost).unwrap_or(u32::MAX));
        let now = Instant::now();
        let until = now + deadline.saturating_duration_since(now) / 2;
        if let Ok(Ok(permit)) = self.wait(until, room).await {
            return Ok(permit);
        }
        let text = "this node is still writing earlier batches; retry shortly";
        Err(Cause::Unavailable(text.to_owned()).at(self.epoch()))
    }
}
