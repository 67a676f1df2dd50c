//! Receives a log snapshot within bounds on size and time.

use std::time::Duration;

use annulus_proto::v1;
use bytes::{Bytes, BytesMut};
use futures::{Stream, TryStreamExt as _};
use tokio::time::Instant;
use tonic::Status;

use super::{log_snapshot, network::snapshot_time, service::sha256};

const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);

/// Collects a log snapshot's chunks. Fails if the peer announces too much, sends more than it announced,
/// or is too slow.
pub(super) async fn gather(
    stream: &mut (impl Stream<Item = Result<v1::SnapshotChunk, Status>> + Unpin),
) -> Result<(v1::SnapshotMeta, Bytes), Status> {
    let mut head: Option<v1::SnapshotMeta> = None;
    let mut bytes = BytesMut::new();
    let started = Instant::now();
    loop {
        let next = tokio::time::timeout(CHUNK_TIMEOUT, stream.try_next()).await;
        let next = next.map_err(|_| {
            Status::deadline_exceeded(format!(
                "no chunk for {} s after {} bytes",
                CHUNK_TIMEOUT.as_secs(),
                bytes.len()
            ))
        })?;
        let Some(chunk) = next? else {
            return Err(Status::data_loss(format!(
                "the stream ended after {} bytes",
                bytes.len()
            )));
        };
        if head.is_none() {
            let first = chunk
                .meta
                .ok_or_else(|| Status::invalid_argument("meta is missing"))?;
            if first.total_bytes > log_snapshot::MAX_BYTES {
                return Err(Status::resource_exhausted(format!(
                    "a log snapshot of {} bytes exceeds the limit of {}",
                    first.total_bytes,
                    log_snapshot::MAX_BYTES
                )));
            }
            head = Some(first);
        }
        let claimed = head.as_ref().map_or(0, |head| head.total_bytes);
        if chunk.offset != bytes.len() as u64 {
            return Err(Status::invalid_argument(format!(
                "received a chunk at offset {}, expected {}",
                chunk.offset,
                bytes.len()
            )));
        }
        if chunk.offset.saturating_add(chunk.data.len() as u64) > claimed {
            return Err(Status::resource_exhausted(format!(
                "received more than the announced {claimed} bytes"
            )));
        }
        if chunk.data.is_empty() && !chunk.last {
            return Err(Status::invalid_argument("received an empty chunk"));
        }
        bytes.extend_from_slice(&chunk.data);
        if chunk.last {
            break;
        }
        if started.elapsed() > snapshot_time(bytes.len() as u64) {
            return Err(Status::deadline_exceeded(format!(
                "the log snapshot is arriving too slowly: {} bytes in {} s",
                bytes.len(),
                started.elapsed().as_secs()
            )));
        }
    }
    let head = head.ok_or_else(|| Status::invalid_argument("meta is missing"))?;
    if bytes.len() as u64 != head.total_bytes || sha256(&bytes) != head.sha256 {
        return Err(Status::data_loss(format!(
            "log snapshot checksum mismatch: received {} bytes, announced {}",
            bytes.len(),
            head.total_bytes
        )));
    }
    Ok((head, bytes.freeze()))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    /// Receives 50 chunks of `size` bytes, one per second.
    async fn receive(size: usize) -> Result<usize, tonic::Code> {
        let whole = Bytes::from(vec![0; 50 * size]);
        let meta = v1::SnapshotMeta {
            total_bytes: whole.len() as u64,
            sha256: sha256(&whole),
            ..Default::default()
        };
        let chunks = futures::stream::iter(0..50).then(async |number| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(v1::SnapshotChunk {
                meta: Some(meta.clone()),
                offset: (number * size) as u64,
                data: whole.slice(..size),
                last: number == 49,
            })
        });
        let received = gather(&mut Box::pin(chunks)).await;
        received
            .map(|(_, bytes)| bytes.len())
            .map_err(|status| status.code())
    }

    #[tokio::test(start_paused = true)]
    async fn log_snapshot_transfer_times_out_only_below_the_minimum_rate() {
        assert_eq!(receive(1).await, Err(tonic::Code::DeadlineExceeded));
        assert_eq!(receive(256 << 10).await, Ok(50 << 18));
    }
}
