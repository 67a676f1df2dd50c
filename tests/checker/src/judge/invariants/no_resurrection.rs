//! NO-RESURRECTION: a deleted key stays deleted.
//!
//! A read violates this if it starts after an acknowledged delete ended, and returns a value that was
//! certainly written before that delete started. The value then came from a replica that missed the
//! tombstone.

use std::collections::HashMap;

use crate::judge::{
    observation::{Act, Moment, Operation, Outcome, Value},
    register::show,
    seen::Seen,
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    for operations in seen.operations.values() {
        judge_key(operations, report);
    }
}

fn judge_key(operations: &[&Operation], report: &mut Report<'_>) {
    // For each value, the earliest time by which it had certainly been written.
    let mut there: HashMap<Value, Moment> = HashMap::new();
    let mut deletes: Vec<&Operation> = Vec::new();
    let mut reads = Vec::new();
    for operation in operations {
        let Outcome::Ok(answer) = &operation.outcome else {
            continue;
        };
        let value = match operation.act {
            Act::Put(value) => value,
            Act::Get => {
                let Some(value) = answer.value else { continue };
                reads.push((*operation, value));
                value
            }
            Act::Delete => {
                deletes.push(operation);
                continue;
            }
        };
        let since = there.entry(value).or_insert(operation.span.end);
        *since = operation.span.end.min(*since);
    }
    report.judged(deletes.len());
    // With deletes sorted by start time, `first_end[i]` is the earliest to end among `deletes[i..]`.
    deletes.sort_by_key(|delete| delete.span.begin);
    let mut first_end = deletes.clone();
    for at in (1..first_end.len()).rev() {
        if first_end[at].span.end < first_end[at - 1].span.end {
            first_end[at - 1] = first_end[at];
        }
    }
    for (read, value) in reads {
        let since = there[&value];
        let next = deletes.partition_point(|delete| delete.span.begin <= since);
        let delete = first_end.get(next);
        if let Some(delete) = delete.filter(|delete| delete.span.end < read.span.begin) {
            report.broken(format!("{} after {}", show(read), show(delete)));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Act, Outcome, Value,
        invariants::examples::{HistoryBuilder, span},
    };

    const INVARIANT: &str = "NO-RESURRECTION";

    #[test]
    fn a_deleted_key_may_be_written_again() {
        HistoryBuilder::default()
            .put(1, span(1, 2))
            .delete(span(3, 4))
            .get(None, span(5, 6))
            .put(2, span(7, 8))
            .get(Some(2), span(9, 10))
            .keeps(INVARIANT);
    }

    #[test]
    fn a_put_with_an_unknown_outcome_may_take_effect_after_a_delete() {
        HistoryBuilder::default()
            .operation(Act::Put(Value(1)), span(1, 2), Outcome::Unknown)
            .delete(span(3, 4))
            .get(Some(1), span(5, 6))
            .keeps(INVARIANT);
    }

    #[test]
    fn reading_a_deleted_value_is_a_violation() {
        HistoryBuilder::default()
            .put(1, span(1, 2))
            .delete(span(3, 4))
            .get(None, span(5, 6))
            .get(Some(1), span(7, 8))
            .breaks(INVARIANT);
    }

    #[test]
    fn reading_an_unacknowledged_value_before_and_after_a_delete_is_a_violation() {
        HistoryBuilder::default()
            .operation(Act::Put(Value(1)), span(1, 2), Outcome::Unknown)
            .get(Some(1), span(3, 4))
            .delete(span(5, 6))
            .get(Some(1), span(7, 8))
            .breaks(INVARIANT);
    }
}
