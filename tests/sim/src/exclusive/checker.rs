//! Checks each acknowledgement as it happens, with knowledge of every service.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::Slot;

/// One process of a node's service. Later processes have higher numbers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance {
    pub node: String,
    pub number: u32,
}

impl Instance {
    pub(super) fn id(&self) -> String {
        format!("{}#{}", self.node, self.number)
    }
}

#[derive(Default)]
struct Counter {
    /// The last acknowledged count, and its term.
    count: u64,
    term: u64,
    /// Increments since then that were applied, but whose response was withheld.
    withheld: u64,
    /// The instances that have held the slot since then.
    holders: BTreeSet<Instance>,
}

#[derive(Default)]
pub(super) struct Checker {
    pub violation: Option<String>,
    /// The slots that have acknowledged an increment since the driver last cleared this.
    pub served: BTreeSet<Slot>,
    /// The last term in which a slot started empty.
    pub reassigned: BTreeMap<Slot, u64>,
    /// The instances that were killed or replaced.
    pub retired: BTreeSet<Instance>,
    owners: BTreeMap<Slot, (u64, Instance)>,
    /// Each slot has one key.
    counters: BTreeMap<Slot, Counter>,
}

impl Checker {
    pub(super) fn fail(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    /// `by` would acknowledge a request for the slot now.
    pub(super) fn owns(&mut self, slot: Slot, term: u64, by: &Instance) {
        let Some((last_term, last)) = self.owners.insert(slot, (term, by.clone())) else {
            return;
        };
        if term < last_term || (term == last_term && *by != last) {
            let (by, last) = (by.id(), last.id());
            self.fail(format!(
                "ONE-OWNER: {by} serves slot {slot} in term {term}, after {last} in term {last_term}"
            ));
        }
    }

    /// The slots that `node` was the last to serve, in order.
    pub(super) fn slots_of(&self, node: &str) -> impl Iterator<Item = Slot> {
        let owners = self.owners.iter();
        owners.filter_map(move |(slot, (_, by))| (by.node == node).then_some(*slot))
    }

    pub(super) fn holds(&mut self, slot: Slot, by: &Instance) {
        self.counters
            .entry(slot)
            .or_default()
            .holders
            .insert(by.clone());
    }

    pub(super) fn withheld(&mut self, slot: Slot) {
        self.counters.entry(slot).or_default().withheld += 1;
    }

    pub(super) fn acknowledged(&mut self, slot: Slot, term: u64, by: &Instance, count: u64) {
        self.owns(slot, term, by);
        self.served.insert(slot);
        let holders = BTreeSet::from([by.clone()]);
        let counter = Counter {
            count,
            term,
            withheld: 0,
            holders,
        };
        let last = self.counters.insert(slot, counter).unwrap_or_default();
        let may_be_lost = !last.holders.is_disjoint(&self.retired)
            || self.reassigned.get(&slot) > Some(&last.term);
        let least = if may_be_lost { 1 } else { last.count + 1 };
        let expected = least..=last.count + last.withheld + 1;
        if !expected.contains(&count) {
            self.fail(format!(
                "NO-LOST-WRITE: {} counted {count} in slot {slot}, expected {expected:?}",
                by.id()
            ));
        }
    }
}
