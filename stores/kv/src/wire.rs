//! Conversions between protobuf messages and domain types.

use annulus_agent::guard::Stamp;
use annulus_client::security::KeptChannel;
use annulus_ring::{Epoch, Generation, Layout, Position, admission::NodeView};
use bytes::Bytes;
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::{
    limits::MAX_MESSAGE_BYTES,
    pb::{self, kv_client::KvClient as Stub},
    server::write::Item,
};

/// Carries the sender's cluster ID. A new message field would change the public structs in [`pb`].
pub(crate) const CLUSTER_HEADER: &str = "annulus-cluster-bin";
/// On a response to replicated writes: the replica's disk is full.
pub(crate) const FULL_HEADER: &str = "annulus-disk-full";
/// The value of [`FULL_HEADER`] from a replica that still has room for deletes.
pub(crate) const TAKES_DELETES: &str = "deletes";
/// On replicated writes: they have no quorum without this replica, so it stores them even if it is full.
pub(crate) const NEEDED_HEADER: &str = "annulus-needed";

impl From<Position> for pb::Version {
    fn from(at: Position) -> Self {
        Self {
            reign: at.reign.0,
            seq: at.seq,
        }
    }
}

impl From<pb::Version> for Position {
    fn from(version: pb::Version) -> Self {
        Self::new(Epoch(version.reign), version.seq)
    }
}

/// The parts of a request's stamp that the guard checks.
pub(crate) fn stamp(stamp: &pb::Stamp) -> Stamp {
    Stamp {
        generation: Generation(stamp.generation),
        epoch: Epoch(stamp.epoch),
    }
}

/// The settings of `layout` that determine a key's slot.
pub(crate) fn numbering(layout: &Layout) -> pb::Numbering {
    pb::Numbering {
        hash: layout.hash.as_str().to_owned(),
        seed: layout.seed,
        slot_bits: layout.slots.bits().into(),
        hash_tags: layout.hash_tags(),
    }
}

/// The time left until `deadline`, for a request's `timeout_ms` field.
pub(crate) fn timeout_ms(deadline: Instant) -> u32 {
    let left = deadline.saturating_duration_since(Instant::now());
    // Send at least 1 ms, because 0 would select the node's default timeout.
    u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)
}

/// A gRPC client of the `Kv` service, with this store's message size limits.
pub(crate) fn stub(channel: KeptChannel) -> Stub<KeptChannel> {
    Stub::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Sends a put, or a delete if there is no value.
pub(crate) async fn send_write(
    mut stub: Stub<KeptChannel>,
    (stamp, timeout_ms): (Option<pb::Stamp>, u32),
    (key, value): Item,
) -> Result<Response<pb::WriteResponse>, Status> {
    if let Some(value) = value {
        let request = pb::PutRequest {
            stamp,
            key,
            value,
            timeout_ms,
        };
        stub.put(request).await
    } else {
        let request = pb::DeleteRequest {
            stamp,
            key,
            timeout_ms,
        };
        stub.delete(request).await
    }
}

/// The cluster ID in `view`, encoded for [`CLUSTER_HEADER`].
pub(crate) fn cluster_id(view: &NodeView) -> Option<Bytes> {
    let id = view.lookup.as_ref()?.snapshot().cluster_id;
    Some(Bytes::copy_from_slice(&id.0.to_be_bytes()))
}

/// A request to another node that names the cluster of `view`.
pub(crate) fn with_cluster<T>(view: &NodeView, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(id) = cluster_id(view) {
        request
            .metadata_mut()
            .insert_bin(CLUSTER_HEADER, MetadataValue::from_bytes(&id));
    }
    request
}

/// The cluster that a request names. A malformed header matches no cluster.
pub(crate) fn sender_cluster<T>(request: &Request<T>) -> Option<Bytes> {
    let header = request.metadata().get_bin(CLUSTER_HEADER)?;
    Some(header.to_bytes().unwrap_or_default())
}
