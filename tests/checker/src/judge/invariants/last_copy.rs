//! LAST-COPY: a node deletes a replica only while the other nodes hold at least as many complete replicas
//! as the slot's replica set has members.

use std::collections::{BTreeSet, HashMap};

use crate::judge::{observation::CopyState, seen::Seen, verdict::Report};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    let mut copied = seen.copied.clone();
    // At equal timestamps, order completions before deletions, so that a tie is never a violation.
    copied.sort_by_key(|one| (one.at, one.copy != CopyState::Complete));
    let mut complete: HashMap<_, BTreeSet<_>> = HashMap::new();
    let mut retained: BTreeSet<_> = BTreeSet::new();
    for one in copied {
        let copy = (one.slot, &one.node);
        let here = complete.entry(one.slot).or_default();
        let was_whole = here.remove(&one.node) | retained.remove(&copy);
        match one.copy {
            CopyState::Complete => {
                here.insert(&one.node);
            }
            CopyState::Retained => {
                retained.insert(copy);
            }
            CopyState::Lost => {}
            CopyState::Gone if !was_whole => {}
            CopyState::Gone => {
                let Some(range) = seen.meanings.range(one.epoch, one.slot) else {
                    continue;
                };
                report.judged(1);
                if here.len() < range.copies {
                    report.broken(format!(
                        "{} deleted its copy of slot {} {} by epoch {}, while {} of {} were complete elsewhere",
                        one.node,
                        one.slot.0,
                        one.at,
                        one.epoch,
                        here.len(),
                        range.copies
                    ));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{CopyState, invariants::examples::HistoryBuilder};

    const INVARIANT: &str = "LAST-COPY";

    fn base_history() -> HistoryBuilder {
        HistoryBuilder::default()
            .meaning(7, &["a", "b", "g"], &["a", "g"])
            .copy("a", CopyState::Complete, 5, 1)
            .copy("b", CopyState::Complete, 5, 1)
            .copy("b", CopyState::Retained, 7, 4)
    }

    #[test]
    fn a_retained_replica_may_be_deleted_once_the_incoming_replica_is_complete() {
        base_history()
            .copy("g", CopyState::Complete, 7, 3)
            .copy("b", CopyState::Gone, 7, 5)
            .keeps(INVARIANT);
    }

    #[test]
    fn deleting_a_replica_before_its_replacement_is_complete_is_a_violation() {
        base_history()
            .copy("b", CopyState::Gone, 7, 5)
            .copy("g", CopyState::Complete, 7, 6)
            .breaks(INVARIANT);
    }

    #[test]
    fn deleting_a_replica_after_its_replacement_was_lost_is_a_violation() {
        base_history()
            .copy("g", CopyState::Complete, 7, 3)
            .copy("g", CopyState::Lost, 7, 4)
            .copy("b", CopyState::Gone, 7, 5)
            .breaks(INVARIANT);
    }
}
