//! Opens a live replica for a peer's request, and builds the chunks of the response.

use annulus_proto::v1;
use annulus_ring::{Position, Slot};

use super::{inherit::NO_BATCH, message};
use crate::store::{
    RangeStore, Record,
    exchange::{self, Header, Opened},
};

/// `cut` is set for the last chunk.
pub(super) fn chunk(
    header: Header,
    records: Vec<Record>,
    cut: Option<Position>,
) -> v1::RecordChunk {
    v1::RecordChunk {
        records: records.into_iter().map(message).collect(),
        cut: cut.map(Into::into),
        fork: cut.and(header.fork).map(Into::into),
        collected: header.collected.map(Into::into),
        cursor: None,
        acknowledged: header.acknowledged.map(Into::into),
    }
}

/// An owner's response to `Tail`.
pub(super) fn tail(store: &dyn RangeStore, request: &v1::TailRequest) -> Opened {
    let from = request.from.map(Position::from);
    let collected = request.collected.map(Position::from);
    exchange::tail(store, Slot(request.slot), from, collected)
}

/// A replica's response to `FencedTail`.
pub(super) fn fenced_tail(store: &dyn RangeStore, request: &v1::FencedTailRequest) -> Opened {
    let (slot, from) = (Slot(request.slot), request.from.map(Position::from));
    match request.wave {
        NO_BATCH => exchange::above(store, slot, from),
        _ => exchange::lacking(store, slot, from),
    }
}
