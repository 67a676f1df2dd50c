//! The difference between two range tables, from any layouts.
//!
//! Always compare complete tables. With zones, a new token can change replica sets far away, so examining
//! only its neighbors gives wrong results.

use crate::{Handle, List, RangeTable, RangeTableError, Token, TokenRange, ranges::without};

/// A range whose replica set differs between two tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeChange {
    /// The changed range.
    pub range: TokenRange,
    /// The replica set before the change. Empty if the range had none.
    pub old: List,
    /// The replica set after the change.
    pub new: List,
}

impl RangeChange {
    /// The incoming replicas, which copy the range, in the order of `new`.
    #[must_use]
    pub fn gainers(&self) -> List {
        without(&self.new, &self.old)
    }

    /// The outgoing replicas, which give the range up, in the order of `old`.
    #[must_use]
    pub fn losers(&self) -> List {
        without(&self.old, &self.new)
    }

    /// Whether the owner changes.
    #[must_use]
    pub fn owner_changes(&self) -> bool {
        self.old.first() != self.new.first()
    }

    /// Whether only the order of the replicas changes, so that no data is copied.
    #[must_use]
    pub fn order_only(&self) -> bool {
        self.gainers().is_empty() && self.losers().is_empty()
    }
}

/// Why changes cannot be applied to a table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// Two changes overlap.
    #[error("range {range} overlaps another change")]
    Overlap {
        /// The range of the later change.
        range: TokenRange,
    },
    /// The table's replica set differs from the change's `old` one.
    #[error("range {range}: the current replica set differs from the one that the change expects")]
    OtherBase {
        /// The change's range.
        range: TokenRange,
    },
    /// The resulting table is invalid.
    #[error(transparent)]
    Table(#[from] RangeTableError),
}

/// The ranges whose replica sets differ, sorted by end token. Adjacent ranges with the same old and new
/// replica sets are merged. O(ranges of both tables x rf).
#[must_use]
pub fn diff(old: &RangeTable, new: &RangeTable) -> Vec<RangeChange> {
    let ends = merged(old.tokens(), new.tokens());
    let Some(last) = ends.last().copied() else {
        return Vec::new();
    };
    let mut changes: Vec<RangeChange> = Vec::new();
    let (mut old, mut new) = (Cursor::new(old), Cursor::new(new));
    let mut start = last;
    for end in ends {
        let (before, after) = (old.advance(end), new.advance(end));
        if before != after {
            let range = TokenRange::new(start, end);
            match changes.last_mut() {
                Some(open) if open.range.end == start && same(open, before, after) => {
                    open.range.end = end;
                }
                _ => changes.push(RangeChange {
                    range,
                    old: List::from(before),
                    new: List::from(after),
                }),
            }
        }
        start = end;
    }
    // The wrapping range comes first. Merge the last change into it if they are adjacent and equal.
    if changes.len() > 1
        && let Some(tail) = changes.pop_if(|tail| tail.range.end == last)
    {
        let head = &mut changes[0];
        if head.range.start == last && same(head, &tail.old, &tail.new) {
            head.range.start = tail.range.start;
        } else {
            changes.push(tail);
        }
    }
    changes
}

/// Applies the changes to `old`, and merges adjacent ranges with equal replica sets. `diff(old,
/// apply(old, diff(old, new)))` equals `diff(old, new)`.
///
/// # Errors
/// [`ApplyError`] if the changes overlap, do not match `old`, or give an invalid table.
pub fn apply(old: &RangeTable, rf: u8, changes: &[RangeChange]) -> Result<RangeTable, ApplyError> {
    let mut edges: Vec<_> = changes
        .iter()
        .flat_map(|change| [change.range.start, change.range.end])
        .collect();
    edges.sort_unstable();
    edges.dedup();
    let ends = merged(old.tokens(), &edges);
    let mut lists: Vec<List> = ends
        .iter()
        .map(|end| List::from(old.lookup(end.0)))
        .collect();
    let mut touched = vec![false; ends.len()];
    for change in changes {
        // `ends` includes both bounds of every change, so this range covers whole pieces: from the first
        // one after its start through the one at its end.
        let range = change.range;
        let after = |token: Token| ends.partition_point(|end| *end <= token);
        let (mut at, count) = (after(range.start), ends.len());
        loop {
            let piece = at % count;
            if std::mem::replace(&mut touched[piece], true) {
                return Err(ApplyError::Overlap { range });
            }
            if lists[piece] != change.old {
                return Err(ApplyError::OtherBase { range });
            }
            lists[piece].clone_from(&change.new);
            if ends[piece] == range.end {
                break;
            }
            at += 1;
        }
    }
    Ok(RangeTable::new(rf, ends.into_iter().zip(lists))?.joined())
}

/// Reads a table clockwise in a single pass.
struct Cursor<'a> {
    table: &'a RangeTable,
    at: usize,
}

impl<'a> Cursor<'a> {
    fn new(table: &'a RangeTable) -> Self {
        Self { table, at: 0 }
    }

    /// The replica set at `token`. Tokens must not decrease between calls.
    fn advance(&mut self, token: Token) -> &'a [Handle] {
        let tokens = self.table.tokens();
        while tokens.get(self.at).is_some_and(|end| *end < token) {
            self.at += 1;
        }
        match self.table.len() {
            0 => &[],
            count => self.table.list(self.at % count),
        }
    }
}

fn same(change: &RangeChange, old: &[Handle], new: &[Handle]) -> bool {
    change.old.as_slice() == old && change.new.as_slice() == new
}

/// Merges two sorted token lists and removes duplicates.
fn merged(a: &[Token], b: &[Token]) -> Vec<Token> {
    let mut both = [a, b].concat();
    // Two sorted runs: the stable sort finds and merges them in one pass.
    both.sort();
    both.dedup();
    both
}
