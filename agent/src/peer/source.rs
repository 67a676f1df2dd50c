//! Opens a live replica for a peer, with what the peer must know besides its records.

use annulus_proto::v1;
use annulus_ring::{Position, Slot};

use super::{inherit::NO_BATCH, message};
use crate::store::{Copy, Cut, RangeStore, Record, StoreError};

/// What the chunks of one read carry besides records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    fork: Option<Position>,
    acknowledged: Option<Position>,
    pub collected: Option<Position>,
}

impl Header {
    /// `cut` is set for the last chunk.
    pub(super) fn chunk(self, records: Vec<Record>, cut: Option<Position>) -> v1::RecordChunk {
        v1::RecordChunk {
            records: records.into_iter().map(message).collect(),
            cut: cut.map(Into::into),
            fork: cut.and(self.fork).map(Into::into),
            collected: self.collected.map(Into::into),
            cursor: None,
            acknowledged: cut.and(self.acknowledged).map(Into::into),
        }
    }
}

pub(super) type Opened = Result<(Cut, Header), StoreError>;

/// Repeats `open` until no collection overlaps it, so that the floor describes the records.
fn with_floor(
    store: &dyn RangeStore,
    slot: Slot,
    open: impl Fn(Option<Position>) -> Result<Cut, StoreError>,
) -> Opened {
    loop {
        let collected = store.collected(slot, Copy::Live);
        let cut = open(collected)?;
        if store.collected(slot, Copy::Live) == collected {
            let header = Header {
                fork: None,
                acknowledged: None,
                collected,
            };
            return Ok((cut, header));
        }
    }
}

pub(super) fn whole(store: &dyn RangeStore, slot: Slot) -> Opened {
    with_floor(store, slot, |_| store.read_cut(slot))
}

/// The records above `from`, or all of them if tombstones above it were collected.
fn above(store: &dyn RangeStore, slot: Slot, from: Option<Position>) -> Opened {
    with_floor(store, slot, |floor| {
        store.tail(slot, from.filter(|_| from >= floor))
    })
}

/// The records that a replica with this watermark may lack.
fn lacking(store: &dyn RangeStore, slot: Slot, watermark: Option<Position>) -> Opened {
    let common = watermark.map(|at| store.common_position(slot, Copy::Live, at));
    above(store, slot, common)
}

/// An owner's response to `Tail`.
pub(super) fn tail(store: &dyn RangeStore, request: &v1::TailRequest) -> Opened {
    let slot = Slot(request.slot);
    if let Some(floor) = request.collected.map(Position::from)
        && Some(floor) > store.collected(slot, Copy::Live)
    {
        store.collect(Copy::Live, &[(slot, floor)])?;
    }
    let from = request.from.map(Position::from);
    let held = store.watermark(slot, Copy::Live)?.held;
    let acknowledged = store.acknowledged(slot);
    // A tail from a future term asks only for the header.
    let (cut, header) = match from.map(|at| at.reign) > held.map(|at| at.reign) {
        true => above(store, slot, from)?,
        false => lacking(store, slot, from)?,
    };
    let fork = store.fork(slot)?;
    Ok((
        cut,
        Header {
            fork,
            acknowledged,
            ..header
        },
    ))
}

/// A replica's response to `FencedTail`.
pub(super) fn fenced_tail(store: &dyn RangeStore, request: &v1::FencedTailRequest) -> Opened {
    let (slot, from) = (Slot(request.slot), request.from.map(Position::from));
    match request.wave {
        NO_BATCH => above(store, slot, from),
        _ => lacking(store, slot, from),
    }
}
