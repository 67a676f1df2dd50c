//! A node's metrics.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::{records::Records, wire::State};

type Label = [(&'static str, &'static str); 1];

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    slots: Family<Label, Gauge>,
    pub(crate) tracked_bytes: Gauge,
    pub(crate) overflows: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) mismatches: Counter,
    pub(crate) refused: Counter,
    pub(crate) overloaded: Counter,
}

impl Metrics {
    pub(crate) fn count_slots(&self, records: &Records) {
        const NAMES: [(&str, State, bool); 5] = [
            ("staged", State::Staged, false),
            ("serving", State::Serving, false),
            ("revoked", State::Serving, true),
            ("fenced", State::Fenced, false),
            ("retained", State::Retained, false),
        ];
        for (name, state, is_revoked) in NAMES {
            let slots = records.all_slots().map(|slot| records.get(slot));
            let matching =
                slots.filter(|record| (record.state(), record.is_revoked) == (state, is_revoked));
            // A ring has at most 2^20 slots.
            self.slots
                .get_or_create(&[("state", name)])
                .set(matching.count() as i64);
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("annulus_shard");
        registry.register("slots", "Slots by state", self.slots.clone());
        let help = "Memory of the changed keys that moves have yet to send";
        registry.register("tracked_bytes", help, self.tracked_bytes.clone());
        for (name, counter, help) in [
            (
                "tracking_overflows",
                &self.overflows,
                "Slots whose changed keys exceeded their memory",
            ),
            (
                "received_bytes",
                &self.received_bytes,
                "Keys and values that moves have stored here",
            ),
            (
                "sent_bytes",
                &self.sent_bytes,
                "Keys and values that moves have read from here",
            ),
            (
                "mismatches",
                &self.mismatches,
                "Pages of incoming copies that differed from their source",
            ),
            (
                "refused_accesses",
                &self.refused,
                "Reads and writes of slots that were not served",
            ),
            (
                "overloaded_accesses",
                &self.overloaded,
                "Reads and writes that were refused because too many others ran",
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
    }
}
