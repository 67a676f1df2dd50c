//! EPOCH-COMMITTED: no watcher receives an uncommitted epoch.
//!
//! When the servers are queried afterwards, their snapshot stores must contain each delivered epoch with
//! the same checksum, unless it is older than every epoch that they still store.

use std::collections::BTreeMap;

use annulus_ring::Checksum;

use crate::judge::{observation::Moment, seen::Seen, verdict::Report};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    // For each (generation, epoch): the last time that a server was seen to store it, and its checksum.
    let mut kept: BTreeMap<_, (Moment, Checksum)> = BTreeMap::new();
    for one in &seen.kept {
        let last = kept.entry(one.stamp.order());
        let last = last.or_insert((one.at, one.stamp.checksum));
        last.0 = last.0.max(one.at);
    }
    let Some(asked) = kept.values().map(|(at, _)| *at).max() else {
        return;
    };
    let oldest = *kept.keys().next().expect("there is one");
    for shown in seen.shown() {
        let order = shown.stamp.order();
        if shown.at >= asked || order < oldest {
            continue;
        }
        report.judged(1);
        let there = kept.get(&order);
        if there.is_none_or(|(_, checksum)| *checksum != shown.stamp.checksum) {
            let (who, stamp) = (&shown.observer, shown.stamp);
            let found = match there {
                Some((_, checksum)) => format!("servers keep {checksum:?} as that"),
                None => "no server keeps it".to_owned(),
            };
            report.broken(format!("{who} was shown {stamp}, and {found}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::invariants::examples::{HistoryBuilder, stamp};

    #[test]
    fn delivered_epochs_that_servers_also_store_pass() {
        HistoryBuilder::default()
            .shown("w1", stamp(3, 0x1), None, 1) // Older than every stored epoch.
            .shown("w1", stamp(7, 0xa), None, 2)
            .kept("s1", stamp(6, 0x9), None, 3)
            .kept("s1", stamp(7, 0xa), None, 3)
            .shown("w1", stamp(8, 0xb), None, 4) // Delivered after the servers were queried.
            .keeps("EPOCH-COMMITTED");
    }

    #[test]
    fn a_delivered_epoch_that_no_server_stores_is_a_violation() {
        HistoryBuilder::default()
            .shown("w1", stamp(7, 0xa), None, 2)
            .kept("s1", stamp(6, 0x9), None, 3)
            .breaks("EPOCH-COMMITTED");
    }
}
