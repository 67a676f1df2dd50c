//! NO-LOST-WRITE: every later linearizable read reflects an acknowledged write. This module checks the
//! stronger property that the operations on each key are linearizable.
//!
//! Versions in responses must also agree with real time. That check is cheap, and distinguishes a lost
//! write from two reordered writes.

use crate::judge::{
    observation::{Act, Operation, Outcome},
    order::{Placed, contradictions},
    register::{self, Failure, show},
    seen::Seen,
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    for operations in seen.operations.values() {
        report.judged(operations.len());
        match register::judge(operations) {
            Ok(()) => {}
            Err(Failure::Broken(text)) => report.broken(text),
            Err(Failure::TooMuch(text)) => report.gives_up(text),
        }
        let versioned: Vec<_> = operations.iter().filter_map(placed).collect();
        for (earlier, later) in contradictions(&versioned) {
            let (earlier, later) = (show(earlier), show(later));
            report.broken(format!("{later}, an older version than before: {earlier}"));
        }
    }
}

fn placed<'a>(operation: &&'a Operation) -> Option<Placed<annulus_ring::Position, &'a Operation>> {
    let Outcome::Ok(answer) = &operation.outcome else {
        return None;
    };
    // Ignore the version of a missing key, because its tombstone may have been collected.
    let version = match operation.act {
        Act::Get => answer.value.and(answer.version)?,
        Act::Put(_) | Act::Delete => answer.version?,
    };
    Some(Placed {
        span: operation.span,
        place: version,
        what: operation,
    })
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Act, Outcome, Value,
        invariants::examples::{HistoryBuilder, span},
    };

    const INVARIANT: &str = "NO-LOST-WRITE";

    #[test]
    fn a_read_may_return_the_last_write_or_a_concurrent_one() {
        HistoryBuilder::default()
            .get(None, span(1, 2))
            .put(1, span(3, 4))
            .get(Some(1), span(5, 6))
            .put(2, span(7, 12))
            .get(Some(1), span(8, 9))
            .get(Some(2), span(10, 11))
            .delete(span(13, 14))
            .get(None, span(15, 16))
            .keeps(INVARIANT);
    }

    #[test]
    fn reading_an_overwritten_value_is_a_violation() {
        let text = HistoryBuilder::default()
            .put(1, span(1, 2))
            .put(2, span(3, 4))
            .get(Some(1), span(5, 6))
            .breaks(INVARIANT);
        let (read, write) = text.split_once(", after ").unwrap();
        assert!(read.contains("found value 1"), "{text}");
        assert!(write.contains("put value 2"), "{text}");
    }

    #[test]
    fn reads_that_see_two_writes_in_both_orders_are_a_violation() {
        HistoryBuilder::default()
            .put(1, span(1, 10))
            .put(2, span(1, 10))
            .get(Some(1), span(2, 3))
            .get(Some(2), span(4, 5))
            .get(Some(1), span(6, 7))
            .breaks(INVARIANT);
    }

    #[test]
    fn a_put_with_an_unknown_outcome_may_take_effect_late_but_only_once() {
        let base_history = || {
            HistoryBuilder::default()
                .put(1, span(1, 2))
                .operation(Act::Put(Value(2)), span(3, 4), Outcome::Unknown)
                .get(Some(1), span(5, 6))
                .put(3, span(7, 8))
                .get(Some(2), span(9, 10))
        };
        base_history().keeps(INVARIANT);
        base_history().get(Some(3), span(11, 12)).breaks(INVARIANT);
    }

    #[test]
    fn a_delete_with_an_unknown_outcome_may_take_effect_late_but_only_once() {
        let base_history = || {
            HistoryBuilder::default()
                .operation(Act::Delete, span(1, 2), Outcome::Unknown)
                .put(1, span(3, 4))
                .get(Some(1), span(5, 6))
                .get(None, span(7, 8))
                .put(2, span(9, 10))
        };
        base_history().get(Some(2), span(11, 12)).keeps(INVARIANT);
        base_history().get(None, span(11, 12)).breaks(INVARIANT);
    }

    #[test]
    fn reading_a_rejected_write_is_a_violation() {
        let text = HistoryBuilder::default()
            .operation(
                Act::Put(Value(1)),
                span(1, 2),
                Outcome::Refused("sealed".to_owned()),
            )
            .get(Some(1), span(3, 4))
            .breaks(INVARIANT);
        assert!(text.contains("refused: sealed"), "{text}");
    }

    #[test]
    fn reading_a_value_that_was_never_written_is_a_violation() {
        HistoryBuilder::default()
            .get(Some(9), span(1, 2))
            .breaks(INVARIANT);
    }

    #[test]
    fn a_later_write_with_a_lower_version_is_a_violation() {
        HistoryBuilder::default()
            .versioned("k", (5, 9), span(1, 2))
            .versioned("k", (5, 8), span(3, 4))
            .breaks(INVARIANT);
    }
}
