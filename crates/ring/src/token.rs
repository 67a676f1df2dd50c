//! The circular 64-bit hash space: tokens and the ranges between them.

use std::fmt;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// A point in the hash space. It belongs to the range that ends at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(pub u64);

/// `(start, end]` on the circle, wrapping past the largest hash to 0.
///
/// `start == end` is the whole circle: a ring of one token has one range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenRange {
    /// The exclusive start.
    pub start: Token,
    /// The inclusive end.
    pub end: Token,
}

impl TokenRange {
    /// The range `(start, end]`.
    #[must_use]
    pub fn new(start: Token, end: Token) -> Self {
        Self { start, end }
    }

    /// Whether `hash` lies in the range. Constant time.
    #[must_use]
    pub fn contains(self, hash: u64) -> bool {
        // Measuring clockwise from `start` handles wraparound without a special case.
        let length = self.end.0.wrapping_sub(self.start.0);
        let offset = hash.wrapping_sub(self.start.0);
        length == 0 || (offset != 0 && offset <= length)
    }

    /// How many hashes the range holds, from 1 to 2^64.
    #[must_use]
    pub fn len(self) -> u128 {
        match self.end.0.wrapping_sub(self.start.0) {
            0 => 1 << 64,
            length => u128::from(length),
        }
    }

    /// The whole circle, as a range that ends at `end`.
    #[must_use]
    pub fn whole(end: Token) -> Self {
        Self::new(end, end)
    }

    /// Splits the range into `(start, token]` and `(token, end]`. Returns `None` if `token` is outside
    /// the range or is its end.
    #[must_use]
    pub fn split(self, token: Token) -> Option<(Self, Self)> {
        (self.contains(token.0) && token != self.end).then(|| {
            let before = Self::new(self.start, token);
            (before, Self::new(token, self.end))
        })
    }

    /// Merges this range with `next`, if `next` starts at this range's end and they do not overlap. The
    /// inverse of [`TokenRange::split`].
    #[must_use]
    pub fn join(self, next: Self) -> Option<Self> {
        let fits = self.end == next.start && self.len() + next.len() <= 1 << 64;
        fits.then(|| Self::new(self.start, next.end))
    }

    /// The intersection: zero, one or two ranges, clockwise from this range's start. There are two if
    /// each range contains the other's start.
    #[must_use]
    pub fn intersect(self, other: Self) -> SmallVec<Self, 2> {
        // Handle the whole circle separately, so that its arbitrary start does not split the other range.
        match (self.start == self.end, other.start == other.end) {
            (true, _) => return SmallVec::from(&[other]),
            (_, true) => return SmallVec::from(&[self]),
            (false, false) => {}
        }
        // Use clockwise offsets from this range's start. This range is then 0 < offset <= length.
        let length = self.len();
        let offset = |token: Token| u128::from(token.0.wrapping_sub(self.start.0));
        let at = |offset: u128| Token(self.start.0.wrapping_add(offset as u64));
        let (from, reach) = (offset(other.start), other.len());
        let circle = 1_u128 << 64;
        // In these offsets, `other` is up to two intervals: the part that wraps around, and the rest.
        let intervals = [
            ((from + reach).saturating_sub(circle), 0),
            ((from + reach).min(circle), from),
        ];
        let within = |(to, from): (u128, u128)| {
            let to = to.min(length);
            (from < to).then(|| Self::new(at(from), at(to)))
        };
        intervals.into_iter().filter_map(within).collect()
    }

    /// Always false, because a range contains its end token.
    #[must_use]
    pub fn is_empty(self) -> bool {
        false
    }
}

impl fmt::Display for TokenRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({:016x},{:016x}]", self.start.0, self.end.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_belongs_to_the_range_that_ends_at_it() {
        let range = TokenRange::new(Token(100), Token(200));
        assert!(!range.contains(100));
        assert!(range.contains(101));
        assert!(range.contains(200));
        assert!(!range.contains(201));
    }

    #[test]
    fn a_range_wraps_past_the_largest_hash() {
        let range = TokenRange::new(Token(u64::MAX - 1), Token(5));
        assert!(!range.contains(u64::MAX - 1));
        assert!(range.contains(u64::MAX));
        assert!(range.contains(0));
        assert!(range.contains(5));
        assert!(!range.contains(6));
        assert_eq!(range.len(), 7);
    }

    #[test]
    fn a_range_with_equal_start_and_end_covers_every_hash() {
        let range = TokenRange::new(Token(7), Token(7));
        assert!(
            [0, 6, 7, 8, u64::MAX]
                .into_iter()
                .all(|hash| range.contains(hash))
        );
        assert_eq!(range.len(), 1 << 64);
    }
}
