//! REMOVED-SILENT: an incarnation serves nothing after it learns of its removal, and no node serves at an
//! epoch in which it is not a member.

use std::collections::HashMap;

use crate::judge::{observation::Moment, seen::Seen, verdict::Report};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    // For each incarnation, when it first acknowledged an epoch in which it is not a member.
    let mut knows: HashMap<_, Moment> = HashMap::new();
    for acked in &seen.acked {
        let who = (acked.node.clone(), acked.incarnation);
        let Some(members) = seen.meanings.members(acked.stamp.epoch) else {
            continue;
        };
        // A node that is waiting to join also acknowledges epochs without itself, so joining clears the
        // entry.
        if members.contains(&who) {
            knows.remove(&who);
        } else {
            knows.entry(who).or_insert(acked.at);
        }
    }
    for served in &seen.served {
        let who = (served.node.clone(), served.incarnation);
        let (node, slot, epoch) = (&served.node, served.slot.0, served.epoch);
        if let Some(members) = seen.meanings.members(epoch) {
            report.judged(1);
            if !members.contains(&who) {
                report.broken(format!(
                    "{node} served slot {slot} by epoch {epoch}, in which this incarnation of it is not a member"
                ));
            }
        }
        if let Some(since) = knows.get(&who).filter(|since| **since < served.span.begin) {
            report.broken(format!(
                "{node} served slot {slot} {}, and knew since {since} that it was removed",
                served.span.begin
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Service,
        invariants::examples::{HistoryBuilder, span, stamp},
    };

    const INVARIANT: &str = "REMOVED-SILENT";

    fn base_history() -> HistoryBuilder {
        HistoryBuilder::default()
            .meaning(6, &["a", "b"], &["a", "b"])
            .meaning(7, &["a"], &["a"])
    }

    #[test]
    fn a_node_may_serve_until_it_learns_of_its_removal() {
        base_history()
            .served("b", Service::Read, 6, 1, span(1, 2))
            .acked("b", stamp(7, 0xa), 3)
            .served("a", Service::Read, 7, 1, span(4, 5))
            .keeps(INVARIANT);
    }

    #[test]
    fn a_removed_node_serving_at_an_older_epoch_is_a_violation() {
        base_history()
            .acked("b", stamp(7, 0xa), 3)
            .served("b", Service::Read, 6, 1, span(4, 5))
            .breaks(INVARIANT);
    }

    #[test]
    fn a_read_served_by_a_non_member_is_a_violation() {
        base_history()
            .served("b", Service::Read, 7, 1, span(4, 5))
            .breaks(INVARIANT);
    }
}
