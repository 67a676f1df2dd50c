//! DURABLE-ACK: every later status read shows an acknowledged change, despite any crashes in between.
//! This module checks the stronger property that operators' changes are linearizable.
//!
//! Change IDs follow commit order, and a status read shows all changes up to some ID. Changes are
//! therefore linearizable if and only if their IDs agree with real time (see [`super::super::order`]).
//! The same holds for epochs.

use std::{collections::BTreeMap, fmt};

use annulus_ring::Epoch;

use crate::judge::{
    observation::{Accepted, Outcome, Span},
    order::{Placed, contradictions},
    seen::Seen,
    verdict::Report,
};

/// An operator's observation, kept for the violation message.
#[derive(Clone, Copy, Debug)]
enum Evidence<'a> {
    /// A request was accepted.
    Accepted(&'a str, Accepted),
    /// A status read, with its epoch and newest change ID.
    Listed(Epoch, Option<u64>),
}

impl fmt::Display for Evidence<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accepted(what, answer) => {
                let Accepted { change, epoch } = answer;
                write!(
                    f,
                    "{what:?} was accepted as change {change} at epoch {epoch}"
                )
            }
            Self::Listed(epoch, Some(newest)) => {
                write!(f, "a look showed epoch {epoch} and changes up to {newest}")
            }
            Self::Listed(epoch, None) => write!(f, "a look showed epoch {epoch} and no change"),
        }
    }
}

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    // A request takes effect between the start of its first attempt and the first successful response.
    let mut accepted: BTreeMap<&str, (Span, &str, Option<Accepted>)> = BTreeMap::new();
    for request in &seen.requests {
        let first = accepted.entry(&request.id);
        let (span, _, answer) = first.or_insert((request.span, &request.what, None));
        span.begin = span.begin.min(request.span.begin);
        if let Outcome::Ok(given) = request.outcome {
            if answer.is_none() || request.span.end < span.end {
                span.end = request.span.end;
            }
            answer.get_or_insert(given);
        }
    }
    let mut changes = Vec::new();
    let mut epochs = Vec::new();
    for (span, what, answer) in accepted.into_values() {
        let Some(answer) = answer else { continue };
        let what = Evidence::Accepted(what, answer);
        epochs.push(Placed {
            span,
            place: answer.epoch,
            what,
        });
        if answer.change != 0 {
            changes.push(Placed {
                span,
                place: (answer.change, 0),
                what,
            });
        }
    }
    for listed in &seen.listed {
        let newest = listed.changes.last().map(|(change, _)| *change);
        let what = Evidence::Listed(listed.epoch, newest);
        let span = listed.span;
        epochs.push(Placed {
            span,
            place: listed.epoch,
            what,
        });
        changes.push(Placed {
            span,
            place: (newest.unwrap_or_default(), 1),
            what,
        });
    }
    report.judged(epochs.len());
    for (earlier, later) in contradictions(&changes) {
        report.broken(format!("{earlier}, and later {later}"));
    }
    for (earlier, later) in contradictions(&epochs) {
        report.broken(format!("{earlier}, and later {later}"));
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Outcome,
        invariants::examples::{HistoryBuilder, span},
    };

    const INVARIANT: &str = "DURABLE-ACK";

    #[test]
    fn status_reads_that_show_every_acknowledged_change_pass() {
        HistoryBuilder::default()
            .listed(&[], span(1, 2))
            .request("r1", "join x", Outcome::Ok(4), span(1, 6))
            .listed(&[(4, "join x")], span(3, 4))
            .request("r2", "join y", Outcome::Ok(5), span(5, 8))
            .request("r1", "join x", Outcome::Ok(4), span(9, 10)) // A late retry.
            .listed(&[(4, "join x"), (5, "join y")], span(9, 10))
            .keeps(INVARIANT);
    }

    #[test]
    fn an_acknowledged_change_missing_from_a_later_status_is_a_violation() {
        HistoryBuilder::default()
            .request("r1", "join x", Outcome::Ok(4), span(1, 2))
            .listed(&[], span(3, 4))
            .breaks(INVARIANT);
    }

    #[test]
    fn a_status_read_older_than_the_previous_one_is_a_violation() {
        HistoryBuilder::default()
            .request("r1", "join x", Outcome::Ok(4), span(1, 9))
            .listed(&[(4, "join x")], span(2, 3))
            .listed(&[], span(4, 5))
            .breaks(INVARIANT);
    }
}
