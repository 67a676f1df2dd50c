//! NO-EARLY-READ: a node answers a read only if it is in the slot's read set at its current epoch. An
//! incoming replica serves no reads before the switch, and an outgoing replica none after it.

use crate::judge::{observation::Service, seen::Seen, verdict::Report};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    let reads = seen
        .served
        .iter()
        .filter(|served| served.what == Service::Read);
    for served in reads {
        let Some(range) = seen.meanings.range(served.epoch, served.slot) else {
            continue;
        };
        report.judged(1);
        if !range.readers.contains(&served.node) {
            let readers: Vec<&str> = range.readers.iter().map(|node| node.as_str()).collect();
            report.broken(format!(
                "{} answered a read of slot {} by epoch {}, in which {} may ({} to {})",
                served.node,
                served.slot.0,
                served.epoch,
                readers.join(", "),
                served.span.begin,
                served.span.end
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::{
        Service,
        invariants::examples::{HistoryBuilder, span},
    };

    fn base_history() -> HistoryBuilder {
        HistoryBuilder::default()
            .meaning(6, &["a", "b", "g"], &["a", "b"])
            .meaning(7, &["a", "b", "g"], &["a", "g"])
    }

    #[test]
    fn an_incoming_replica_may_serve_reads_after_the_switch() {
        base_history()
            .served("b", Service::Read, 6, 1, span(1, 2))
            .served("g", Service::Read, 7, 1, span(3, 4))
            .keeps("NO-EARLY-READ");
    }

    #[test]
    fn a_read_from_an_incoming_replica_before_the_switch_is_a_violation() {
        base_history()
            .served("g", Service::Read, 6, 1, span(1, 2))
            .breaks("NO-EARLY-READ");
    }
}
