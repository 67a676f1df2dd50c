//! ONE-OWNER: at most one node acknowledges a slot's writes in an ownership term, and a new term begins
//! only after the previous one is fenced.
//!
//! Every write to a slot must have a unique version, and only the term's owner may acknowledge it.
//! Versions must rise with real time: a write that succeeds in an old term, although it started after a
//! newer term's write was acknowledged, reveals an unfenced owner.

use std::collections::{BTreeMap, HashMap, hash_map::Entry};

use annulus_ring::{Position, Slot};

use crate::judge::{
    observation::{Act, Operation, Outcome, Service},
    order::{Placed, contradictions},
    register::show,
    seen::Seen,
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    let mut ranges: BTreeMap<Slot, Vec<Placed<Position, &Operation>>> = BTreeMap::new();
    for operation in seen.operations.values().flatten() {
        let Outcome::Ok(answer) = &operation.outcome else {
            continue;
        };
        if let (Act::Put(_) | Act::Delete, Some(slot), Some(version)) =
            (operation.act, operation.slot, answer.version)
        {
            ranges.entry(slot).or_default().push(Placed {
                span: operation.span,
                place: version,
                what: operation,
            });
        }
    }
    for (slot, writes) in ranges {
        report.judged(writes.len());
        let mut versions: HashMap<Position, &Operation> = HashMap::new();
        for write in &writes {
            if let Some(other) = versions.insert(write.place, write.what) {
                let (one, other) = (show(write.what), show(other));
                let slot = slot.0;
                report.broken(format!(
                    "two writes of slot {slot} have one version: {other}; {one}"
                ));
            }
        }
        for (earlier, later) in contradictions(&writes) {
            report.broken(format!(
                "slot {}: {} came after {}",
                slot.0,
                show(later),
                show(earlier)
            ));
        }
    }
    check_one_owner_per_term(seen, report);
}

fn check_one_owner_per_term(seen: &Seen<'_>, report: &mut Report<'_>) {
    let mut owners = HashMap::new();
    let writes = seen
        .served
        .iter()
        .filter(|served| served.what == Service::Write);
    for served in writes {
        if let Some(range) = seen.meanings.range(served.epoch, served.slot) {
            report.judged(1);
            if range.readers.first() != Some(&served.node) {
                report.broken(format!(
                    "{} acknowledged a write of slot {} by epoch {}, whose owner is {:?}",
                    served.node,
                    served.slot.0,
                    served.epoch,
                    range.readers.first()
                ));
            }
        }
        let Some(reign) = served.reign else { continue };
        report.judged(1);
        let node = (&served.node, served.incarnation);
        match owners.entry((served.slot, reign)) {
            Entry::Vacant(first) => {
                first.insert(node);
            }
            Entry::Occupied(first) if *first.get() != node => report.broken(format!(
                "{} and {} both acknowledged writes of slot {} in reign {reign}",
                first.get().0,
                served.node,
                served.slot.0
            )),
            Entry::Occupied(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Service,
        invariants::examples::{HistoryBuilder, span},
    };

    const INVARIANT: &str = "ONE-OWNER";

    #[test]
    fn writes_in_successive_ownership_terms_pass() {
        HistoryBuilder::default()
            .versioned("a", (5, 9), span(1, 2))
            .versioned("b", (5, 10), span(3, 8))
            .versioned("c", (7, 1), span(5, 6))
            .served("n1", Service::Write, 5, 5, span(1, 2))
            .served("n2", Service::Write, 7, 7, span(5, 6))
            .keeps(INVARIANT);
    }

    #[test]
    fn a_write_in_an_old_ownership_term_after_a_newer_one_is_a_violation() {
        HistoryBuilder::default()
            .versioned("c", (7, 1), span(1, 2))
            .versioned("a", (5, 9), span(3, 4))
            .breaks(INVARIANT);
    }

    #[test]
    fn two_writes_with_the_same_version_are_a_violation() {
        HistoryBuilder::default()
            .versioned("a", (5, 9), span(1, 4))
            .versioned("b", (5, 9), span(2, 3))
            .breaks(INVARIANT);
    }

    #[test]
    fn two_nodes_acknowledging_writes_in_one_ownership_term_are_a_violation() {
        HistoryBuilder::default()
            .served("n1", Service::Write, 5, 5, span(1, 2))
            .served("n2", Service::Write, 6, 5, span(3, 4))
            .breaks(INVARIANT);
    }

    #[test]
    fn a_write_acknowledged_by_a_non_owner_is_a_violation() {
        HistoryBuilder::default()
            .meaning(5, &["n1", "n2"], &["n1", "n2"])
            .served("n2", Service::Write, 5, 5, span(3, 4))
            .breaks(INVARIANT);
    }
}
