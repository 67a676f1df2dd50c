//! The common form of all range-based layouts: sorted tokens, each with the replica set of the range that
//! ends at it.

use crate::{Handle, List, SlotTable, Token, TokenRange, slots::MAX_RF};

/// The replica set of each token range, independent of the layout. [`crate::diff`] compares these tables.
///
/// Tokens are sorted and unique. Range i is `(token i - 1, token i]`, and range 0 wraps around from the
/// last token. A table without tokens assigns no hash to any node.
///
/// Memory: 8 bytes + 2 bytes x rf per range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeTable {
    rf: u8,
    tokens: Vec<Token>,
    /// rf handles per token, padded at the end with [`Handle::NONE`].
    handles: Vec<Handle>,
}

/// Why ranges do not form a valid table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeTableError {
    /// Tokens must be strictly increasing.
    #[error("token {:016x} is not greater than {:016x}; tokens must be sorted and unique", .token.0, .previous.0)]
    Order {
        /// The offending token.
        token: Token,
        /// The preceding token.
        previous: Token,
    },
    /// A replica set is larger than rf.
    #[error("token {:016x} has {found} replicas, at most {rf} are allowed", .token.0)]
    TooLong {
        /// The token that ends the range.
        token: Token,
        /// Replicas found.
        found: usize,
        /// Replicas allowed.
        rf: u8,
    },
    /// A replica set contains a node twice, or contains [`Handle::NONE`].
    #[error("token {:016x} has duplicate or reserved handle {handle}", .token.0)]
    Handle {
        /// The token that ends the range.
        token: Token,
        /// The duplicate or reserved handle.
        handle: u16,
    },
}

impl RangeTable {
    /// A table without ranges, in which every lookup finds no replicas.
    ///
    /// # Panics
    /// If `rf` is outside 1 to [`MAX_RF`].
    #[must_use]
    pub fn empty(rf: u8) -> Self {
        assert!((1..=MAX_RF).contains(&rf), "rf {rf}");
        Self {
            rf,
            tokens: Vec::new(),
            handles: Vec::new(),
        }
    }

    /// Builds a table from increasing end tokens and their replica sets (owner first, possibly empty).
    ///
    /// # Errors
    /// The first [`RangeTableError`] found.
    ///
    /// # Panics
    /// If `rf` is outside 1 to [`MAX_RF`].
    pub fn new<L: AsRef<[Handle]>>(
        rf: u8,
        ranges: impl IntoIterator<Item = (Token, L)>,
    ) -> Result<Self, RangeTableError> {
        let mut table = Self::empty(rf);
        for (token, list) in ranges {
            let list = list.as_ref();
            if let Some(previous) = table.tokens.last().copied()
                && previous >= token
            {
                return Err(RangeTableError::Order { token, previous });
            }
            if list.len() > usize::from(rf) {
                let found = list.len();
                return Err(RangeTableError::TooLong { token, found, rf });
            }
            if let Some(handle) = bad_handle(list) {
                return Err(RangeTableError::Handle { token, handle });
            }
            table.push(token, list);
        }
        Ok(table)
    }

    /// Appends a range without validating it.
    pub(crate) fn push(&mut self, token: Token, list: &[Handle]) {
        debug_assert!(self.tokens.last().is_none_or(|last| *last < token));
        self.tokens.push(token);
        self.handles.extend_from_slice(list);
        let padded = self.tokens.len() * usize::from(self.rf);
        self.handles.resize(padded, Handle::NONE);
    }

    /// The maximum size of a replica set.
    #[must_use]
    pub fn rf(&self) -> u8 {
        self.rf
    }

    /// Number of ranges.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Whether the table has no ranges.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// The ranges' end tokens, sorted and unique.
    #[must_use]
    pub fn tokens(&self) -> &[Token] {
        &self.tokens
    }

    /// The token range at index `at`.
    ///
    /// # Panics
    /// If `at` is out of bounds.
    #[must_use]
    pub fn range(&self, at: usize) -> TokenRange {
        let before = at.checked_sub(1).unwrap_or(self.tokens.len() - 1);
        TokenRange::new(self.tokens[before], self.tokens[at])
    }

    /// The replica set of the range at index `at`, owner first. May be empty.
    ///
    /// # Panics
    /// If `at` is out of bounds.
    #[must_use]
    pub fn list(&self, at: usize) -> &[Handle] {
        let rf = usize::from(self.rf);
        let padded = &self.handles[at * rf..][..rf];
        let length = padded
            .iter()
            .position(|handle| *handle == Handle::NONE)
            .unwrap_or(rf);
        &padded[..length]
    }

    pub(crate) fn set(&mut self, at: usize, list: &[Handle]) {
        let rf = usize::from(self.rf);
        let padded = &mut self.handles[at * rf..][..rf];
        padded.fill(Handle::NONE);
        padded[..list.len()].copy_from_slice(list);
    }

    /// All ranges with their replica sets, clockwise from the one that contains hash 0.
    pub fn iter(&self) -> impl Iterator<Item = (TokenRange, &[Handle])> {
        (0..self.len()).map(|at| (self.range(at), self.list(at)))
    }

    /// The index of the range that contains `hash`, or `None` if the table is empty. A binary search.
    #[must_use]
    pub fn find(&self, hash: u64) -> Option<usize> {
        let at = self.tokens.partition_point(|token| token.0 < hash);
        match at {
            at if at < self.tokens.len() => Some(at),
            _ => (!self.is_empty()).then_some(0),
        }
    }

    /// The replica set of a hash, owner first. Empty if it has no replicas. A binary search.
    #[must_use]
    pub fn lookup(&self, hash: u64) -> &[Handle] {
        self.find(hash).map_or(&[], |at| self.list(at))
    }

    /// An equivalent table with the fewest ranges: neighbors with equal replica sets are merged.
    #[must_use]
    pub fn joined(&self) -> Self {
        let mut joined = Self::empty(self.rf);
        for at in 0..self.len() {
            let next = if at + 1 == self.len() { 0 } else { at + 1 };
            if self.list(at) != self.list(next) {
                joined.push(self.tokens[at], self.list(at));
            }
        }
        // If all ranges have the same replica set, keep the last token to represent the whole circle.
        if joined.is_empty()
            && let Some(last) = self.len().checked_sub(1)
        {
            joined.push(self.tokens[last], self.list(last));
        }
        joined
    }
}

/// The first handle in `list` that is duplicated or reserved.
pub(crate) fn bad_handle(list: &[Handle]) -> Option<u16> {
    let bad =
        |(at, handle): (usize, &Handle)| *handle == Handle::NONE || list[..at].contains(handle);
    let at = list.iter().enumerate().position(bad)?;
    Some(list[at].0)
}

impl From<&SlotTable> for RangeTable {
    /// One range per slot.
    fn from(slots: &SlotTable) -> Self {
        let mut table = Self::empty(slots.rf());
        for slot in slots.slots() {
            table.push(slot.range(slots.bits()).end, slots.list(slot));
        }
        table
    }
}

/// Members of `list` that are not in `other`, in order.
pub(crate) fn without(list: &[Handle], other: &[Handle]) -> List {
    list.iter()
        .copied()
        .filter(|handle| !other.contains(handle))
        .collect()
}
