//! EPOCH-CHAIN: published epochs are consecutive, and each contains the previous epoch's checksum.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Generation};

use crate::judge::{observation::Stamp, seen::Seen, verdict::Report};

pub(super) fn judge(seen: &Seen<'_>, report: &mut Report<'_>) {
    let mut stores: BTreeMap<&str, BTreeMap<(Generation, Epoch), _>> = BTreeMap::new();
    let mut links = Vec::new();
    let mut known: BTreeMap<(Generation, Epoch), Stamp> = BTreeMap::new();
    for kept in &seen.kept {
        let store = stores.entry(&kept.server).or_default();
        store.insert(kept.stamp.order(), ());
        known.insert(kept.stamp.order(), kept.stamp);
        links.push((kept.server.as_str(), kept.stamp, kept.previous));
    }
    for shown in seen.shown() {
        known.entry(shown.stamp.order()).or_insert(shown.stamp);
        links.push((shown.observer.as_str(), shown.stamp, shown.previous));
    }
    for (server, store) in &stores {
        let epochs: Vec<_> = store.keys().collect();
        for pair in epochs.windows(2) {
            let ((generation, before), (after_generation, after)) = (pair[0], pair[1]);
            if generation == after_generation && *after != before.next() {
                report.broken(format!("{server} keeps epoch {before}, then {after}"));
            }
        }
    }
    for (who, stamp, previous) in links {
        let before = Epoch(stamp.epoch.0.wrapping_sub(1));
        let (Some(previous), Some(before)) = (previous, known.get(&(stamp.generation, before)))
        else {
            continue;
        };
        report.judged(1);
        if before.checksum != previous {
            report.broken(format!(
                "{stamp} as {who} saw it follows {previous:?}, and the one before it is {before}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::judge::invariants::examples::{HistoryBuilder, stamp};

    #[test]
    fn epochs_that_carry_the_previous_checksum_pass() {
        HistoryBuilder::default()
            .kept("s1", stamp(6, 0xa), None, 1)
            .kept("s1", stamp(7, 0xb), Some(0xa), 1)
            .shown("w1", stamp(7, 0xb), Some(0xa), 1)
            .keeps("EPOCH-CHAIN");
    }

    #[test]
    fn an_epoch_with_the_wrong_previous_checksum_is_a_violation() {
        HistoryBuilder::default()
            .kept("s1", stamp(6, 0xa), None, 2)
            .shown("w1", stamp(7, 0xb), Some(0xc), 1)
            .breaks("EPOCH-CHAIN");
    }

    #[test]
    fn a_gap_in_a_servers_epochs_is_a_violation() {
        HistoryBuilder::default()
            .kept("s1", stamp(6, 0xa), None, 1)
            .kept("s1", stamp(8, 0xb), Some(0xc), 1)
            .breaks("EPOCH-CHAIN");
    }
}
