//! EXACTLY-ONCE: repeating a request ID changes nothing and returns the same response.
//!
//! All successful responses to one ID must name the same change, and no two IDs may share a change. There
//! may be no more changes of a kind than requests for it: an accepted request creates one, a request with
//! an unknown outcome at most one, and a rejected request none. Aborting a chain of transitions queues
//! one change that undoes it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::judge::{
    observation::{Accepted, Outcome},
    seen::Seen,
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    let mut answers: BTreeMap<&str, Accepted> = BTreeMap::new();
    let mut owners: HashMap<u64, &str> = HashMap::new();
    for request in &seen.requests {
        let Outcome::Ok(answer) = request.outcome else {
            continue;
        };
        report.judged(1);
        let (id, what) = (request.id.as_str(), &request.what);
        let first = *answers.entry(id).or_insert(answer);
        if first != answer {
            report.broken(format!(
                "request {id} ({what}) was answered with {first:?} and with {answer:?}"
            ));
        }
        if answer.change != 0 {
            let owner = *owners.entry(answer.change).or_insert(id);
            if owner != id {
                let change = answer.change;
                report.broken(format!(
                    "change {change} answers request {owner} and request {id} ({what})"
                ));
            }
        }
    }

    // For each request text, the request IDs that may have created a change.
    let mut asked: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for request in &seen.requests {
        let ids = asked.entry(&request.what).or_default();
        if !matches!(request.outcome, Outcome::Refused(_)) {
            ids.insert(&request.id);
        }
    }
    let aborts = asked.iter().filter(|(what, _)| what.starts_with("abort "));
    let aborts: BTreeSet<&str> = aborts.flat_map(|(_, ids)| ids).copied().collect();
    let unanswered_aborts = aborts
        .iter()
        .filter(|id| !answers.contains_key(*id))
        .count();
    let mut made: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for (change, what) in seen.listed.iter().flat_map(|listed| &listed.changes) {
        if !owners.get(change).is_some_and(|id| aborts.contains(id)) {
            made.entry(what).or_default().insert(*change);
        }
    }
    for (what, changes) in made {
        // Skip changes that no recorded request matches: another operator or the control plane made them.
        let Some(ids) = asked.get(what) else { continue };
        report.judged(changes.len());
        if changes.len() > ids.len() + unanswered_aborts {
            let ids = ids.len();
            report.broken(format!(
                "{what:?} was asked for under {ids} ids that were not refused, and made changes {changes:?}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Outcome,
        invariants::examples::{HistoryBuilder, span},
    };

    const INVARIANT: &str = "EXACTLY-ONCE";

    #[test]
    fn a_retry_with_the_same_response_and_no_second_change_passes() {
        HistoryBuilder::default()
            .request("r1", "join x", Outcome::Unknown, span(1, 2))
            .request("r1", "join x", Outcome::Ok(4), span(3, 4))
            .request("r1", "join x", Outcome::Ok(4), span(5, 6))
            .request("r2", "drain y", Outcome::Unknown, span(5, 6))
            .listed(
                &[(4, "join x"), (5, "drain y"), (6, "remove z")],
                span(7, 8),
            )
            .keeps(INVARIANT);
    }

    #[test]
    fn a_retry_that_creates_a_second_change_is_a_violation() {
        HistoryBuilder::default()
            .request("r1", "join x", Outcome::Ok(4), span(3, 4))
            .request("r1", "join x", Outcome::Ok(5), span(5, 6))
            .breaks(INVARIANT);
    }

    #[test]
    fn an_abort_may_create_one_rollback_change_but_not_two() {
        for outcome in [Outcome::Ok(5), Outcome::Unknown] {
            let aborted = || {
                HistoryBuilder::default()
                    .request("r1", "layout slots", Outcome::Ok(3), span(1, 2))
                    .request("r2", "abort 4", outcome.clone(), span(3, 4))
            };
            let changes = [3, 5, 6].map(|id| (id, "layout slots"));
            aborted().listed(&changes[..2], span(5, 6)).keeps(INVARIANT);
            aborted().listed(&changes, span(5, 6)).breaks(INVARIANT);
        }
    }

    #[test]
    fn a_duplicate_change_after_a_lost_response_is_a_violation() {
        HistoryBuilder::default()
            .request("r1", "weight x 5", Outcome::Unknown, span(1, 2))
            .request("r1", "weight x 5", Outcome::Ok(5), span(3, 4))
            .listed(&[(4, "weight x 5"), (5, "weight x 5")], span(7, 8))
            .breaks(INVARIANT);
    }

    #[test]
    fn a_rejected_request_that_created_a_change_is_a_violation() {
        let refused = Outcome::Refused("unknown node".to_owned());
        HistoryBuilder::default()
            .request("r1", "join x", refused, span(3, 4))
            .listed(&[(4, "join x")], span(7, 8))
            .breaks(INVARIANT);
    }
}
