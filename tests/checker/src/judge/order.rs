//! Checks that the order which responses report agrees with real time.
//!
//! Many responses carry a position in a total order: a write's version, a change ID or an epoch. Such a
//! history is linearizable if and only if no two positions contradict real time, because each operation,
//! taken in that order, can then be assigned an instant between its start and its end.

use super::observation::{Moment, Span};

/// An operation with its time span and its position in the reported order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed<R, T> {
    pub span: Span,
    pub place: R,
    pub what: T,
}

/// Returns each (earlier, later) pair in which `later` started after `earlier` ended, yet has a lower
/// position. Returns at most one pair per later item. `O(n log n)`.
pub(super) fn contradictions<R: Ord + Copy, T: Copy>(items: &[Placed<R, T>]) -> Vec<(T, T)> {
    let mut by_begin: Vec<&Placed<R, T>> = items.iter().collect();
    by_begin.sort_by_key(|item| item.span.begin);
    let mut by_end = by_begin.clone();
    by_end.sort_by_key(|item| item.span.end);
    let mut ended = by_end.into_iter().peekable();
    let mut highest: Option<&Placed<R, T>> = None;
    let mut found = Vec::new();
    for item in by_begin {
        let before = |end: Moment| end < item.span.begin;
        while let Some(earlier) = ended.next_if(|earlier| before(earlier.span.end)) {
            if highest.is_none_or(|highest| highest.place < earlier.place) {
                highest = Some(earlier);
            }
        }
        if let Some(earlier) = highest.filter(|highest| highest.place > item.place) {
            found.push((earlier.what, item.what));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(items: &[(u64, u64, u32)]) -> Vec<(u32, u32)> {
        let items: Vec<_> = items
            .iter()
            .map(|(begin, end, place)| Placed {
                span: Span {
                    begin: Moment(*begin),
                    end: Moment(*end),
                },
                place: *place,
                what: *place,
            })
            .collect();
        contradictions(&items)
    }

    #[test]
    fn a_later_operation_with_a_lower_position_is_a_contradiction() {
        assert_eq!(found(&[(1, 2, 10), (3, 4, 11), (5, 6, 11)]), []);
        assert_eq!(found(&[(5, 6, 10), (1, 2, 11)]), [(11, 10)]);
    }

    #[test]
    fn concurrent_operations_may_have_any_order() {
        assert_eq!(found(&[(1, 5, 11), (4, 6, 10)]), []);
        assert_eq!(found(&[(1, 5, 11), (5, 6, 10)]), [], "one moment");
    }
}
