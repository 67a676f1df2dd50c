//! Streams a backup of this server's state.

use annulus_membership::audit::Verdict;
use annulus_proto::v1;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;
use tonic::Status;

use super::{Admin, audit};
use crate::{
    api::{forwarding::Call, status::ApiError},
    raft::{self, ReadError, backup::Backup},
};

/// Below gRPC's default message limit of 4 MiB.
const CHUNK_BYTES: usize = 1 << 20;

/// Limits the threads that encode backups.
static ENCODERS: Semaphore = Semaphore::const_new(2);

pub(super) type Chunks = BoxStream<'static, Result<v1::BackupChunk, Status>>;

pub(super) async fn save(
    admin: &Admin,
    call: Call,
    request: v1::SaveBackupRequest,
) -> Result<Chunks, ApiError> {
    admin.freshness(&call, request.mode).await?;
    let node = &admin.context.node;
    let backup = Backup::of(node).map_err(|_| match node.shared().divergence() {
        Some(divergence) => ReadError::Diverged(divergence),
        None => ReadError::NotInitialised,
    })?;
    tracing::info!(index = backup.index(), "sending a backup");
    let context = admin.context.clone();
    // Encode after the response headers are sent, so that the client does not try other servers
    // meanwhile.
    let encoded = stream::once(async move {
        audit::record(&context, &call, Verdict::DONE).await;
        raft::run_limited(&ENCODERS, move || Bytes::from(backup.encode())).await
    });
    let chunks = encoded
        .map_err(|error| Status::internal(error.to_string()))
        .map_ok(|bytes| stream::iter(split(&bytes)).map(Ok));
    Ok(chunks.try_flatten().boxed())
}

fn split(bytes: &Bytes) -> Vec<v1::BackupChunk> {
    let chunk = |part| v1::BackupChunk {
        data: bytes.slice_ref(part),
    };
    bytes.chunks(CHUNK_BYTES).map(chunk).collect()
}
