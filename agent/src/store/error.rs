//! The errors of a store.

use annulus_ring::{Position, Slot, copies::Copy};

/// Why a store call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The replica does not exist: it was promoted, dropped or never opened.
    #[error("slot {slot}: this node has no {copy}; it was promoted, dropped or never opened")]
    Missing {
        /// The requested slot.
        slot: Slot,
        /// The requested replica.
        copy: Copy,
    },
    /// A digest at the replica's own watermark was requested, but the replica has a gap above it.
    #[error(
        "slot {slot}: writes are missing above watermark {held:?}; repair the replica, then retry"
    )]
    Pending {
        /// The slot with the gap.
        slot: Slot,
        /// The replica's watermark.
        held: Option<Position>,
    },
    /// The requested cut is so old that the store can no longer compute the digest at it.
    #[error(
        "slot {slot}: position {cut} was trimmed, the oldest available is {oldest}; retry at a \
         newer watermark"
    )]
    CutTrimmed {
        /// The requested slot.
        slot: Slot,
        /// The requested cut.
        cut: Position,
        /// The oldest cut that is still available.
        oldest: Position,
    },
    /// The replica has not reached the requested position, or is in another ownership term.
    #[error(
        "slot {slot}: position {asked} was requested, but the replica is at {held:?}; retry when it \
         has caught up"
    )]
    NotThere {
        /// The requested slot.
        slot: Slot,
        /// The requested position.
        asked: Position,
        /// The replica's watermark.
        held: Option<Position>,
    },
    /// The stored data is corrupt.
    #[error("slot {slot}: {what} is damaged; `annulus check` shows whether it is being repaired")]
    Damaged {
        /// The affected slot.
        slot: Slot,
        /// A description of the corrupt item.
        what: String,
    },
    /// The storage engine failed. The caller must not assume that any part of the call took effect.
    #[error("storage: {doing}: {source}")]
    Backend {
        /// The operation that failed.
        doing: &'static str,
        /// The engine's own error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The disk has too little free space. The call had no effect.
    #[error(
        "too little disk space on this node ({free_bytes} bytes free); retry shortly, or free up \
         space"
    )]
    NoSpace {
        /// The free bytes on the disk.
        free_bytes: u64,
    },
}
