//! Conversions between protobuf messages and domain types.

use annulus_agent::guard::Stamp;
use annulus_ring::{Epoch, Generation, Position, admission::NodeView};
use bytes::Bytes;
use tonic::{Request, metadata::MetadataValue};

use crate::pb;

/// Carries the sender's cluster ID. A new message field would change the public structs in [`pb`].
pub(crate) const CLUSTER_HEADER: &str = "annulus-cluster-bin";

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

/// The refusal of a write, if it was refused.
pub(crate) fn refusal(result: &pb::WriteResult) -> Option<&pb::Refused> {
    match result.result.as_ref()? {
        pb::write_result::Result::Refused(refused) => Some(refused),
        pb::write_result::Result::Written(_) => None,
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
