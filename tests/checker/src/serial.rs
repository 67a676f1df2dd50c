//! Checks that the transactions on one tag are strictly serializable.
//!
//! Each transaction appends a transfer to the tag's log and updates two balances, so the final log gives the only
//! possible serial order. What remains is to check every response against it, and it against real time.

use std::collections::BTreeMap;

use crate::judge::{Moment, Span};

/// One entry of a tag's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Unique among the tag's calls, unless one repeats another.
    pub id: String,
    /// The debited account.
    pub from: String,
    /// The credited account.
    pub to: String,
    /// 0 if it was declined.
    pub amount: i64,
}

/// What a caller learned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The transfer with this ID has this number in the log, counting from 1.
    Applied(String, u64),
    /// The transfer with this ID may take effect at any later time.
    Unknown(String),
    /// This call had no effect.
    Refused(String),
    /// A read of the whole tag.
    Read {
        /// The length of the log.
        count: u64,
        /// The balances. Those of 0 may be left out.
        balances: BTreeMap<String, i64>,
    },
}

/// Checks the `calls` on a tag whose final log is `log`.
///
/// # Errors
/// A description of the first violation.
pub fn check(log: &[Transfer], calls: &[(Span, Response)]) -> Result<(), String> {
    let violation = |what: String| Err(format!("SERIAL: {what}"));
    // The first call that may have applied a transfer bounds its moment from below.
    let mut begun = BTreeMap::<&str, Moment>::new();
    for (span, response) in calls {
        if let Response::Applied(id, _) | Response::Unknown(id) = response {
            let first = begun.entry(id).or_insert(span.begin);
            *first = span.begin.min(*first);
        }
    }
    // Each step has a moment and a length of the log. A beginning needs one that is at least that of every earlier end.
    let (mut steps, mut states) = (
        Vec::<(Moment, bool, u64)>::new(),
        vec![BTreeMap::<String, i64>::new()],
    );
    for (before, transfer) in (0..).zip(log) {
        let Some(begin) = begun.remove(transfer.id.as_str()) else {
            return violation(format!(
                "{transfer:?} was applied twice, or although no call may have applied it"
            ));
        };
        steps.push((begin, false, before));
        let mut balances = states[states.len() - 1].clone();
        *balances.entry(transfer.from.clone()).or_default() -= transfer.amount;
        *balances.entry(transfer.to.clone()).or_default() += transfer.amount;
        balances.retain(|_, balance| *balance != 0);
        states.push(balances);
    }
    for (span, response) in calls {
        match response {
            Response::Applied(id, number) => {
                let found = number.checked_sub(1).and_then(|at| log.get(at as usize));
                if found.is_none_or(|found| found.id != *id) {
                    return violation(format!(
                        "{id} was acknowledged as number {number}, which is {found:?}"
                    ));
                }
                steps.push((span.end, true, *number));
            }
            Response::Read { count, balances } => {
                let expected = states.get(*count as usize);
                let found = balances.iter().filter(|(_, balance)| **balance != 0);
                if expected.is_none_or(|expected| !found.eq(expected)) {
                    return violation(format!(
                        "a read after {count} transfers saw {balances:?}, expected {expected:?}"
                    ));
                }
                steps.extend([(span.begin, false, *count), (span.end, true, *count)]);
            }
            Response::Unknown(_) | Response::Refused(_) => {}
        }
    }
    steps.sort_unstable();
    let mut known = 0;
    for (moment, is_end, length) in steps {
        if !is_end && length < known {
            return violation(format!(
                "a call that began at {moment} saw {length} transfers, after one had seen {known}"
            ));
        }
        known = if is_end { known.max(length) } else { known };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(log: &[&str], calls: &[(u64, u64, Response)]) -> Result<(), String> {
        let transfer = |id: &&str| Transfer {
            id: (*id).to_owned(),
            from: "a".to_owned(),
            to: "b".to_owned(),
            amount: 1,
        };
        let call = |(begin, end, response): &(u64, u64, Response)| {
            let (begin, end) = (Moment(*begin), Moment(*end));
            (Span { begin, end }, response.clone())
        };
        let log: Vec<_> = log.iter().map(transfer).collect();
        check(&log, &calls.iter().map(call).collect::<Vec<_>>())
    }

    fn read(count: u64, a: i64, b: i64) -> Response {
        let balances = [("a".to_owned(), a), ("b".to_owned(), b)].into();
        Response::Read { count, balances }
    }

    fn applied(id: &str, number: u64) -> Response {
        Response::Applied(id.to_owned(), number)
    }

    #[test]
    fn an_unknown_transfer_may_appear_after_a_read_that_lacked_it() {
        let calls = [
            (1, 2, Response::Unknown("x".to_owned())),
            (3, 4, read(0, 0, 0)),
            (5, 6, applied("y", 2)),
            (7, 8, applied("x", 1)),
        ];
        assert_eq!(verdict(&["x", "y"], &calls), Ok(()));
    }

    #[test]
    fn each_kind_of_anomaly_is_found() {
        let first = (3, 4, applied("x", 1));
        for (log, other, expected) in [
            (&[][..], read(0, 0, 0), "acknowledged as"),
            (&["x", "x"], read(2, -2, 2), "twice"),
            (&["x", "y"], Response::Refused("y".to_owned()), "no call"),
            (&["x"], read(1, -1, 0), "expected"),
            (&["x"], read(0, 0, 0), "after one had seen"),
        ] {
            let found = verdict(log, &[first.clone(), (5, 6, other)]).unwrap_err();
            assert!(found.contains(expected), "{found}");
        }
        assert!(verdict(&["x"], &[(1, 2, read(1, -1, 1)), first]).is_err());
        assert!(
            verdict(
                &["y", "x"],
                &[(1, 2, applied("x", 2)), (3, 4, applied("y", 1))]
            )
            .is_err()
        );
    }
}
