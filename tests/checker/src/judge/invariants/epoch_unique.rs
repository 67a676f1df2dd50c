//! EPOCH-UNIQUE: all watchers, servers and data nodes see the same checksum for a given generation and
//! epoch.

use std::collections::HashMap;

use crate::judge::{
    observation::Stamp,
    seen::{Seen, Streamed},
    verdict::Report,
};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    let watches = seen.streams.iter().flat_map(|(observer, streamed)| {
        streamed.iter().filter_map(move |streamed| match streamed {
            Streamed::Shown(shown) => Some((*observer, shown.stamp)),
            Streamed::Watching(watching) => Some((*observer, watching.held?)),
            Streamed::Current(_) => None,
        })
    });
    let kept = seen.kept.iter();
    let kept = kept.map(|kept| (kept.server.as_str(), kept.stamp));
    let acked = seen.acked.iter();
    let acked = acked.map(|acked| (acked.node.as_str(), acked.stamp));

    let mut first: HashMap<_, (&str, Stamp)> = HashMap::new();
    for (who, stamp) in watches.chain(kept).chain(acked) {
        report.judged(1);
        let (other, known) = *first.entry(stamp.order()).or_insert((who, stamp));
        if known.checksum != stamp.checksum {
            report.broken(format!("{other} saw {known}, {who} saw {stamp}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::invariants::examples::{HistoryBuilder, stamp};

    #[test]
    fn equal_checksums_at_all_observers_pass() {
        HistoryBuilder::default()
            .shown("w1", stamp(7, 0xa), None, 1)
            .kept("s1", stamp(7, 0xa), None, 2)
            .acked("n1", stamp(7, 0xa), 3)
            .keeps("EPOCH-UNIQUE");
    }

    #[test]
    fn two_checksums_for_one_epoch_are_a_violation() {
        let text = HistoryBuilder::default()
            .shown("w1", stamp(7, 0xa), None, 1)
            .acked("n1", stamp(7, 0xb), 3)
            .breaks("EPOCH-UNIQUE");
        assert!(text.contains("w1") && text.contains("n1"), "{text}");
    }
}
