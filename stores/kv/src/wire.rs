//! Small conversions between messages and values.

use annulus_agent::guard::Stamp;
use annulus_ring::{Epoch, Generation, Position, admission::NodeView};
use bytes::Bytes;

use crate::pb;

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

/// What a guard judges of a request's stamp.
pub(crate) fn stamp(stamp: &pb::Stamp) -> Stamp {
    Stamp {
        generation: Generation(stamp.generation),
        epoch: Epoch(stamp.epoch),
    }
}

/// The cluster of `view`, as sent to other nodes.
pub(crate) fn cluster_id(view: &NodeView) -> Option<Bytes> {
    let id = view.lookup.as_ref()?.snapshot().cluster_id;
    Some(Bytes::copy_from_slice(&id.0.to_be_bytes()))
}
