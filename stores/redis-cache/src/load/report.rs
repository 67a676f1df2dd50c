//! Parses and sums the clients' reports. Any user of the channel can send one, so nothing is trusted.

use annulus_agent::{NodeView, SlotLoad};
use annulus_ring::Slot;

use super::GATEWAY_PREFIX;

const MAX_REPORT_BYTES: usize = 16 << 10;

/// What a report must name to count for this node.
#[derive(Clone, Debug)]
pub(super) struct Recipient {
    /// `RING/NODE CLUSTER INCARNATION GENERATION`.
    name: String,
    /// The first epoch with the current slot numbers.
    converted: u64,
    slot_bits: u8,
}

impl Recipient {
    /// `None` while the view has no valid slot numbers.
    pub(super) fn of(view: &NodeView) -> Option<Self> {
        let snapshot = view
            .lookup
            .as_ref()
            .filter(|_| !view.converting)?
            .snapshot();
        Some(Self {
            name: format!(
                "{}/{} {} {} {}",
                view.ring,
                view.node,
                snapshot.cluster_id,
                view.incarnation?.0,
                snapshot.generation.0
            ),
            converted: view.converted.0,
            slot_bits: snapshot.layout.slots.bits(),
        })
    }

    fn accepts(&self, report: &Report) -> bool {
        let exists = |slot: &u32| slot >> self.slot_bits == 0;
        report.name == self.name
            && report.epoch >= self.converted
            && report.slots.iter().all(exists)
    }
}

struct Report {
    name: String,
    epoch: u64,
    calls: u16,
    fixed: u16,
    slots: Vec<u32>,
}

impl Report {
    fn parse(message: &[u8]) -> Option<Self> {
        if message.len() > MAX_REPORT_BYTES {
            return None;
        }
        let mut words = std::str::from_utf8(message).ok()?.split(' ');
        let name = Vec::from_iter(words.by_ref().take(4)).join(" ");
        let epoch = words.next()?.parse().ok()?;
        let calls = words.next()?.parse().ok()?;
        let fixed = words.next()?.parse().ok()?;
        let slots: Option<Vec<u32>> = words.map(|word| word.parse().ok()).collect();
        Some(Self {
            name,
            epoch,
            calls,
            fixed,
            slots: slots?,
        })
    }
}

/// The reports of one sample.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// This node's costs, one for each key.
    pub load: SlotLoad,
    /// The helpers' part of those costs.
    pub keys: u64,
    /// The calls that carried those keys.
    pub calls: u64,
    /// Also includes calls to the nodes in other databases, as the server's own count does.
    pub server_calls: u64,
    /// The gateways' part of the costs, and by how much that exceeds their calls.
    pub gateway_keys: u64,
    pub uncounted: u64,
}

impl Reports {
    pub(super) fn add(&mut self, recipient: Option<&Recipient>, message: &[u8]) {
        let of_gateway = message.strip_prefix(GATEWAY_PREFIX.as_bytes());
        let Some(report) = Report::parse(of_gateway.unwrap_or(message)) else {
            return;
        };
        self.server_calls += u64::from(report.calls);
        if !recipient.is_some_and(|recipient| recipient.accepts(&report)) {
            return;
        }
        let keys = u64::from(report.fixed) + report.slots.len() as u64;
        if of_gateway.is_some() {
            self.gateway_keys += keys;
            self.uncounted += keys.saturating_sub(report.calls.into());
        } else {
            self.calls += u64::from(report.calls);
            self.keys += keys;
        }
        self.load.add_fixed(report.fixed.into());
        for slot in report.slots {
            self.load.add(Slot(slot), 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(message: &[u8]) -> Reports {
        let recipient = Recipient {
            name: "cache/a c1 1 2".to_owned(),
            converted: 10,
            slot_bits: 2,
        };
        let mut reports = Reports::default();
        reports.add(Some(&recipient), message);
        reports
    }

    #[test]
    fn a_report_counts_each_key_in_its_slot_or_as_fixed() {
        let reports = sum(b"cache/a c1 1 2 10 4 5 0 3 3");
        let mut expected = SlotLoad::new();
        expected.add_fixed(5);
        for slot in [0, 3, 3] {
            expected.add(Slot(slot), 1);
        }
        assert_eq!(reports.load, expected);
        assert_eq!((reports.keys, reports.calls), (8, 4));
    }

    #[test]
    fn the_keys_of_a_gateway_do_not_count_as_those_of_its_calls() {
        let reports = sum(b"gateway cache/a c1 1 2 10 1 2 0 3");
        assert_eq!(reports.load, sum(b"cache/a c1 1 2 10 1 2 0 3").load);
        assert_eq!((reports.keys, reports.calls), (0, 0));
        assert_eq!((reports.gateway_keys, reports.uncounted), (4, 3));
    }

    #[test]
    fn foreign_outdated_and_malformed_reports_add_no_load() {
        let oversized = format!("cache/a c1 1 2 10 4 0{}", " 1".repeat(MAX_REPORT_BYTES));
        for (message, server_calls) in [
            ("other/a c1 1 2 10 4 0 1", 4),
            ("cache/a c1 1 1 10 4 0 1", 4),
            ("cache/a c1 1 2 9 4 0 1", 4),
            ("cache/a c1 1 2 10 4 0 1 4", 4),
            ("cache/a c1 1 2 10 4 0 1 x", 0),
            ("cache/a c1 1 2 10 4 65536", 0),
            ("cache/a c1 1 2 10 4", 0),
            (oversized.as_str(), 0),
            ("", 0),
        ] {
            let reports = sum(message.as_bytes());
            assert_eq!(reports.load, SlotLoad::new(), "{message}");
            assert_eq!((reports.keys, reports.server_calls), (0, server_calls));
        }
    }
}
