//! Reading a replica in pages, and the point at which an interrupted copy continues.

use annulus_ring::Position;
use bytes::Bytes;

use super::Record;

/// One consistent read of a part of a live replica; see [`RangeStore::read_page`](super::RangeStore::read_page).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The replica's watermark in this read.
    pub position: Position,
    /// The newest record of each key in this part, tombstones included.
    pub records: Vec<Record>,
    /// Where the next page starts, in a form that only the store reads. `None` after the last page.
    pub next: Option<Bytes>,
}

impl Page {
    /// Creates a page.
    #[must_use]
    pub fn new(position: Position, records: Vec<Record>, next: Option<Bytes>) -> Self {
        Self {
            position,
            records,
            next,
        }
    }
}

/// How far a copy has come.
///
/// Pages are read at different times, but none before `cut`. Once all have arrived, the replica therefore
/// holds every write up to `cut`, or a newer one of the same key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyCursor {
    /// The source's watermark at the first page. The cursor is void in any other ownership term.
    pub cut: Position,
    /// The [`Page::next`] of the last page that was stored.
    pub after: Bytes,
}
