//! NO-LOST-WRITE: every later linearizable read reflects an acknowledged write. This module checks the
//! stronger property that the operations on each key are linearizable.
//!
//! Versions in responses must also agree with real time. That check is cheap, and distinguishes a lost
//! write from two reordered writes.

use crate::judge::{
    observation::{Act, Operation, Outcome},
    order::{Placed, contradictions},
    register::{self, Trouble, show},
    seen::Seen,
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    for operations in seen.operations.values() {
        report.judged(operations.len());
        match register::judge(operations) {
            Ok(()) => {}
            Err(Trouble::Broken(text)) => report.broken(text),
            Err(Trouble::TooMuch(text)) => report.gives_up(text),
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
        promises::examples::{Story, span},
    };

    const PROMISE: &str = "NO-LOST-WRITE";

    #[test]
    fn a_read_finds_the_last_write_or_one_under_way() {
        Story::default()
            .get(None, span(1, 2))
            .put(1, span(3, 4))
            .get(Some(1), span(5, 6))
            .put(2, span(7, 12))
            .get(Some(1), span(8, 9))
            .get(Some(2), span(10, 11))
            .delete(span(13, 14))
            .get(None, span(15, 16))
            .keeps(PROMISE);
    }

    #[test]
    fn a_lost_write_is_found() {
        let text = Story::default()
            .put(1, span(1, 2))
            .put(2, span(3, 4))
            .get(Some(1), span(5, 6))
            .breaks(PROMISE);
        let (read, write) = text.split_once(", after ").unwrap();
        assert!(read.contains("found value 1"), "{text}");
        assert!(write.contains("put value 2"), "{text}");
    }

    #[test]
    fn two_reads_that_see_writes_in_two_orders_are_found() {
        Story::default()
            .put(1, span(1, 10))
            .put(2, span(1, 10))
            .get(Some(1), span(2, 3))
            .get(Some(2), span(4, 5))
            .get(Some(1), span(6, 7))
            .breaks(PROMISE);
    }

    #[test]
    fn a_put_of_unknown_outcome_may_come_late_and_only_once() {
        let story = || {
            Story::default()
                .put(1, span(1, 2))
                .operation(Act::Put(Value(2)), span(3, 4), Outcome::Unknown)
                .get(Some(1), span(5, 6))
                .put(3, span(7, 8))
                .get(Some(2), span(9, 10))
        };
        story().keeps(PROMISE);
        story().get(Some(3), span(11, 12)).breaks(PROMISE);
    }

    #[test]
    fn a_delete_of_unknown_outcome_may_come_late_and_only_once() {
        let story = || {
            Story::default()
                .operation(Act::Delete, span(1, 2), Outcome::Unknown)
                .put(1, span(3, 4))
                .get(Some(1), span(5, 6))
                .get(None, span(7, 8))
                .put(2, span(9, 10))
        };
        story().get(Some(2), span(11, 12)).keeps(PROMISE);
        story().get(None, span(11, 12)).breaks(PROMISE);
    }

    #[test]
    fn a_refused_write_must_not_be_read() {
        let text = Story::default()
            .operation(
                Act::Put(Value(1)),
                span(1, 2),
                Outcome::Refused("sealed".to_owned()),
            )
            .get(Some(1), span(3, 4))
            .breaks(PROMISE);
        assert!(text.contains("refused: sealed"), "{text}");
    }

    #[test]
    fn a_value_from_nowhere_is_found() {
        Story::default().get(Some(9), span(1, 2)).breaks(PROMISE);
    }

    #[test]
    fn versions_fall_though_every_value_could_be_explained() {
        Story::default()
            .versioned("k", (5, 9), span(1, 2))
            .versioned("k", (5, 8), span(3, 4))
            .breaks(PROMISE);
    }
}
